//! Watches the files of a running [`RaftLog`], and records how far it is synced.
//!
//! One thread calls these functions in turn. A write waits for none of their syncs, unless a file
//! has to be written again.

use std::io;
use std::ops::ControlFlow;

use super::log::{Backend, RaftLog};
use super::stub::{ENTRIES, META};
use crate::engine::Cause;
use crate::engine::durable::{Durable, Position, SmallRow};
use crate::engine::pinned::Pin;
use crate::engine::{Engine as _, Rocks, rocks_files};

/// The result of checking the raft log's files for deletion or truncation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guarded {
    /// The files have all entries.
    Whole,
    /// The files have lost entries. The next startup needs a store that has applied those entries.
    LostEntries,
    /// The files cannot be opened again. The string gives the reason.
    Broken(String),
}

impl RaftLog {
    /// Checks for log files that another program has deleted or emptied, and rewrites them where
    /// possible.
    pub fn guard(&self) -> Guarded {
        if self.failure.get().is_some() {
            return Guarded::Whole;
        }
        self.with(|backend| match backend {
            Backend::Segments(segments) if segments.guard()? => Ok(Guarded::LostEntries),
            Backend::Segments(_) | Backend::Found(_) => Ok(Guarded::Whole),
            Backend::Rocks(rocks) => {
                if let Some(file) = rocks.lost_file() {
                    let why = format!("{} is missing or truncated", file.display());
                    return Ok(Guarded::Broken(why));
                }
                if rocks.has_lost_wal() {
                    rocks.write_tables();
                    let directory = self.path.display().to_string();
                    let text = "another program has deleted or emptied a file of the raft log; \
                                restored its rows";
                    tracing::warn!(event = "log_file_restored", directory, "{text}");
                }
                Ok(Guarded::Whole)
            }
        })
    }

    /// Panics because of [`Guarded::Broken`]. No write succeeds afterwards.
    pub fn fail(&self, why: &str) -> ! {
        self.failure.raise(&self.path, &why, true)
    }

    /// Panics if one of the member's directories has changed. No write succeeds afterwards.
    pub fn require(&self, directories: &[Pin]) {
        if let Err(changed) = directories.iter().try_for_each(|directory| directory.check()) {
            self.failure.raise_as(Cause::DirectoryChanged.with(changed));
        }
    }

    /// Records the log's synced position in the file `durable`, with an fsync if it has changed.
    pub fn record(&self) -> io::Result<()> {
        self.durable().write(&self.path)
    }

    /// Syncs the log, and records a clean shutdown at its current end. No write may follow.
    pub fn record_stop(&self) -> io::Result<()> {
        self.flush();
        let summary = match &*self.backend.read_recursive() {
            Backend::Rocks(rocks) => Some(summary(rocks)),
            Backend::Segments(_) | Backend::Found(_) => None,
        };
        let stopped = rocks_files::opening(&self.path);
        Durable { stopped, summary, ..self.durable() }.write(&self.path)
    }

    fn durable(&self) -> Durable {
        match &*self.backend.read_recursive() {
            Backend::Rocks(rocks) => Durable { sequence: rocks.synced(), ..Durable::default() },
            Backend::Segments(segments) => {
                Durable { position: Some(segments.position()), ..Durable::default() }
            }
            Backend::Found(_) => unreachable!("the log of a running member is resumed"),
        }
    }
}

/// Returns the last entry's key and the metadata rows of a log on RocksDB.
fn summary(rocks: &Rocks) -> Position {
    let mut small = Vec::new();
    rocks.scan(META, &[], None, &mut |key, value| {
        small.push(SmallRow { family: META.0.into(), key: key.to_vec(), value: value.to_vec() });
        ControlFlow::Continue(())
    });
    let last_key = rocks.last_key(ENTRIES).and_then(|key| key.try_into().ok());
    Position { last_key: last_key.map_or(0, u64::from_be_bytes), small, ..Position::default() }
}
