//! The storage engine: column families of sorted rows on disk, written in batches.
//!
//! A member has two engines, each in its own directory. The log engine syncs every batch. The
//! state engine has no write-ahead log, because the raft log serves as one; it becomes durable by
//! atomic flushes of all its families. The state engine is [`Rocks`]. The log engine (`raft_log/`)
//! has append-only files (`segments/`). Tests use [`Memory`], which can simulate a crash.
//!
//! - A batch is atomic, and batches take effect in the order in which they are written.
//! - After a crash an engine holds exactly a prefix of its batches. With a write-ahead log, that
//!   includes the last synced batch; without one, the last flush. Discarded rows are the exception.
//! - Only opening returns an error. A later disk failure panics, and `replica/crash.rs` stops
//!   the member.
//!
//! At startup the member inspects both engines read-only, and changes no file before
//! [`Engine::resume`].
//!
//! `generations.rs` manages the successive state engines of a member. `wal.rs` removes a torn write
//! after a power failure, `durable.rs` tells such a write from damage, and `saved.rs` rescues a
//! store whose files were deleted. [`bolt`] reads and writes bbolt files, etcd's snapshot format.
//! [`pinned`] keeps all writes in the directories that were opened. `messages.rs` classifies
//! RocksDB's errors. `scratch.rs` has the temporary directories for copies of an engine.

mod batch;
pub mod bolt;
mod directory;
mod durable;
mod failure;
mod generations;
mod headroom;
mod memory;
mod merge;
mod messages;
#[cfg(test)]
mod old_log;
pub mod pinned;
pub mod planted;
mod prefetch;
mod raft_log;
mod reports;
mod rewrites;
mod rocks;
mod rocks_files;
mod rocks_frozen;
mod rocks_options;
mod rocks_scrub;
mod saved;
mod scratch;
pub(crate) mod scrub;
pub mod segments;
mod space;
pub mod synced;
#[cfg(test)]
mod tests;
mod wal;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

pub use self::batch::{Batch, Change};
pub use self::failure::{Cause, Panic, tolerate};
pub use self::generations::{
    Generations, MemoryGenerations, RocksGenerations, SUPERSEDED, room_to_keep,
};
pub use self::memory::Memory;
pub use self::messages::SystemError;
pub use self::raft_log::RaftLog;
pub use self::reports::{CHECK_MOUNT, engine_failure};
pub use self::rocks::Rocks;
pub use self::scratch::ScratchDir;
pub use self::scrub::{ScrubError, Throttle};
pub use self::space::{Space, free_bytes};

/// The result of [`Engine::span_room`]: whether the disk has space to rewrite a key range.
pub enum SpanRoom {
    /// The disk has space to replace this many bytes of rows.
    Bytes(u64),
    /// A RocksDB compaction is running. The call has already waited, and may be retried at once.
    Busy,
    /// A snapshot, a scrub or a damaged SST file prevents freeing the space of the old rows.
    Held,
}

/// A column family, identified by its position in `Options::families`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Family(pub u8);

/// The column families and the durability mode of an engine.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The names of the column families. A name is never reused for other rows.
    pub families: &'static [&'static str],
    /// Whether the engine has a write-ahead log. Without one, only a flush makes writes durable.
    pub wal: bool,
}

/// The reason why an engine cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    /// Another process has the engine at this path open.
    #[error("{0} is in use by another process")]
    Locked(String),
    /// The data on disk differs from the data that was written.
    #[error("{0}")]
    Corrupt(String),
    /// An I/O or permission error occurred.
    #[error("{0}")]
    Io(String),
}

/// Damage in the raft log that the read-only inspection at startup skipped. The first column family
/// (the raft entries) lacks its rows up to the damage; the other families are complete.
#[derive(Clone, Debug)]
pub struct Gap {
    /// The key of the last raft entry that the log had, as a big-endian number; 0 if it had none.
    pub(crate) last_key: u64,
    /// A description of the damage.
    pub(crate) damage: String,
}

/// The callback of a scan. It gets the key and value of each row in order, and may stop the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// The callback of a read of several keys. It gets the value of each, or `None` for a missing key.
pub(crate) type VisitValue<'a> = dyn FnMut(Option<&[u8]>) + 'a;

/// A sorted key-value store with column families. Its methods panic when the disk fails.
pub trait Engine: Send + Sync {
    /// Returns the value of a key, if the key exists.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Returns the values of several keys, in the order of the keys.
    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>>;

    /// Passes the values of several keys to `visit`, in the order of the keys. Unlike `get_many`,
    /// it need not copy them. `visit` may read from the engine.
    fn visit_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) {
        for value in self.get_many(family, keys) {
            visit(value.as_deref());
        }
    }

    /// Returns whether recent point reads have missed the page cache (`prefetch.rs`).
    fn is_cold(&self) -> bool {
        false
    }

    /// Reads keys into the cache in parallel. Errors are ignored: the next normal read hits them.
    fn prefetch(&self, _family: Family, _keys: &[&[u8]]) {}

    /// Visits rows in ascending order from `from` up to, not including, `to`.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>);

    /// Scans like [`Engine::scan`], with readahead for a caller that will visit megabytes.
    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.scan(family, from, to, visit);
    }

    /// Scans like [`Engine::scan`], without verifying checksums. The rows may be corrupt.
    fn scan_unverified(&self, family: Family, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.scan(family, from, Some(to), visit);
    }

    /// Writes a batch. On return the batch is visible to reads, but not yet durable.
    fn write(&self, batch: Batch);

    /// Writes a batch and fsyncs. On return the batch and all earlier batches are durable. Requires
    /// an engine with a write-ahead log.
    fn write_synced(&self, batch: Batch);

    /// Makes all earlier writes durable, atomically across all column families.
    fn flush(&self);

    /// Gives the space of deleted rows back to the file system.
    fn compact(&self);

    /// Returns how many bytes of rows can be replaced now, such that [`Engine::compact_span`] would
    /// free the space of the old rows.
    fn span_room(&self, _family: Family) -> SpanRoom {
        SpanRoom::Bytes(u64::MAX)
    }

    /// Frees the space of the replaced rows in an inclusive key range.
    fn compact_span(&self, _family: Family, _first: &[u8], _last: &[u8]) {}

    /// Merges some of the small files that flushes have left (`merge.rs`), which takes a moment.
    /// Returns whether the caller should call it again at once.
    fn merge_tables(&self) -> bool {
        false
    }

    /// Frees some of the space of deleted rows if the disk is low on space (`rewrites.rs`), given
    /// the approximate size of the live rows. Returns whether to call again at once.
    fn reclaim(&self, _live_bytes: u64) -> bool {
        false
    }

    /// Returns whether the disk is nearly full and has deleted rows that [`Engine::reclaim`] has
    /// not yet tried to free. Reclaiming is impossible while a `Frozen` view is open.
    fn awaits_reclaim(&self, _live_bytes: u64) -> bool {
        false
    }

    /// Returns the number of open `Frozen` views of the engine.
    fn frozen_count(&self) -> u64 {
        0
    }

    /// Frees the space of the rows up to and including `last`, as far as that is cheap. Any of
    /// those rows may remain until a later call, even with an older value, so the caller must have
    /// recorded durably that they are obsolete. Requires an engine with a write-ahead log.
    fn discard(&self, family: Family, last: &[u8]) {
        self.write_synced(Batch::deleting_up_to(family, last));
    }

    /// Returns a consistent view of all column families as they are now. Writes continue.
    fn freeze(&self) -> Box<dyn Frozen + '_>;

    /// Returns a view like `freeze` that keeps the engine open, or `None` if that is unsupported.
    fn freeze_owned(self: Arc<Self>) -> Option<Box<dyn Frozen + Send + Sync>> {
        None
    }

    /// Returns the size of the engine on disk, in bytes.
    fn disk_bytes(&self) -> u64;

    /// Returns the free space of the engine's file system, in bytes.
    fn free_bytes(&self) -> u64;

    /// Returns the message of the first panic that a disk failure has caused, on any thread.
    fn failure(&self) -> Option<String> {
        self.panic().map(|panic| panic.text)
    }

    /// Panics as for a damaged file. Called when the caller finds rows that are invalid.
    fn fail(&self, why: &str) -> ! {
        panic!("{why}")
    }

    /// Returns whether the previous process that had this engine open read damaged data.
    fn has_read_damage(&self) -> bool {
        false
    }

    /// Returns whether a scrub has found a damaged SST file. No SST file is rewritten after that.
    fn has_damaged_table(&self) -> bool {
        false
    }

    /// Returns the first panic that a disk failure has caused in this engine, with its cause.
    fn panic(&self) -> Option<Panic> {
        None
    }

    /// Reads all files from the disk and checks them, while reads and writes continue.
    ///
    /// # Errors
    /// Fails with [`ScrubError`] if a file is damaged or could not be read. Damage causes no panic
    /// here.
    fn scrub(&self, _throttle: &mut Throttle<'_>) -> Result<(), ScrubError> {
        Ok(())
    }

    /// Returns whether a torn write, as left by a power cut, was removed at startup.
    fn was_torn(&self) -> bool {
        false
    }

    /// Returns the damage that was skipped when the engine was opened read-only. Returns `None` if
    /// there was none, and after `resume`.
    fn gap(&self) -> Option<Gap> {
        None
    }

    /// Makes an engine that was opened read-only writable, and writes `batch` like
    /// [`Engine::write_synced`]. Skipped damage (a [`Gap`]) becomes permanent together with the
    /// batch, which must put no raft entry (no row of the first column family).
    ///
    /// # Errors
    /// Fails on an I/O or permission error.
    fn resume(&self, batch: Batch) -> Result<(), Damage> {
        self.write_synced(batch);
        Ok(())
    }
}

/// A read-only, point-in-time view of an engine. Rows that are deleted later keep their disk space
/// until the view is dropped.
pub trait Frozen {
    /// Returns the value of a key, if the key exists.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Visits rows in ascending order from `from` up to, not including, `to`.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>);

    /// Scans like [`Frozen::scan`], with readahead for a caller that will visit megabytes.
    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.scan(family, from, to, visit);
    }

    /// Panics as for a damaged file. Called when the caller finds rows that are invalid.
    fn fail(&self, why: &str) -> ! {
        panic!("{why}")
    }
}
