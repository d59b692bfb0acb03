//! The disk of a store: its space, its rewrites, and reads that have to wait for it.

use std::sync::Arc;

use bytes::Bytes;

use super::reader::Reader;
use super::rows::conversion::STEP_BYTES;
use super::schema::SPLIT_STREAM_FORMAT;
use super::view::State;
use crate::engine::{Cause, Panic};
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::ids::Revision;

impl State {
    fn stored_bytes(&self) -> u64 {
        self.in_use().unsigned_abs() + self.keyspace.split.stored - self.keyspace.split.whole
    }
}

impl Reader {
    /// Estimates the disk space of the rows in use. Quotas count them before their compression.
    #[doc(hidden)]
    pub fn stored_bytes(&self) -> u64 {
        self.shared().state.read().stored_bytes()
    }

    /// Estimates the bytes that [`Reader::write_stream`] writes.
    #[doc(hidden)]
    pub fn stream_bytes(&self) -> u64 {
        match SPLIT_STREAM_FORMAT <= self.format() {
            true => self.stored_bytes(),
            false => self.shared().state.read().in_use().unsigned_abs(),
        }
    }

    /// Returns the size of a store that takes so much disk space, and compresses like this one.
    #[doc(hidden)]
    pub fn fitting_into(&self, disk_bytes: u64) -> u64 {
        let shared = self.shared();
        let state = shared.state.read();
        let bytes = u128::from(disk_bytes) * u128::from(state.in_use().unsigned_abs());
        (bytes / u128::from(state.stored_bytes())).try_into().unwrap_or(u64::MAX)
    }

    /// Tells whether reads have waited for the disk of late.
    #[doc(hidden)]
    pub fn is_cold(&self) -> bool {
        self.shared().engine.is_cold()
    }

    /// Tells whether a get is likely to wait for the disk.
    #[doc(hidden)]
    pub fn is_cold_get(&self, get: &RangeRequest) -> bool {
        let (shared, at) = (self.shared(), if get.revision > 0 { get.revision } else { i64::MAX });
        shared.engine.is_cold() && shared.state.read().keyspace.in_memory(&get.key, at).is_none()
    }

    /// Brings what keys held before these revisions into the engine's cache.
    pub(crate) fn prefetch_before(&self, keys: impl IntoIterator<Item = (Bytes, Revision)>) {
        let shared = Arc::clone(&self.shared());
        let row = |(key, revision): (Bytes, Revision)| {
            let pick = shared.state.read().keyspace.pick(&key, revision.0 - 1)?;
            Some((pick.version.key(), pick.row_len()))
        };
        shared.prefetch(&Vec::from_iter(keys.into_iter().filter_map(row)));
    }

    /// Returns the first failure of the store's disk.
    pub(crate) fn disk_failure(&self) -> Option<Panic> {
        let engine = Arc::clone(&self.shared().engine);
        engine.panic().or_else(|| Some(Cause::Other.with(engine.failure()?)))
    }

    /// Makes everything durable that is applied.
    pub fn flush(&self) {
        self.shared().engine.flush();
    }

    /// Rewrites some files of the engine: small ones, those of an earlier format, and on a tight
    /// disk those with deleted rows. Returns whether more of them wait.
    pub(crate) fn rewrite_tables(&self) -> bool {
        // Held, so that the store may be replaced meanwhile.
        let shared = Arc::clone(&self.shared());
        shared.engine.reclaim(self.stored_bytes())
            || shared.engine.merge_tables()
            || self.convert(STEP_BYTES)
    }

    /// Tells whether the disk is nearly full, and waits for a rewrite to free deleted rows.
    pub(crate) fn awaits_space(&self) -> bool {
        self.shared().engine.awaits_reclaim(self.stored_bytes())
    }

    /// Tells whether a snapshot or another long read keeps deleted rows.
    #[doc(hidden)]
    pub fn is_frozen(&self) -> bool {
        0 < self.shared().engine.frozen_count()
    }

    /// Tells whether the engine has found a damaged table, which prevents a defragmentation.
    #[doc(hidden)]
    pub fn has_damaged_table(&self) -> bool {
        self.shared().engine.has_damaged_table()
    }

    /// Gives the space of deleted rows back to the file system, which may take long. The engine
    /// writes all other rows once more for that, and those that a snapshot still reads. Returns
    /// false if the disk has too little space.
    pub fn defragment(&self) -> bool {
        let in_use = self.stored_bytes();
        // Held, so that the store may be replaced meanwhile.
        let shared = Arc::clone(&self.shared());
        // A quarter more, because clients go on writing.
        let has_room = |bytes| shared.engine.free_bytes() >= bytes + bytes / 4;
        let fits = || match self.is_frozen() {
            true => has_room(in_use.max(shared.engine.disk_bytes())) && !self.awaits_space(),
            false => has_room(in_use),
        };
        while !fits() && shared.engine.reclaim(in_use) {}
        let is_affordable = fits();
        if is_affordable {
            shared.engine.compact();
        }
        is_affordable
    }
}
