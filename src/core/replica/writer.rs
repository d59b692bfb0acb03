//! [`RaftLogWriter`]: appends the driver's batches to the raft log and waits for their fsync.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::clock::Clock;
use super::counters::Counters;
use super::replica::Replica;
use crate::consensus::{LogWrite, PersistedWrites, persist};
use crate::engine::Engine;

/// The maximum bytes of raft log entries in one fsync; the rest goes into the next. The number of
/// entries has no limit, so the slower the disk, the more entries share an fsync. A single
/// `LogWrite` is never split; raft bounds its size.
const SYNC_BATCH_BYTES_MAX: usize = 8 << 20;

/// The duration of a log sync above which a warning is logged, as in etcd.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(1);

/// Combines the waiting log writes into one batch with one sync.
pub(super) struct RaftLogWriter {
    engine: Arc<dyn Engine>,
    clock: Arc<dyn Clock>,
    counters: Counters,
}

impl RaftLogWriter {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        counters: Counters,
    ) -> RaftLogWriter {
        RaftLogWriter { engine, clock, counters }
    }

    /// Takes up to `SYNC_BATCH_BYTES_MAX` from the front of `waiting`, but at least one write, and
    /// blocks until the batch is written and, if necessary, synced.
    pub(super) fn write_next_batch(&self, waiting: &mut VecDeque<LogWrite>) -> PersistedWrites {
        // The first write is taken even if it exceeds the limit. Otherwise it would never be
        // written.
        let mut batch = Vec::with_capacity(waiting.len());
        let mut bytes = 0;
        while let Some(write) = waiting.front() {
            bytes += write.bytes();
            if bytes > SYNC_BATCH_BYTES_MAX && !batch.is_empty() {
                // This write stays queued, so the metric must not count its bytes yet.
                bytes -= write.bytes();
                break;
            }
            batch.extend(waiting.pop_front());
        }

        let began = self.clock.now();
        let persisted = persist(&*self.engine, batch);

        if persisted.synced {
            let took = self.clock.now().saturating_sub(began);
            self.counters.log_syncs.observe(took.as_secs_f64());
            if took > SLOW_SYNC_THRESHOLD {
                let expected = SLOW_SYNC_THRESHOLD;
                tracing::warn!(event = "slow_fsync", ?took, ?expected, "slow fdatasync");
            }
        }
        self.counters.log_bytes.inc_by(bytes as u64);
        persisted
    }
}

impl Replica {
    /// Makes this member acknowledge writes without a sync, whenever it is the only member.
    pub fn allow_unsynced_writes(&self) {
        self.shared_state().may_skip_syncs.store(true, Ordering::Relaxed);
    }
}
