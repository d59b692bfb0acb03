//! Watches the files of a running [`RaftLog`], and records how far it is synced.
//!
//! One thread calls these functions in turn. A write waits for none of their syncs, unless a file
//! has to be written again.

use std::io;
use std::ops::ControlFlow;

use super::log::{LogBackend, RaftLog};
use super::stub::{ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::Cause;
use crate::engine::durable::{MetadataRow, SyncedEndFile, SyncedPosition};
use crate::engine::pinned::Pin;
use crate::engine::{Engine as _, Rocks, rocks_files};

/// The result of checking the raft log's files for deletion or truncation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogFileState {
    /// The raft log's files still hold all entries.
    Whole,
    /// The files have lost entries. The next startup needs a store that has applied those entries.
    LostEntries,
    /// The files cannot be opened again. The string gives the reason.
    Broken(String),
}

impl RaftLog {
    /// Checks for log files that another program has deleted or emptied, and rewrites them where
    /// possible.
    pub fn guard(&self) -> LogFileState {
        // A log that has already failed accepts no write, so no file is restored.
        if self.failure.get().is_some() {
            return LogFileState::Whole;
        }

        self.with_backend(|backend| match backend {
            LogBackend::Segments(segments) if segments.check_lost_files()? => {
                Ok(LogFileState::LostEntries)
            }
            LogBackend::Segments(_) | LogBackend::Found(_) => Ok(LogFileState::Whole),
            LogBackend::Rocks(rocks) => {
                if let Some(file) = rocks.find_lost_file() {
                    let why = format!("{} is missing or truncated", file.display());
                    return Ok(LogFileState::Broken(why));
                }
                if rocks.has_lost_wal() {
                    // The memtables still hold the rows of the lost file, and a flush saves them.
                    rocks.flush_memtables();
                    let directory = self.path.display().to_string();
                    let text = "another program has deleted or emptied a file of the raft log; \
                                restored its rows";
                    tracing::warn!(event = "log_file_restored", directory, "{text}");
                }
                Ok(LogFileState::Whole)
            }
        })
    }

    /// Panics as for a damaged file, with the reason `why` from [`LogFileState::Broken`]. No write
    /// succeeds afterwards.
    pub fn fail(&self, why: &str) -> ! {
        self.failure.classify_and_panic(&self.path, &why, true)
    }

    /// Panics if the path of one of the member's `directories` now names another directory. No
    /// write to the log succeeds afterwards.
    pub fn require(&self, directories: &[Pin]) {
        if let Err(changed) = directories.iter().try_for_each(|directory| directory.check()) {
            self.failure.record_and_panic(Cause::DirectoryChanged.with(changed));
        }
    }

    /// Records the log's synced position in the file `durable`, with an fsync if it has changed.
    pub fn record(&self) -> io::Result<()> {
        self.current_synced_end().write(&self.path)
    }

    /// Syncs the log, and records a clean shutdown at its current end. No write may follow.
    pub fn record_stop(&self) -> io::Result<()> {
        self.flush();
        let summary = match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => Some(shutdown_summary(rocks)),
            LogBackend::Segments(_) | LogBackend::Found(_) => None,
        };
        let stopped = rocks_files::manifest_generation_checksum(&self.path);
        SyncedEndFile { stopped, summary, ..self.current_synced_end() }.write(&self.path)
    }

    fn current_synced_end(&self) -> SyncedEndFile {
        match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => {
                SyncedEndFile { sequence: rocks.synced_sequence(), ..SyncedEndFile::default() }
            }
            LogBackend::Segments(segments) => SyncedEndFile {
                position: Some(segments.synced_position()),
                ..SyncedEndFile::default()
            },
            LogBackend::Found(_) => unreachable!("the log of a running member is resumed"),
        }
    }
}

/// Returns the last entry's key and the metadata rows of a log on RocksDB.
fn shutdown_summary(rocks: &Rocks) -> SyncedPosition {
    let mut small = Vec::new();
    rocks.scan(METADATA_FAMILY, &[], None, &mut |key, value| {
        small.push(MetadataRow {
            family: METADATA_FAMILY.0.into(),
            key: key.to_vec(),
            value: value.to_vec(),
        });
        ControlFlow::Continue(())
    });
    let last_key = rocks.last_key(ENTRIES_FAMILY).and_then(|key| key.try_into().ok());
    SyncedPosition {
        last_key: last_key.map_or(0, u64::from_be_bytes),
        small,
        ..SyncedPosition::default()
    }
}
