//! [`ApplyProgress`]: the applied index of this member, and the calls that wait for
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::failure::Unavailable;
use super::flush_lag::FlushLag;
use super::stall::StallSignals;
use kat_proto::ids::{LogIndex, Term};

/// The applied index, the backlog of committed entries, and the tasks that wait for an index to be
/// applied. The applier advances the index; all other threads read it.
#[derive(Default)]
pub(super) struct ApplyProgress {
    applied: AtomicU64,
    /// The term of the last entry applied.
    term: AtomicU64,
    /// Bytes of committed entries that are not applied yet.
    backlog: AtomicUsize,
    /// The number of tasks that wait for an index, so that the applier locks only if there are any.
    waiting: AtomicUsize,
    waiters: Mutex<AppliedIndexWaiters>,
    /// Notified when the term or the raft status changes, or a compaction or a store flush ends.
    changed: Notify,
    /// The liveness reports of the member's other threads, for the watchdog.
    pub(super) vitals: StallSignals,
    /// A reference count with one more owner for each `LogHold`, which blocks log truncation.
    pub(super) log_holds: Arc<()>,
    /// Whether the log's disk had space to spare at the last flush.
    pub(super) has_spare_disk: AtomicBool,
    pub(super) flush_lag: FlushLag,
}

/// The tasks that wait for the applied index, keyed by the awaited index and a unique number.
#[derive(Default)]
struct AppliedIndexWaiters {
    waiting: BTreeMap<(LogIndex, u64), oneshot::Sender<()>>,
    last_number: u64,
    /// Set when the member has stopped: no more entries are applied.
    is_abandoned: bool,
}

/// The registration of a task that waits until a log entry is applied.
struct AppliedIndexWaiter<'a> {
    progress: &'a ApplyProgress,
    key: (LogIndex, u64),
    reached: oneshot::Receiver<()>,
}

impl Drop for AppliedIndexWaiter<'_> {
    /// Unregisters a task that is cancelled before its entry is applied, which may never happen.
    fn drop(&mut self) {
        let ApplyProgress { waiters, waiting, .. } = self.progress;
        if !self.reached.is_terminated() && waiters.lock().waiting.remove(&self.key).is_some() {
            waiting.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl ApplyProgress {
    /// Starts at the given applied index and term.
    pub(super) fn new(applied: LogIndex, term: Term) -> ApplyProgress {
        ApplyProgress {
            applied: AtomicU64::new(applied.0),
            term: AtomicU64::new(term.0),
            ..ApplyProgress::default()
        }
    }

    /// Returns the index of the last applied entry.
    pub(super) fn applied_index(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::SeqCst))
    }

    /// Returns the term of the last applied entry.
    pub(super) fn applied_term(&self) -> Term {
        Term(self.term.load(Ordering::SeqCst))
    }

    /// Advances the applied index, and wakes the tasks that wait for it. Returns true if the
    /// applied entry is the first of its term.
    pub(super) fn on_applied(&self, index: LogIndex, term: Term) -> bool {
        self.applied.store(index.0, Ordering::SeqCst);
        let is_first = self.term.swap(term.0, Ordering::SeqCst) != term.0;
        if is_first {
            self.notify_all();
        }

        // The count is read after the index is stored. A task that registers later sees the new
        // index itself (`await_applied`).
        if self.waiting.load(Ordering::SeqCst) > 0 {
            let reached = {
                let AppliedIndexWaiters { waiting, .. } = &mut *self.waiters.lock();
                // The map keeps the waiters for later indexes, and the others are taken out.
                let later = waiting.split_off(&(LogIndex(index.0 + 1), 0));
                std::mem::replace(waiting, later)
            };
            for waiter in reached.into_values() {
                self.waiting.fetch_sub(1, Ordering::SeqCst);
                // The caller may have gone.
                waiter.send(()).ok();
            }
        }
        is_first
    }

    /// Waits until the applied index reaches `index`. Fails if the member stops first.
    pub(super) async fn await_applied(&self, index: LogIndex) -> Result<(), Unavailable> {
        if self.applied_index() < index
            && let Some(mut waiter) = self.register_waiter(index)
            // The entry may have been applied before the applier could see the waiter.
            && self.applied_index() < index
        {
            (&mut waiter.reached).await.ok();
        }
        if self.applied_index() < index { Err(Unavailable::Stopped) } else { Ok(()) }
    }

    /// Registers a wait until the entry at `index` is applied; `None` if the member has stopped.
    fn register_waiter(&self, index: LogIndex) -> Option<AppliedIndexWaiter<'_>> {
        let (sender, reached) = oneshot::channel();
        let mut waiters = self.waiters.lock();
        if waiters.is_abandoned {
            return None;
        }
        waiters.last_number += 1;
        let key = (index, waiters.last_number);
        waiters.waiting.insert(key, sender);
        self.waiting.fetch_add(1, Ordering::SeqCst);
        Some(AppliedIndexWaiter { progress: self, key, reached })
    }

    /// Fails all current and future waits for the applied index, because the member has stopped.
    pub(super) fn fail_all_waiters(&self) {
        *self.waiters.lock() =
            AppliedIndexWaiters { is_abandoned: true, ..AppliedIndexWaiters::default() };
        self.notify_all();
    }

    /// Adds `bytes` of newly committed entries to the applier's backlog.
    pub(super) fn add_backlog(&self, bytes: usize) {
        self.backlog.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts `bytes` of applied entries from the applier's backlog.
    pub(super) fn subtract_backlog(&self, bytes: usize) {
        self.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Bytes of committed entries that are not applied yet.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    /// Wakes the tasks that wait in [`ApplyProgress::wait_until`], so that they check their
    /// conditions again.
    pub(super) fn notify_all(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until the condition `is_so` returns true. It is checked again after each `notify_all`.
    pub(super) async fn wait_until(&self, mut is_so: impl FnMut() -> bool) {
        loop {
            // Created before the check, so that no notification in between is missed.
            let notified = self.changed.notified();
            if is_so() {
                return;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_wait_ends_when_its_entry_is_applied() {
        let progress = Arc::new(ApplyProgress::new(LogIndex(1), Term(1)));
        progress.await_applied(LogIndex(1)).await.unwrap();
        let waits = |index| {
            let progress = progress.clone();
            tokio::spawn(async move { progress.await_applied(LogIndex(index)).await })
        };
        let near = waits(3);
        let far = waits(5);
        while progress.waiting.load(Ordering::SeqCst) < 2 {
            tokio::task::yield_now().await;
        }
        progress.on_applied(LogIndex(4), Term(1));
        near.await.unwrap().unwrap();
        assert!(!far.is_finished());
        progress.on_applied(LogIndex(5), Term(1));
        far.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_wait_fails_if_the_member_stops_before_its_entry_is_applied() {
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let mut waits = Box::pin(progress.await_applied(LogIndex(2)));
        assert!((&mut waits).now_or_never().is_none());
        progress.fail_all_waiters();
        assert_eq!(waits.await, Err(Unavailable::Stopped));
        assert_eq!(progress.await_applied(LogIndex(2)).await, Err(Unavailable::Stopped));
        assert_eq!(progress.await_applied(LogIndex(1)).await, Ok(()));
    }

    #[tokio::test]
    async fn a_call_that_ends_early_leaves_nothing() {
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let mut waits = Box::pin(progress.await_applied(LogIndex(u64::MAX)));
        assert!((&mut waits).now_or_never().is_none());
        assert_eq!(progress.waiting.load(Ordering::SeqCst), 1);
        drop(waits);
        assert!(progress.waiters.lock().waiting.is_empty());
        assert_eq!(progress.waiting.load(Ordering::SeqCst), 0);
    }
}
