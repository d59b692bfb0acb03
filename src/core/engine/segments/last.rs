//! [`OpenSegment`]: the segment that is being written.

use std::fs::File;
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use super::ahead::Preallocation;
use super::names::{self, OPEN_SEGMENT_EXTENSION, TEMPORARY_SEGMENT_NAME};
use super::record::{self, PREAMBLE_BYTES, RECORD_END_MARKER, SegmentPreamble, SyncMarks};
use super::recovery::SegmentSummary;
use crate::engine::pinned;
use crate::engine::{Batch, synced};

/// The open segment that records are appended to. The file offset always equals `end`.
pub(super) struct OpenSegment {
    file: File,
    pub(super) preamble: SegmentPreamble,
    pub(super) marks: SyncMarks,
    pub(super) end: usize,
    ahead: Preallocation,
    /// The value of `end` when [`OpenSegment::check_and_restore`] last found the file intact.
    checked: usize,
    /// Whether a torn write was removed from this segment at startup.
    pub(super) was_torn: bool,
}

/// The state of the open segment's file, after [`OpenSegment::check_and_restore`] has checked it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentFileState {
    /// The file exists under its name, with all of its records.
    Whole,
    /// The file was deleted while open, and could not be written again now.
    Unnamed,
    /// The file was truncated, and has lost records.
    Emptied,
}

impl OpenSegment {
    /// Writes a new segment whose first record is `head`, and makes it durable under its final
    /// name.
    pub(super) fn create(
        directory: &Path,
        number: u64,
        previous_end: usize,
        oldest: u64,
        head: &Batch,
    ) -> io::Result<OpenSegment> {
        let mut last =
            OpenSegment::create_temporary(directory, number, previous_end, oldest, head)?;
        last.sync_and_rename(directory)?;
        Ok(last)
    }

    /// Writes a new segment whose first record is `head`, under a temporary name until
    /// [`OpenSegment::sync_and_rename`]. `oldest` is the number of the oldest segment that is still
    /// needed.
    pub(super) fn create_temporary(
        directory: &Path,
        number: u64,
        previous_end: usize,
        oldest: u64,
        head: &Batch,
    ) -> io::Result<OpenSegment> {
        let salt = getrandom::u32().expect("the system has random numbers");
        let preamble = SegmentPreamble { number, previous_end: previous_end as u64, salt };
        let mut file = create_temporary_file(directory)?;
        file.write_all(&preamble.encode())?;

        let mut last = OpenSegment {
            file,
            preamble,
            marks: SyncMarks { synced: 0, oldest },
            end: PREAMBLE_BYTES,
            ahead: Preallocation::default(),
            checked: 0,
            was_torn: false,
        };
        // A limit of 0 preallocates no space.
        last.append(head, 0)?;
        last.checked = last.end;
        Ok(last)
    }

    /// Preallocates space, and inherits the previous segment's average sync size, so that the first
    /// sync also writes the zeros.
    pub(super) fn preallocate_like(&mut self, previous: &OpenSegment, limit: usize) {
        self.ahead = previous.ahead.for_next_segment();
        self.ahead.allocate(&self.file, self.end, self.end, limit);
    }

    /// Syncs a new segment, and durably renames it to its final name.
    pub(super) fn sync_and_rename(&mut self, directory: &Path) -> io::Result<()> {
        self.sync()?;
        synced::rename(
            &directory.join(TEMPORARY_SEGMENT_NAME),
            &names::segment_path(directory, self.preamble.number, OPEN_SEGMENT_EXTENSION),
        )
    }

    /// Reopens a segment for appending after its last valid record, and truncates a torn write.
    pub(super) fn reopen_for_append(
        directory: &Path,
        read: &SegmentSummary,
        bytes: &[u8],
    ) -> io::Result<OpenSegment> {
        let &SegmentSummary { preamble, marks, end, is_torn } = read;
        let path = names::segment_path(directory, preamble.number, OPEN_SEGMENT_EXTENSION);
        let mut file = pinned::open(&path, |it| it.read(true))?;
        if is_torn {
            file.set_len(end as u64)?;
            let event = "torn_write_removed";
            let file = path.display().to_string();
            let size = bytes.len();
            tracing::warn!(event, file, end, size, "removed a torn write left by a power failure");
        }

        // After a failed sync, the page cache may hold records that it will never write.
        let unsynced = marks.synced.min(end);
        file.seek(SeekFrom::Start(unsynced as u64))?;
        file.write_all(&bytes[unsynced..end])?;
        synced::sync_all(&file)?;

        let ahead = Preallocation::for_existing_file(if is_torn { end } else { bytes.len() });
        let marks = SyncMarks { synced: end, ..marks };
        Ok(OpenSegment { file, preamble, marks, end, ahead, checked: end, was_torn: is_torn })
    }

    /// Appends a batch as a record, and returns the record's header and row table. Space is
    /// preallocated up to the offset `limit`.
    pub(super) fn append(&mut self, batch: &Batch, limit: usize) -> io::Result<Vec<u8>> {
        let encoded =
            record::encode_header_and_table(batch, self.marks, self.preamble.salt, self.end);
        let end = self.end + record::record_bytes(batch);
        self.ahead.allocate(&self.file, self.end, end, limit);

        let mut parts = [&encoded[..], &batch.bytes, &RECORD_END_MARKER].map(IoSlice::new);
        let mut parts = &mut parts[..];
        while !parts.is_empty() {
            match self.file.write_vectored(parts) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => IoSlice::advance_slices(&mut parts, written),
                Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
                Err(why) => return Err(why),
            }
        }
        self.end = end;
        Ok(encoded)
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.marks.synced < self.end {
            self.ahead.zero_fill_before_sync(&self.file, self.marks.synced, self.end);
            synced::sync_data(&self.file)?;
            self.marks.synced = self.end;
        }
        Ok(())
    }

    /// Checks the file, and rewrites it if another program has deleted it.
    pub(super) fn check_and_restore(&mut self, directory: &Path) -> io::Result<SegmentFileState> {
        let own = self.file.metadata()?;
        if own.len() < self.end as u64 || !self.has_intact_checked_bytes()? {
            return Ok(SegmentFileState::Emptied);
        }
        self.checked = self.end;

        let path = names::segment_path(directory, self.preamble.number, OPEN_SEGMENT_EXTENSION);
        // Only a missing file or another inode proves that the open file has lost its name.
        let is_named = match path.metadata() {
            Ok(found) => (found.dev(), found.ino()) == (own.dev(), own.ino()),
            Err(why) => why.kind() != io::ErrorKind::NotFound,
        };
        if is_named {
            return Ok(SegmentFileState::Whole);
        }

        // The open descriptor still reads the deleted file, so its records can be copied.
        pinned::check(directory)?;
        let file = path.display().to_string();
        match self.copy_to_temporary_file(directory) {
            Ok(copy) => {
                self.file = copy;
                self.ahead = self.ahead.for_next_segment();
                self.marks.synced = self.end;
            }
            Err(error) => {
                pinned::remove_file(directory.join(TEMPORARY_SEGMENT_NAME)).ok();
                let text = "another program has deleted a file of the raft log; cannot restore it";
                tracing::error!(event = "log_file_lost", file, %error, "{text}");
                return Ok(SegmentFileState::Unnamed);
            }
        }
        self.sync_and_rename(directory)?;
        let text = "another program has deleted a file of the raft log; restored it";
        tracing::warn!(event = "log_file_restored", file, "{text}");
        Ok(SegmentFileState::Whole)
    }

    /// Returns whether the file still has its preamble, and the record end marker that the previous
    /// check saw last. The file's length is not enough: a write after a truncation restores the
    /// length, and leaves zeros.
    fn has_intact_checked_bytes(&self) -> io::Result<bool> {
        let mut preamble = [0; PREAMBLE_BYTES];
        let mut end = [0];
        let read = self.file.read_exact_at(&mut preamble, 0);
        match read.and_then(|()| self.file.read_exact_at(&mut end, self.checked as u64 - 1)) {
            Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(why) => Err(why),
            Ok(()) => Ok(preamble[..] == self.preamble.encode() && end == RECORD_END_MARKER),
        }
    }

    fn copy_to_temporary_file(&self, directory: &Path) -> io::Result<File> {
        let mut bytes = vec![0; self.end];
        self.file.read_exact_at(&mut bytes, 0)?;
        let mut copy = create_temporary_file(directory)?;
        copy.write_all(&bytes)?;
        synced::sync_data(&copy)?;
        Ok(copy)
    }
}

/// Creates a segment file under the temporary name, and the directory too if it was deleted.
fn create_temporary_file(directory: &Path) -> io::Result<File> {
    if !directory.exists() {
        pinned::create_dir_all(directory)?;
    }
    pinned::open(&directory.join(TEMPORARY_SEGMENT_NAME), |it| {
        it.read(true).create(true).truncate(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_open_segment_is_restored_with_its_deleted_directory() {
        let folder = tempfile::tempdir().unwrap();
        let mut segment = OpenSegment::create(folder.path(), 1, 0, 1, &Batch::default()).unwrap();
        std::fs::remove_dir_all(folder.path()).unwrap();

        assert_eq!(segment.check_and_restore(folder.path()).unwrap(), SegmentFileState::Whole);
        assert!(names::segment_path(folder.path(), 1, OPEN_SEGMENT_EXTENSION).exists());
    }

    #[test]
    fn a_write_that_fails_is_reported_and_not_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let mut segment = OpenSegment::create(folder.path(), 1, 0, 1, &Batch::default()).unwrap();
        let end = segment.end;
        segment.file = File::options().write(true).open("/dev/full").unwrap();

        let error = segment.append(&Batch::default(), 0).unwrap_err();
        assert_eq!((error.kind(), segment.end), (io::ErrorKind::StorageFull, end));
    }
}
