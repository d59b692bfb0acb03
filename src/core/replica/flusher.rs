//! [`Flusher`]: flushes the store from time to time, on its own thread, and notifies the driver,
//! which may then truncate the log.
//!
//! A flush is due when the applier has counted enough bytes of applied entries, or after
//! `FLUSH_INTERVAL_MAX` if any entry was applied.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::inbox::Input;
use super::queue::Queue;
use super::shared::ReplicaState;
use super::stall::WatchedPart;
use crate::consensus::CATCH_UP_LOG_BYTES_MAX;
use crate::engine::Engine;
use kat_proto::ids::LogIndex;

/// The longest time for which an applied entry stays unflushed. It bounds the replay after a
/// restart when writes are rare, at a negligible cost.
const FLUSH_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The free disk space, in bytes, below which the store is flushed as early as possible, and after
/// each deletion of compacted rows.
pub(super) const AMPLE_FREE_DISK_BYTES: u64 = 256 << 20;

/// The free disk space, in bytes, below which the raft log may be truncated up to the last store
/// flush, instead of the flush before it.
const LOW_FREE_DISK_BYTES: u64 = 16 << 20;
/// The initial interval between flushes after compacted rows were deleted on a nearly full disk:
/// RocksDB table rewrites may need the space that the log frees. Also the polling interval while
/// urgent rewrites are blocked.
const LOW_DISK_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Flushes the store, and reports the flushed index to the driver.
pub(super) struct Flusher {
    shared: Arc<ReplicaState>,
    log: Arc<dyn Engine>,
    durable: LogIndex,
    /// The store's size in use, in bytes, at the last report to the driver.
    in_use: i64,
    /// The longest wait before the next flush.
    pub(super) pause: Duration,
}

impl Flusher {
    /// Creates a flusher. `durable` is the last index that the store had on disk at startup.
    pub(super) fn new(
        shared: Arc<ReplicaState>,
        log: Arc<dyn Engine>,
        durable: LogIndex,
    ) -> Flusher {
        Flusher { shared, log, durable, in_use: i64::MAX, pause: FLUSH_INTERVAL_MAX }
    }

    /// Reports to the driver the index that was durable at startup, so that the log is truncated
    /// even if the member always stops before its first flush.
    pub(super) fn report_initial_durable_index(&mut self) {
        self.report_durable_index(self.measure_free_disk_bytes());
    }

    fn report_durable_index(&mut self, free: u64) {
        self.shared.inbox.push_input(Input::Durable(self.durable, free));
        if free < LOW_FREE_DISK_BYTES {
            // Report twice, because the log is truncated only at the second-newest report.
            self.shared.inbox.push_input(Input::Durable(self.durable, free));
        }
        let in_use = self.shared.reader.sizes().in_use;
        let in_use_before = std::mem::replace(&mut self.in_use, in_use);
        if in_use < in_use_before && free < LOW_FREE_DISK_BYTES {
            self.pause = LOW_DISK_FLUSH_INTERVAL;
        }
    }

    fn measure_free_disk_bytes(&self) -> u64 {
        let free = self.log.free_bytes();
        self.shared.progress.has_spare_disk.store(free >= AMPLE_FREE_DISK_BYTES, Ordering::Relaxed);
        free
    }

    /// Waits until the next flush is due. Returns false when the member stops. If urgent RocksDB
    /// table rewrites are blocked by a long read of a frozen engine view, the wait ends with that
    /// read.
    pub(super) fn await_next_flush(&self, flushes: &Queue<()>) -> bool {
        let reader = &self.shared.reader;
        let mut left = self.pause;
        while !left.is_zero() && reader.needs_space_reclaim() {
            let is_due = flushes.is_ready_within(LOW_DISK_FLUSH_INTERVAL) || !reader.is_frozen();
            left =
                if is_due { Duration::ZERO } else { left.saturating_sub(LOW_DISK_FLUSH_INTERVAL) };
        }
        flushes.await_items(Some(left))
    }

    /// Flushes the store if entries were applied since the last flush, and deletes old stores that
    /// snapshots have replaced.
    pub(super) fn flush_and_clean_up(&mut self) {
        let shared = Arc::clone(&self.shared);
        // A nearly full disk shortens the pause, which then doubles back to its maximum.
        self.pause = FLUSH_INTERVAL_MAX.min(2 * self.pause);

        // The index is read before the flush. Entries that are applied during the flush may not be
        // on disk, and the log must keep them.
        let applied = shared.progress.applied_index();
        if applied > self.durable {
            let flushing = shared.progress.vitals.watch_for_stall(WatchedPart::Flush);
            if shared.may_skip_syncs.load(Ordering::Relaxed) {
                // A power cut after a stop must not leave the store ahead of its log.
                self.log.flush();
            }
            shared.reader.flush();
            drop(flushing);

            self.durable = applied;
            let free = self.measure_free_disk_bytes();
            // The log is not truncated while another member fetches the store for a repair.
            let is_held = Arc::strong_count(&shared.progress.log_holds) > 1
                && self.log.disk_bytes() < CATCH_UP_LOG_BYTES_MAX.min(free / 4);
            if !is_held {
                self.report_durable_index(free);
            }
        }

        // Readers of a store that was replaced may have ended since.
        shared.generations.retain(shared.generation.load(Ordering::SeqCst));
    }
}
