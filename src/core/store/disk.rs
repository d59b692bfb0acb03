//! The store's use of its disk: space estimates, file rewrites, and reads that miss the cache.

use std::sync::Arc;

use bytes::Bytes;

use super::reader::Reader;
use super::rows::conversion::CONVERSION_STEP_BYTES;
use super::schema::COMPRESSED_STREAM_FORMAT;
use super::view::StoreState;
use crate::engine::{Cause, Panic};
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::ids::Revision;

impl StoreState {
    fn compressed_bytes_in_use(&self) -> u64 {
        self.bytes_in_use().unsigned_abs() + self.keyspace.split.stored - self.keyspace.split.whole
    }
}

impl Reader {
    /// Estimates the disk space of the rows in use, after compression. Quotas count the
    /// uncompressed size instead.
    pub fn stored_bytes(&self) -> u64 {
        self.shared_store().state.read().compressed_bytes_in_use()
    }

    /// Estimates the size of the snapshot stream that [`Reader::write_stream`] writes, in bytes.
    pub fn stream_bytes(&self) -> u64 {
        if COMPRESSED_STREAM_FORMAT <= self.format() {
            self.stored_bytes()
        } else {
            self.shared_store().state.read().bytes_in_use().unsigned_abs()
        }
    }

    /// Returns the uncompressed size of a store that would fill `disk_bytes`, at this store's
    /// compression ratio.
    pub fn fitting_into(&self, disk_bytes: u64) -> u64 {
        let shared = self.shared_store();
        let state = shared.state.read();
        let bytes = u128::from(disk_bytes) * u128::from(state.bytes_in_use().unsigned_abs());
        (bytes / u128::from(state.compressed_bytes_in_use())).try_into().unwrap_or(u64::MAX)
    }

    /// Returns whether recent reads have had to wait for the disk.
    pub fn is_cold(&self) -> bool {
        self.shared_store().engine.is_cold()
    }

    /// Returns whether a single-key read is likely to wait for the disk.
    pub fn is_cold_get(&self, get: &RangeRequest) -> bool {
        let shared = self.shared_store();
        let at = if get.revision > 0 { get.revision } else { i64::MAX };
        shared.engine.is_cold()
            && shared.state.read().keyspace.cached_row_at(&get.key, at).is_none()
    }

    /// Loads into the engine's cache the version that each key had just before its given revision.
    pub(crate) fn prefetch_previous_versions(
        &self,
        keys: impl IntoIterator<Item = (Bytes, Revision)>,
    ) {
        let shared = Arc::clone(&self.shared_store());
        let row = |(key, revision): (Bytes, Revision)| {
            let pick = shared.state.read().keyspace.lookup_at(&key, revision.0 - 1)?;
            Some((pick.version.row_key(), pick.row_len()))
        };
        shared.prefetch_rows(&Vec::from_iter(keys.into_iter().filter_map(row)));
    }

    /// Returns the first failure of the store's disk.
    pub(crate) fn disk_failure(&self) -> Option<Panic> {
        let engine = Arc::clone(&self.shared_store().engine);
        engine.panic().or_else(|| Some(Cause::Other.with(engine.failure()?)))
    }

    /// Flushes the store, so that all applied entries are durable.
    pub fn flush(&self) {
        self.shared_store().engine.flush();
    }

    /// Rewrites some of the engine's files: small files, files of an earlier format, and, if the
    /// disk is nearly full, files with deleted rows. Returns whether more files need a rewrite.
    pub(crate) fn rewrite_some_sst_files(&self) -> bool {
        // Clone the `Arc`, so that the store can be replaced during the rewrite.
        let shared = Arc::clone(&self.shared_store());
        shared.engine.reclaim(self.stored_bytes())
            || shared.engine.merge_tables()
            || self.convert(CONVERSION_STEP_BYTES)
    }

    /// Returns whether the disk is nearly full, so that SST files must be rewritten to free the
    /// space of deleted rows.
    pub(crate) fn needs_space_reclaim(&self) -> bool {
        self.shared_store().engine.awaits_reclaim(self.stored_bytes())
    }

    /// Returns whether a snapshot or another long read prevents deleted rows from being freed.
    pub fn is_frozen(&self) -> bool {
        0 < self.shared_store().engine.frozen_count()
    }

    /// Returns whether the engine has found a damaged SST file, which prevents a defragmentation.
    pub fn has_damaged_table(&self) -> bool {
        self.shared_store().engine.has_damaged_table()
    }

    /// Returns the space of deleted rows to the file system, which may take long. The engine
    /// rewrites all live rows, and the rows that a snapshot still reads. Returns false if the disk
    /// has too little free space for the rewrite.
    pub fn defragment(&self) -> bool {
        let in_use = self.stored_bytes();
        // Clone the `Arc`, so that the store can be replaced during the rewrite.
        let shared = Arc::clone(&self.shared_store());

        // Require 25% extra free space, because clients continue to write.
        let has_room = |bytes| shared.engine.free_bytes() >= bytes + bytes / 4;
        let fits = || {
            // A snapshot or another long read keeps deleted rows, so they need room too.
            if self.is_frozen() {
                has_room(in_use.max(shared.engine.disk_bytes())) && !self.needs_space_reclaim()
            } else {
                has_room(in_use)
            }
        };

        // Rewriting single files may free enough space for the whole rewrite.
        while !fits() && shared.engine.reclaim(in_use) {}

        let is_affordable = fits();
        if is_affordable {
            shared.engine.compact();
        }
        is_affordable
    }
}
