//! [`IncomingSnapshots`]: admits one incoming snapshot at a time, and tracks its progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::failures::SnapshotFailures;
use super::room::SnapshotDiskSpace;

/// The state of incoming snapshots, of which one is received at a time.
pub(crate) struct IncomingSnapshots {
    turn: Arc<Semaphore>,
    /// The raft term of the latest snapshot, and the token that cancels its transfer.
    last: Mutex<(u64, CancellationToken)>,
    /// The bytes of the latest snapshot that were received so far; `size` is its estimated total.
    /// Both are 0 before the first snapshot.
    arrived: AtomicU64,
    size: AtomicU64,
    pub(crate) room: SnapshotDiskSpace,
    pub(super) failures: Arc<SnapshotFailures>,
}

impl IncomingSnapshots {
    pub(crate) fn new() -> IncomingSnapshots {
        IncomingSnapshots {
            turn: Arc::new(Semaphore::new(1)),
            last: Mutex::default(),
            arrived: AtomicU64::new(0),
            size: AtomicU64::new(0),
            room: SnapshotDiskSpace::default(),
            failures: Arc::default(),
        }
    }

    /// Records that `arrived` bytes of a snapshot with the estimated `size` have been received.
    pub(crate) fn set_progress(&self, arrived: u64, size: u64) {
        self.arrived.store(arrived, Ordering::Relaxed);
        self.size.store(size.max(arrived), Ordering::Relaxed);
    }

    /// Returns the latest snapshot's received and total bytes; 0 before the first snapshot.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.arrived.load(Ordering::Relaxed), self.size.load(Ordering::Relaxed))
    }

    /// Admits a new snapshot from the leader of `term`: cancels the running transfer, and waits
    /// until it has ended. Returns the exclusive permit and the cancellation token for the new
    /// transfer; `None` if the running transfer has a newer term.
    pub(crate) async fn begin_transfer(
        &self,
        term: u64,
    ) -> Option<(OwnedSemaphorePermit, CancellationToken)> {
        let end = CancellationToken::new();

        {
            let mut last = self.last.lock();
            let (last_term, last_end) = &*last;
            // A running transfer holds the only permit.
            let is_running = self.turn.available_permits() == 0;
            if is_running && *last_term > term {
                return None;
            }
            last_end.cancel();
            *last = (term, end.clone());
        }

        // The cancelled transfer keeps its permit until its import has ended, so two imports
        // never run at once.
        let turn = Arc::clone(&self.turn).acquire_owned().await.ok()?;
        Some((turn, end))
    }

    /// Cancels the running transfer, waits until a fully received snapshot is installed, and
    /// rejects all later snapshots.
    pub(crate) async fn stop_accepting(&self) {
        if let Some((turn, _)) = self.begin_transfer(u64::MAX).await {
            turn.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_newer_leader_does_not_wait_for_an_older_one() {
        let arrivals = IncomingSnapshots::new();
        let (turn, end) = arrivals.begin_transfer(3).await.unwrap();
        assert!(arrivals.begin_transfer(2).await.is_none());
        assert!(!end.is_cancelled());
        let mut next = std::pin::pin!(arrivals.begin_transfer(3));
        assert!((&mut next).now_or_never().is_none());
        assert!(end.is_cancelled());
        drop(turn);
        let (turn, end) = next.await.unwrap();
        assert!(!end.is_cancelled());
        drop(turn);
        assert!(arrivals.begin_transfer(1).await.is_some(), "nothing is arriving");
        arrivals.stop_accepting().await;
        assert!(arrivals.begin_transfer(9).await.is_none(), "none is taken any more");
    }
}
