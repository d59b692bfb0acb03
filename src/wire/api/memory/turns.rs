//! [`FairSemaphore`]: a semaphore that is fair between connections.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use kat_core::replica::{Flow, Lane};

/// A semaphore that gives all waiting connections an equal number of permits.
pub(crate) struct FairSemaphore {
    /// Lets one caller at a time wait for the permits.
    order: Lane,
    pub(super) permits: Arc<Semaphore>,
    total: u32,
}

impl FairSemaphore {
    /// Creates a semaphore with `total` permits, and at least one.
    pub(crate) fn new(total: usize) -> FairSemaphore {
        let total = u32::try_from(total).unwrap_or(u32::MAX).max(1);
        FairSemaphore {
            order: Lane::new(1, 0),
            permits: Arc::new(Semaphore::new(total as usize)),
            total,
        }
    }

    /// Waits for `count` permits, or for all permits if the semaphore has fewer.
    pub(crate) async fn acquire(&self, count: usize) -> OwnedSemaphorePermit {
        let count = u32::try_from(count).unwrap_or(u32::MAX).min(self.total);
        let _first = self.order.enter(Flow::current(), count).await;
        let permits = Arc::clone(&self.permits).acquire_many_owned(count).await;
        permits.expect("the semaphore is never closed")
    }

    /// Like `acquire`, but calls `reclaim` at the interval `every` while it waits.
    pub(crate) async fn acquire_or_reclaim(
        &self,
        count: usize,
        every: Duration,
        reclaim: impl Fn(),
    ) -> OwnedSemaphorePermit {
        let mut waiting = pin!(self.acquire(count));
        loop {
            match timeout(every, &mut waiting).await {
                Ok(permits) => return permits,
                Err(_elapsed) => reclaim(),
            }
        }
    }
}
