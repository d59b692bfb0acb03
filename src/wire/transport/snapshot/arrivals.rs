//! [`Arrivals`]: which snapshot may arrive, and how much of it has.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::failures::Failures;
use super::room::Room;

/// The snapshots of raft leaders, of which one arrives at a time.
pub(crate) struct Arrivals {
    turn: Arc<Semaphore>,
    /// The term of the last one, and how it ends.
    last: Mutex<(u64, CancellationToken)>,
    /// Bytes of the last one that have arrived, and its size; 0 before the first.
    arrived: AtomicU64,
    size: AtomicU64,
    pub(crate) room: Room,
    pub(super) failures: Arc<Failures>,
}

impl Arrivals {
    pub(crate) fn new() -> Arrivals {
        let turn = Arc::new(Semaphore::new(1));
        let (arrived, size) = Default::default();
        Arrivals {
            turn,
            last: Mutex::default(),
            arrived,
            size,
            room: Room::default(),
            failures: Arc::default(),
        }
    }

    /// So many bytes of a snapshot have arrived, of about `size`.
    pub(crate) fn set_progress(&self, arrived: u64, size: u64) {
        self.arrived.store(arrived, Ordering::Relaxed);
        self.size.store(size.max(arrived), Ordering::Relaxed);
    }

    /// Bytes of the last snapshot that have arrived, and its size; 0 before the first.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.arrived.load(Ordering::Relaxed), self.size.load(Ordering::Relaxed))
    }

    /// Waits for its turn, and ends the snapshot that is arriving; refuses one of an older
    /// term than that.
    pub(crate) async fn begin(
        &self,
        term: u64,
    ) -> Option<(OwnedSemaphorePermit, CancellationToken)> {
        let end = CancellationToken::new();
        {
            let mut last = self.last.lock();
            if self.turn.available_permits() == 0 && last.0 > term {
                return None;
            }
            last.1.cancel();
            *last = (term, end.clone());
        }
        let turn = Arc::clone(&self.turn).acquire_owned().await.ok()?;
        Some((turn, end))
    }

    /// Ends the snapshot that is arriving, waits until a complete one is in use, and refuses
    /// all others.
    pub(crate) async fn close(&self) {
        if let Some((turn, _)) = self.begin(u64::MAX).await {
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
        let arrivals = Arrivals::new();
        let (turn, end) = arrivals.begin(3).await.unwrap();
        assert!(arrivals.begin(2).await.is_none());
        assert!(!end.is_cancelled());
        let mut next = std::pin::pin!(arrivals.begin(3));
        assert!((&mut next).now_or_never().is_none());
        assert!(end.is_cancelled());
        drop(turn);
        let (turn, end) = next.await.unwrap();
        assert!(!end.is_cancelled());
        drop(turn);
        assert!(arrivals.begin(1).await.is_some(), "nothing is arriving");
        arrivals.close().await;
        assert!(arrivals.begin(9).await.is_none(), "none is taken any more");
    }
}
