//! [`SegmentedLog`]: appends batches to the last segment, reads rows, and deletes old segments.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

use super::last::{OpenSegment, SegmentFileState};
use super::names::{self, SEALED};
use super::record::{self, PREAMBLE_BYTES, Record};
use super::rows::RowIndex;
use super::scan::scan_rows;
use super::scrub;
use crate::engine::durable::SyncedPosition;
use crate::engine::rocks_files::is_missing_or_shorter;
use crate::engine::{Batch, Change, Family, ScrubError, Throttle, Visit};
use kat_proto::paths::unless_missing;

/// The size of a segment, unless one batch is larger. Disk space is freed in whole segments, and
/// each new segment costs two syncs.
const SEGMENT_BYTES: usize = 8 << 20;

/// The raft log's segment files in one directory. After a write error, no write may follow.
pub(in crate::engine) struct SegmentedLog {
    directory: PathBuf,
    pub(super) segment_bytes: usize,
    /// The segment being written. Locked before `rows`, and held during a sync. Readers never wait
    /// for it.
    last: Mutex<OpenSegment>,
    rows: RwLock<RowIndex>,
    /// The first segment number that `check_lost_files` checks. The loss of an earlier one is
    /// already reported.
    intact_from: AtomicU64,
}

impl SegmentedLog {
    /// Writes the first segment into a directory that has none.
    pub(in crate::engine) fn create(directory: &Path) -> io::Result<SegmentedLog> {
        let last = OpenSegment::create(directory, 1, 0, 1, &Batch::default())?;
        Ok(SegmentedLog::new(directory, last, RowIndex::default()))
    }

    pub(super) fn new(directory: &Path, last: OpenSegment, rows: RowIndex) -> SegmentedLog {
        SegmentedLog {
            directory: directory.to_owned(),
            segment_bytes: SEGMENT_BYTES,
            last: Mutex::new(last),
            rows: RwLock::new(rows),
            intact_from: AtomicU64::new(0),
        }
    }

    /// Appends a batch. With `sync`, this batch and all earlier ones are durable on return.
    pub(in crate::engine) fn write(&self, batch: &Batch, sync: bool) -> io::Result<()> {
        let mut last = self.last.lock();
        if last.end + record::record_bytes(batch) > self.segment_bytes {
            self.start_next_segment(&mut last)?;
        }

        let marks = last.marks;
        let start = last.end;
        let encoded = last.append(batch, self.segment_bytes)?;
        if sync {
            last.sync()?;
        }

        let record = Record::from_batch(&encoded, batch, marks, start);
        self.rows.write().apply_record(last.preamble.number, &record);

        // Deleting a range of entries may have left whole segments without a live entry.
        let is_range = |(_, change)| matches!(change, Change::DeleteRange(..));
        if sync && batch.changes().any(is_range) {
            self.delete_unused_segments(&mut last)
        } else {
            Ok(())
        }
    }

    /// Makes all batches durable.
    pub(in crate::engine) fn sync(&self) -> io::Result<()> {
        self.last.lock().sync()
    }

    /// Drops the entries up to and including `key`, and deletes the segments that become unused.
    /// Dropped entries in the remaining segments reappear at the next startup.
    pub(in crate::engine) fn discard_entries_up_to(&self, key: &[u8]) -> io::Result<()> {
        let mut last = self.last.lock();
        self.rows.write().discard_entries_up_to(key);
        self.delete_unused_segments(&mut last)
    }

    /// Deletes the segments that hold no live entry. A synced record first names the oldest needed
    /// segment: a power cut may undo any deletion, and a lost file must not look like a deleted
    /// one.
    fn delete_unused_segments(&self, last: &mut OpenSegment) -> io::Result<()> {
        let oldest = self.rows.read().oldest_live_segment().unwrap_or(last.preamble.number);
        if oldest == last.marks.oldest {
            return Ok(());
        }

        // This sync only lets the new record mark all earlier ones as synced. The next one makes
        // them durable too, so no power cut can show that it is missing.
        last.sync()?;
        last.marks.oldest = oldest;
        last.append(&Batch::default(), self.segment_bytes)?;
        last.sync()?;
        names::remove_segments_before(&self.directory, oldest)
    }

    /// Continues the log in a new segment, and seals the current one.
    fn start_next_segment(&self, last: &mut OpenSegment) -> io::Result<()> {
        // Only the last segment may have a torn write, so this one is synced before it gets a
        // successor.
        last.sync()?;
        last.check_and_restore(&self.directory)?;

        let number = last.preamble.number;
        // Each segment begins with all metadata rows, so that earlier segments can be deleted.
        let head = self.rows.read().metadata_batch();
        let mut next = OpenSegment::create_temporary(
            &self.directory,
            number + 1,
            last.end,
            last.marks.oldest,
            &head,
        )?;
        next.preallocate_like(last, self.segment_bytes);
        next.sync_and_rename(&self.directory)?;
        *last = next;

        // Sealing comes last, because a sealed last file means that a segment is missing. The next
        // call of `check_lost_files` reports a missing file.
        unless_missing(names::seal_segment(&self.directory, number))
    }

    /// Visits rows in ascending order. The scan ends early if entries are replaced meanwhile.
    ///
    /// # Errors
    /// Fails on an I/O error, and with `InvalidData` if a checksum is wrong.
    pub(in crate::engine) fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> io::Result<()> {
        let restore = || self.last.lock().check_and_restore(&self.directory).map(drop);
        scan_rows(&self.directory, &self.rows, family, (from, to), visit, &restore)
    }

    /// Returns the synced end of the log. Its last key and metadata rows may come from later,
    /// unsynced batches.
    pub(in crate::engine) fn synced_position(&self) -> SyncedPosition {
        let last = self.last.lock();
        let rows = self.rows.read();
        SyncedPosition {
            segment: last.preamble.number,
            salt: last.preamble.salt,
            end: record::to_u32(last.marks.synced),
            last_key: rows.last_key().unwrap_or(0),
            small: rows.metadata_rows(),
        }
    }

    /// Checks for segments that another program has deleted or emptied, and ensures that later
    /// batches and the metadata rows reach a file. Returns whether records were lost.
    pub(in crate::engine) fn check_lost_files(&self) -> io::Result<bool> {
        let mut last = self.last.lock();
        let kept = last.check_and_restore(&self.directory)?;
        if kept == SegmentFileState::Emptied {
            self.start_next_segment(&mut last)?;
        }
        let oldest = last.marks.oldest;
        let end = last.preamble.number;
        drop(last);

        // The earlier segments are checked without the lock, so that writes do not wait.
        let is_lost = |number: &u64| {
            let path = names::segment_path(&self.directory, *number, SEALED);
            is_missing_or_shorter(&path, PREAMBLE_BYTES as u64)
                || (kept == SegmentFileState::Emptied && number + 1 == end)
        };
        let lost = (oldest.max(self.intact_from.load(Ordering::Relaxed))..end).rfind(is_lost);
        // The missing segment may have been deleted by `delete_unused_segments` meanwhile.
        let Some(lost) = lost.filter(|lost| *lost >= self.last.lock().marks.oldest) else {
            return Ok(kept != SegmentFileState::Whole);
        };

        self.intact_from.store(lost + 1, Ordering::Relaxed);
        let file = names::segment_path(&self.directory, lost, "*").display().to_string();
        let text =
            "another program has deleted or emptied a file of the raft log; flushing the store";
        tracing::error!(event = "log_file_lost", file, "{text}");
        Ok(true)
    }

    /// Verifies all synced records on disk, newest segment first, and stops at the first damage: a
    /// discard that deletes that segment also deletes the earlier ones. If the last segment is
    /// damaged, the log continues in a new segment.
    pub(in crate::engine) fn scrub(&self, throttle: &mut Throttle<'_>) -> Result<(), ScrubError> {
        let (newest, mut end) = {
            let last = self.last.lock();
            (last.preamble.number, last.marks.synced)
        };

        // Each preamble says where the records of the previous segment must end.
        let is_needed = |number: &u64| *number >= self.last.lock().marks.oldest;
        for number in (0..=newest).rev().take_while(is_needed) {
            match scrub::verify_segment(&self.directory, number, end, number == newest, throttle) {
                Ok(preamble) => end = usize::try_from(preamble.previous_end).unwrap_or(usize::MAX),
                // The segment was deleted by `delete_unused_segments` meanwhile.
                Err(_) if !is_needed(&number) => break,
                Err(ScrubError::Damaged(why)) => {
                    return Err(self.isolate_damaged_segment(number, why));
                }
                Err(flaw) => return Err(flaw),
            }
        }
        Ok(())
    }

    /// Ensures that no more records are appended to a damaged segment, and returns the scrub's
    /// error.
    fn isolate_damaged_segment(&self, number: u64, why: String) -> ScrubError {
        let mut last = self.last.lock();
        let is_last = last.preamble.number == number;
        let sealed = if is_last { self.start_next_segment(&mut last) } else { Ok(()) };
        // The damaged segment may hold no entries, and can then be deleted at once.
        if let Err(error) = sealed.and_then(|()| self.delete_unused_segments(&mut last)) {
            return ScrubError::Damaged(format!("{why}; {error}"));
        }
        ScrubError::Segment(why, self.rows.read().last_key_through_segment(number).unwrap_or(0))
    }

    /// Returns whether a torn write was removed from the last segment at startup.
    pub(in crate::engine) fn had_torn_write(&self) -> bool {
        self.last.lock().was_torn
    }

    /// Returns the total size of the segment files, in bytes.
    pub(in crate::engine) fn disk_bytes(&self) -> u64 {
        let files = names::list_segments(&self.directory).unwrap_or_default();
        files.iter().filter_map(|(_, path)| Some(path.metadata().ok()?.len())).sum()
    }
}

#[cfg(test)]
mod tests;
