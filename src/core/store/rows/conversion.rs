//! Converts large rows from before storage format 4 to a stub and a value, while the applier runs.
//!
//! A step splits the next rows, has the engine drop their old copies, and only then records its end
//! position. So the conversion needs the disk space of one step, and a crash repeats one step.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::stored::{
    SPLIT_ROW_BYTES_MIN, SplitRowBytes, StoredRow, ValueCompression, write_split_row,
};
use crate::engine::{Batch, SpanRoom};
use crate::store::reader::Reader;
use crate::store::schema::{
    CONVERSION_DONE_MARKER, META_FAMILY, REVISIONS_FAMILY, SPLIT_ROWS_FORMAT, Version, meta,
};
use crate::store::view::SharedStore;

/// The bytes of rows that one step of the conversion to storage format 4 reads. The store's next
/// flush waits for the step.
pub(in crate::store) const CONVERSION_STEP_BYTES: usize = 64 << 20;
/// The smallest conversion step, in bytes. A smaller step would mostly rewrite the SST files at its
/// two ends.
const CONVERSION_STEP_BYTES_MIN: u64 = 4 << 20;

impl Reader {
    /// Converts the large rows among the next `bytes_max` bytes to storage format 4, which stores
    /// their values compressed and separately. Does nothing if the disk lacks room. Returns whether
    /// the next step may follow at once. Only one thread at a time may call this.
    pub fn convert(&self, bytes_max: usize) -> bool {
        // Clone the `Arc`, so that the store can be replaced during the step.
        let shared = Arc::clone(&self.shared_store());
        let engine = &shared.engine;
        if shared.is_converted.load(Ordering::Relaxed)
            || shared.written_storage_format() < Some(SPLIT_ROWS_FORMAT)
        {
            return false;
        }

        // A step needs disk space for the rows that it rewrites.
        let bytes_max = match engine.span_room(REVISIONS_FAMILY) {
            SpanRoom::Bytes(room @ CONVERSION_STEP_BYTES_MIN..) => {
                usize::try_from(room).map_or(bytes_max, |room| room.min(bytes_max))
            }
            SpanRoom::Bytes(_) => {
                shared.warn_of_low_space();
                return false;
            }
            // The call has already waited for a running RocksDB compaction.
            SpanRoom::Busy => return true,
            // A snapshot, a scrub or a damaged file keeps the old rows from being freed.
            SpanRoom::Held => return false,
        };
        shared.conversion_waits.store(false, Ordering::Relaxed);

        let from = engine.get(META_FAMILY, meta::CONVERSION_PROGRESS).unwrap_or_default();
        let mut bytes = 0;
        let mut last_large = None;
        let mut next = CONVERSION_DONE_MARKER.to_vec();
        let mut has_converted = false;
        engine.scan_long(REVISIONS_FAMILY, &from, None, &mut |key, row| {
            if bytes_max <= bytes {
                key.clone_into(&mut next);
                return ControlFlow::Break(());
            }
            bytes += key.len() + row.len();

            let (version, stored) = StoredRow::parse_with_version(key, row);
            let mut batch = Batch::default();
            if let Some(sizes) = write_split_row(key, row, ValueCompression::Untried, &mut batch) {
                shared.write_converted_row(stored.body.key, version, batch, sizes);
                has_converted = true;
            }

            // The old copy of a stub may be left from a step before a crash.
            if SPLIT_ROW_BYTES_MIN <= stored.uncompressed_len() {
                last_large = Some(version);
            }
            ControlFlow::Continue(())
        });

        // The old copies are dropped before the progress is recorded: after a crash, no later step
        // would return to them.
        if let Some(last) = last_large {
            engine.compact_span(REVISIONS_FAMILY, &from, &last.row_key());
        }
        let mut batch = Batch::default();
        batch.put(META_FAMILY, meta::CONVERSION_PROGRESS, &next);
        engine.write(batch);
        let is_done = next == CONVERSION_DONE_MARKER;
        shared.is_converted.store(is_done, Ordering::Relaxed);

        // A new or restored store takes one step too, because it begins with the oldest format.
        let is_first_step = from.is_empty();
        if is_done && (has_converted || !is_first_step) {
            tracing::info!(event = "store_converted", "no large values are left to convert");
        } else if !is_done && is_first_step {
            tracing::info!(event = "store_converting", "converting large values in the background");
        }
        !is_done
    }

    /// Returns whether the conversion of large rows skipped its last step for lack of disk space.
    pub fn conversion_waits(&self) -> bool {
        self.shared_store().conversion_waits.load(Ordering::Relaxed)
    }
}

impl SharedStore {
    fn warn_of_low_space(&self) {
        let state = self.state.read();
        let in_use = state.bytes_in_use().unsigned_abs();
        let split = state.keyspace.split.whole;
        drop(state);

        // A store smaller than one step has little to gain, and so has one with few unsplit rows.
        let waits =
            CONVERSION_STEP_BYTES as u64 <= in_use && split + CONVERSION_STEP_BYTES_MIN <= in_use;
        if !self.conversion_waits.swap(waits, Ordering::Relaxed) && waits {
            tracing::warn!(
                event = "store_conversion_waits",
                "older values stay uncompressed until the disk has more free space"
            );
        }
    }

    /// Writes `batch`, which replaces a large row by a stub and a compressed value, unless a purge
    /// has removed the row's version meanwhile.
    fn write_converted_row(
        &self,
        key: &[u8],
        version: Version,
        batch: Batch,
        sizes: SplitRowBytes,
    ) {
        // The lock keeps a purge from removing the version between the check and the write.
        let _purging = self.purging.lock();
        let mut state = self.state.write();
        let exists = state.keyspace.get(key).is_some_and(|index| {
            let mut candidates =
                index.versions_since(version.main).take_while(|other| *other <= version);
            candidates.any(|other| other == version)
        });
        if exists {
            state.keyspace.split += sizes;
            drop(state);
            self.engine.write(batch);
        }
    }
}
