//! [`Preallocation`]: prepares the space after the last record, so that a sync is one write to the
//! volume.
//!
//! The first sync of a block must also commit the file system's journal, even if the block is
//! allocated: three writes, one after the other. So a record that needs new blocks is followed by
//! zeros, and its sync commits the blocks for all later records that overwrite those zeros.
//!
//! - Zeros replace allocated space, which reads as zeros too. So a power cut leaves the same
//!   bytes with or without them, and they need no space that the log has not allocated.
//! - No zeros are written while a member is idle, nor under heavy load, where they would double
//!   the bytes written.
//! - Only ext4 and XFS get them. A file system that copies on write would gain nothing.
//!
//! A spare segment that is prepared in advance would need a thread, free space, and states of its
//! own after a crash. It would also not help the segment in which a start continues.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{FallocateFlags, fallocate, fstatfs, fstatvfs};

use crate::engine::space::overwrites_in_place;

/// The minimum size of a preallocation, in bytes.
const PREALLOCATION_BYTES_MIN: usize = 256 << 10;
/// The bytes of zeros that one sync writes after the last record.
const ZERO_FILL_BYTES: usize = 512 << 10;
/// The mean bytes per sync above which no zeros are written, as they would cost more than they
/// save.
const ZERO_FILL_SYNC_BYTES_MAX: usize = 64 << 10;
/// One page of zeros, the unit in which zeros are written. A larger write makes a large folio,
/// which the kernel would walk and count as written at each sync.
const ZERO_PAGE: [u8; 4096] = [0; 4096];

/// Tracks the preallocated and the zero-filled space after the last record of a segment.
#[derive(Clone, Copy, Default)]
pub(super) struct Preallocation {
    /// The end offset of the last `fallocate` request. `allocated` is that of the last success.
    requested: usize,
    allocated: usize,
    /// The byte offset at which the written zeros end.
    zeroed: usize,
    /// The moving average of the bytes per sync.
    sync_bytes: usize,
}

impl Preallocation {
    /// Returns the state for a segment file that an earlier process has preallocated to `length`
    /// bytes.
    pub(super) fn for_existing_file(length: usize) -> Preallocation {
        Preallocation { requested: length, allocated: length, ..Preallocation::default() }
    }

    /// Returns the state for the next segment file, which keeps only the average sync size.
    pub(super) fn for_next_segment(self) -> Preallocation {
        Preallocation { sync_bytes: self.sync_bytes, ..Preallocation::default() }
    }

    /// Preallocates file space for a record from offset `start` to `end`, and for later records up
    /// to offset `limit`.
    pub(super) fn allocate(&mut self, file: &File, start: usize, end: usize, limit: usize) {
        if end > self.requested && end < limit {
            // Leave most free space to the store, which needs it to compact away deleted rows.
            let free = fstatvfs(file).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
            let spare = usize::try_from(free / 16).unwrap_or(limit).max(PREALLOCATION_BYTES_MIN);
            let wanted = (4 * end).clamp(PREALLOCATION_BYTES_MIN, end.saturating_add(spare));
            self.requested = wanted.next_multiple_of(ZERO_PAGE.len()).min(limit);
            let length = (self.requested - start) as u64;
            // If `fallocate` fails or is unsupported, the file grows with each write.
            if fallocate(file, FallocateFlags::empty(), start as u64, length).is_ok() {
                self.allocated = self.requested;
            }
        }
    }

    /// Writes zeros after the records from `start` to `end`, if their sync needs new blocks.
    pub(super) fn zero_fill_before_sync(&mut self, file: &File, start: usize, end: usize) {
        self.sync_bytes = (7 * self.sync_bytes + end - start) / 8;
        if end <= self.zeroed || self.sync_bytes > ZERO_FILL_SYNC_BYTES_MAX {
            return;
        }

        let from = end.next_multiple_of(ZERO_PAGE.len());
        self.zeroed =
            (from + ZERO_FILL_BYTES).min(self.allocated / ZERO_PAGE.len() * ZERO_PAGE.len());
        if from < self.zeroed && overwrites_in_place(fstatfs(file)) {
            let mut pages = (from..self.zeroed).step_by(ZERO_PAGE.len());
            // An error is ignored: the zeros are only an optimization.
            pages.try_for_each(|at| file.write_all_at(&ZERO_PAGE, at as u64)).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 4 << 20;

    /// Syncs records of `bytes` each into a file of ones, so that zeros show. Returns how many
    /// records were written over space that was not fully zeroed.
    fn unprepared(file: &File, bytes: usize) -> usize {
        file.write_all_at(&vec![1; LIMIT], 0).unwrap();
        let mut ahead = Preallocation::default();
        let mut found = vec![0; bytes];
        let mut count = 0;
        let starts = (0..LIMIT - bytes).step_by(bytes);
        for start in starts.clone() {
            ahead.allocate(file, start, start + bytes, LIMIT);
            // The kernel clears the rest of a page.
            let fresh = &mut found[start.next_multiple_of(ZERO_PAGE.len()) - start..];
            file.read_exact_at(fresh, (start + bytes - fresh.len()) as u64).unwrap();
            count += usize::from(fresh.contains(&1));
            file.write_all_at(&vec![2; bytes], start as u64).unwrap();
            ahead.zero_fill_before_sync(file, start, start + bytes);
        }
        let mut records = vec![0; starts.len() * bytes];
        file.read_exact_at(&mut records, 0).unwrap();
        assert!(records == vec![2; records.len()], "zeros have replaced a record");
        assert_eq!(file.metadata().unwrap().len(), LIMIT as u64);
        count
    }

    #[test]
    fn small_syncs_get_zeros_where_they_help_and_a_flood_gets_none() {
        for parent in [std::env::temp_dir(), "/dev/shm".into()] {
            let file = tempfile::tempfile_in(parent).unwrap();
            let overwrites = overwrites_in_place(fstatfs(&file));
            for bytes in [4096, 4200, 30_001] {
                let expected = if overwrites { 1..=10 } else { LIMIT / bytes - 1..=LIMIT / bytes };
                assert!(expected.contains(&unprepared(&file, bytes)), "{bytes}");
            }
            assert!(unprepared(&file, 200_000) >= LIMIT / 200_000 - 3);
        }
    }
}
