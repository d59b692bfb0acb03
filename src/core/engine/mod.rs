//! The storage engine: column families of sorted rows on disk, written in batches.
//!
//! A member has two engines, each in its own directory. The log engine syncs every batch. The
//! state engine has no write-ahead log, because the raft log serves as one; it becomes durable by
//! atomic flushes of all its families. The state engine is [`Rocks`]. The log engine
//! (`raft_log/`) begins on it too, and moves to append-only files (`segments/`). Tests use
//! [`Memory`], which can simulate a crash.
//!
//! - A batch is atomic, and batches take effect in the order in which they are written.
//! - After a crash an engine is exactly at some batch: at or after the last synced one with a
//!   write-ahead log, at or after the last flush without. Discarded rows are the exception.
//! - Only opening returns an error. A later disk failure panics, and `replica/crash.rs` stops
//!   the member.
//!
//! A start inspects both engines, and changes no file before [`Engine::resume`].
//!
//! `generations.rs` manages the successive state engines of a member. `wal.rs` removes a torn write
//! after a power failure, `durable.rs` tells such a write from damage, and `saved.rs` rescues a
//! store whose files were deleted. [`bolt`] reads and writes bbolt files, etcd's snapshot format.
//! [`pinned`] keeps all writes in the directories that were opened.

mod batch;
pub mod bolt;
mod directory;
mod durable;
mod failure;
mod generations;
mod headroom;
mod memory;
mod merge;
pub mod pinned;
mod prefetch;
mod raft_log;
mod reports;
mod rewrites;
mod rocks;
mod rocks_files;
mod rocks_frozen;
mod rocks_options;
mod saved;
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
pub use self::raft_log::{Guarded, RaftLog};
pub use self::reports::{CHECK_MOUNT, engine_failure};
pub use self::rocks::Rocks;
pub use self::scrub::{Flaw, Throttle};
pub use self::space::{Space, free_bytes};

/// The answer of [`Engine::span_room`].
#[doc(hidden)]
pub enum SpanRoom {
    /// The disk has room to replace rows of so many bytes.
    Bytes(u64),
    /// A compaction runs. The call has waited for it, and may be repeated at once.
    Busy,
    /// A snapshot, a scrub or damage keeps the old rows.
    Held,
}

/// One of the families named when the engine was opened, by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Family(pub u8);

/// What kind of engine to open.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The names of the families; a name is never reused for other rows.
    pub families: &'static [&'static str],
    /// True: a write-ahead log, synced on demand. False: durable by flush only.
    pub wal: bool,
}

/// Why an engine cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    /// Another process has it open.
    #[error("{0} is in use by another process")]
    Locked(String),
    /// What is on disk is not what was written.
    #[error("{0}")]
    Corrupt(String),
    /// The disk or its permissions refuse.
    #[error("{0}")]
    Io(String),
}

/// Damage that the inspection of an engine has skipped. The first family lacks its rows up to the
/// damage; the other families are complete.
#[derive(Clone, Debug)]
pub struct Gap {
    /// The last key that the first family had, as a big-endian number; 0 if it had no rows.
    pub(crate) last_key: u64,
    /// The damage, in words.
    pub(crate) damage: String,
}

/// A row in order: visits may stop early.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Ordered bytes on disk. Methods panic when the disk fails.
pub trait Engine: Send + Sync {
    /// The value of a key.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// The values of many keys, in their order.
    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>>;

    /// Tells whether reads of keys have waited for the disk of late (`prefetch.rs`).
    #[doc(hidden)]
    fn is_cold(&self) -> bool {
        false
    }

    /// Reads keys into the cache, several at a time. It leaves a failure to the next read.
    #[doc(hidden)]
    fn prefetch(&self, _family: Family, _keys: &[&[u8]]) {}

    /// Visits rows in ascending order from `from` up to, not including, `to`.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>);

    /// Does the same as [`Engine::scan`] for a caller that will visit megabytes.
    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.scan(family, from, to, visit);
    }

    /// Does the same as [`Engine::scan`], and ignores checksums. The rows may be wrong.
    #[doc(hidden)]
    fn scan_unverified(&self, family: Family, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.scan(family, from, Some(to), visit);
    }

    /// Takes a batch; on return it is visible, not yet durable.
    fn write(&self, batch: Batch);

    /// Takes a batch; on return it and all before it are durable. Only for an
    /// engine with a write-ahead log.
    fn write_synced(&self, batch: Batch);

    /// Makes all that was written before the call durable, over all families at
    /// once.
    fn flush(&self);

    /// Gives the space of deleted rows back to the file system.
    fn compact(&self);

    /// Tells whether rows can be replaced, and [`Engine::compact_span`] would free their space.
    #[doc(hidden)]
    fn span_room(&self, _family: Family) -> SpanRoom {
        SpanRoom::Bytes(u64::MAX)
    }

    /// Gives back the space of the replaced rows from one key up to and including another.
    #[doc(hidden)]
    fn compact_span(&self, _family: Family, _first: &[u8], _last: &[u8]) {}

    /// Merges some of the small files that flushes have left (`merge.rs`), which takes a moment.
    /// Returns whether the caller should call it again at once.
    fn merge_tables(&self) -> bool {
        false
    }

    /// On a tight disk, gives some space of deleted rows back (`rewrites.rs`); the other rows have
    /// about this size. Returns whether the caller should call it again at once.
    fn reclaim(&self, _live_bytes: u64) -> bool {
        false
    }

    /// Tells whether a nearly full disk has deleted rows that [`Engine::reclaim`] has not tried
    /// yet. It cannot while the engine is frozen.
    #[doc(hidden)]
    fn awaits_reclaim(&self, _live_bytes: u64) -> bool {
        false
    }

    /// Counts the frozen copies of the engine.
    #[doc(hidden)]
    fn frozen_count(&self) -> u64 {
        0
    }

    /// Gives back the space of the rows up to and including `last`, as far as that is cheap. Any
    /// of them may stay until a later call, also with an older value, so the caller must have
    /// recorded durably that they do not count. Only for an engine with a write-ahead log.
    fn discard(&self, family: Family, last: &[u8]) {
        self.write_synced(Batch::deleting_up_to(family, last));
    }

    /// All families as they are now, between two batches; writes go on.
    fn freeze(&self) -> Box<dyn Frozen + '_>;

    /// Does the same for a holder that outlives the call, if the engine can.
    #[doc(hidden)]
    fn freeze_owned(self: Arc<Self>) -> Option<Box<dyn Frozen + Send + Sync>> {
        None
    }

    /// Bytes on disk.
    fn disk_bytes(&self) -> u64;

    /// Bytes that the file system has left.
    fn free_bytes(&self) -> u64;

    /// The text of the first panic that the disk has caused, on any thread.
    fn failure(&self) -> Option<String> {
        self.panic().map(|panic| panic.text)
    }

    /// Panics as for a damaged file, because of rows that make no sense.
    #[doc(hidden)]
    fn fail(&self, why: &str) -> ! {
        panic!("{why}")
    }

    /// Tells whether the last run of an inspected engine has read damage.
    #[doc(hidden)]
    fn has_read_damage(&self) -> bool {
        false
    }

    /// Tells whether a scrub has found a damaged table, so that no table is rewritten.
    #[doc(hidden)]
    fn has_damaged_table(&self) -> bool {
        false
    }

    /// The first panic with its cause.
    #[doc(hidden)]
    fn panic(&self) -> Option<Panic> {
        None
    }

    /// Reads all files from the disk and checks them, while reads and writes continue.
    ///
    /// # Errors
    /// [`Flaw`]. Damage causes no panic here.
    #[doc(hidden)]
    fn scrub(&self, _throttle: &mut Throttle<'_>) -> Result<(), Flaw> {
        Ok(())
    }

    /// Tells whether the start has cut off an incomplete record, as a power cut leaves it.
    #[doc(hidden)]
    fn was_torn(&self) -> bool {
        false
    }

    /// The damage that was skipped in an engine that is only inspected so far.
    fn gap(&self) -> Option<Gap> {
        None
    }

    /// Makes an inspected engine writable, and does the same as [`Engine::write_synced`]. A [`Gap`]
    /// becomes permanent together with the batch, which puts no row of the first family.
    ///
    /// # Errors
    /// The disk or its permissions refuse.
    fn resume(&self, batch: Batch) -> Result<(), Damage> {
        self.write_synced(batch);
        Ok(())
    }

    /// Tells whether [`Engine::upgrade`] has work to do, and the disk space for it.
    fn can_upgrade(&self) -> bool {
        false
    }

    /// Moves the rows into files that earlier releases cannot read. Reads and writes continue
    /// meanwhile. One thread at a time may call it.
    fn upgrade(&self) {}
}

/// An engine as it was at some moment. What is deleted since takes space for as
/// long as this lives.
pub trait Frozen {
    /// The value of a key.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Visits rows in ascending order from `from` up to, not including, `to`.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>);

    /// Does the same as [`Frozen::scan`] for a caller that will visit megabytes.
    #[doc(hidden)]
    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.scan(family, from, to, visit);
    }

    /// Panics as for a damaged file, because of rows that make no sense.
    #[doc(hidden)]
    fn fail(&self, why: &str) -> ! {
        panic!("{why}")
    }
}
