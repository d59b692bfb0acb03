//! [`Flusher`]: makes the state durable from time to time, on a thread of its
//! own, and notifies the driver, which may then truncate the log.
//!
//! A flush is due behind so many bytes of applied entries (the applier counts
//! them), or after a while with anything applied at all.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::inbox::Input;
use super::queue::Queue;
use super::shared::Shared;
use super::stall::Part;
use crate::consensus::BYTES_MAX_FOR_STORE;
use crate::engine::Engine;
use crate::store::SEGMENTS_FORMAT;
use kat_proto::ids::LogIndex;

/// The longest that something applied stays undurable: bounds what a restart
/// replays where writes are rare, at a negligible cost.
const FLUSH_EVERY: Duration = Duration::from_secs(30);

/// With less free space, flushes are as small as they can be, and one follows each purge.
pub(super) const SPARE_BYTES: u64 = 256 << 20;

/// With less free space, the log need not keep the entries of the last flush.
const SHORT_BYTES: u64 = 16 << 20;
/// The first pause after a purge on such a disk: rewrites may need the space that the log frees. It
/// is also the pause while urgent rewrites are held up.
const CUT_PAUSE: Duration = Duration::from_secs(1);

/// Knows how far the state is durable.
pub(super) struct Flusher {
    shared: Arc<Shared>,
    log: Arc<dyn Engine>,
    durable: LogIndex,
    /// The bytes in use at the last report.
    in_use: i64,
    /// The longest wait before the next turn.
    pub(super) pause: Duration,
}

impl Flusher {
    /// What the store held when it was opened came from its disk, up to `durable`.
    pub(super) fn new(shared: Arc<Shared>, log: Arc<dyn Engine>, durable: LogIndex) -> Flusher {
        Flusher { shared, log, durable, in_use: i64::MAX, pause: FLUSH_EVERY }
    }

    /// Tells whether all members know the newest format of the log, and this one does not have it.
    /// The store must be durable first: its format makes an earlier release refuse to start.
    pub(super) fn is_upgrade_due(&self) -> bool {
        self.log.can_upgrade() && self.shared.reader.written_format() >= Some(SEGMENTS_FORMAT)
    }

    /// Notifies the driver of what was durable at the start. The member may stop before its first
    /// flush, at every run.
    pub(super) fn report_start(&mut self) {
        self.report(self.free_bytes());
    }

    fn report(&mut self, free: u64) {
        self.shared.inbox.push(Input::Durable(self.durable, free));
        if free < SHORT_BYTES {
            // The log is cut at the report before the newest one.
            self.shared.inbox.push(Input::Durable(self.durable, free));
        }
        let in_use = self.shared.reader.sizes().in_use;
        if in_use < std::mem::replace(&mut self.in_use, in_use) && free < SHORT_BYTES {
            self.pause = CUT_PAUSE;
        }
    }

    fn free_bytes(&self) -> u64 {
        let free = self.log.free_bytes();
        self.shared.progress.has_spare_disk.store(free >= SPARE_BYTES, Ordering::Relaxed);
        free
    }

    /// Waits for the next turn; false when the member stops. If a frozen engine holds up urgent
    /// rewrites, that turn follows its end.
    pub(super) fn await_turn(&self, flushes: &Queue<()>) -> bool {
        let (reader, mut left) = (&self.shared.reader, self.pause);
        while !left.is_zero() && reader.awaits_space() {
            let is_due = flushes.is_ready_within(CUT_PAUSE) || !reader.is_frozen();
            left = if is_due { Duration::ZERO } else { left.saturating_sub(CUT_PAUSE) };
        }
        flushes.wait(Some(left))
    }

    /// Makes everything durable that is applied, if it is not.
    pub(super) fn turn(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.pause = FLUSH_EVERY.min(2 * self.pause);
        // Read first: the flush then covers the entry that has set the format.
        let upgrades = self.is_upgrade_due();
        let applied = shared.progress.applied();
        if applied > self.durable || upgrades {
            let flushing = shared.progress.vitals.watch(Part::Flush);
            shared.reader.flush();
            drop(flushing);
            self.durable = applied;
            let free = self.free_bytes();
            // While another member fetches the store for a repair.
            let is_held = Arc::strong_count(&shared.progress.log_holds) > 1
                && self.log.disk_bytes() < BYTES_MAX_FOR_STORE.min(free / 4);
            if !is_held {
                self.report(free);
            }
        }
        if upgrades {
            self.log.upgrade();
        }
        // Readers of a store that was replaced may have ended since.
        shared.generations.retain(shared.generation.load(Ordering::SeqCst));
    }
}
