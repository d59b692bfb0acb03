//! [`ProposalMemory`]: bounds the memory of large proposals, which wait for it.
//!
//! Two hundred clients with a megabyte each would fill the inbox, which refuses what it
//! cannot hold. So large proposals wait here, in order, and small ones do not wait for
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::replica::failure::Unavailable;

/// The unit in which memory is counted. Smaller proposals reserve none: there are no more
/// of them at a time than the inbox holds.
const UNIT_BYTES: u64 = 1024;
/// From here on a proposal is large. Smaller ones have a share of their own, so that they
/// do not wait behind large ones.
const LARGE_BYTES: u64 = 64 << 10;
/// Proposals under way: most of what the inbox holds, and raft uncommitted.
const LARGE_UNITS: u32 = 48 << 10;
const OTHER_UNITS: u32 = 12 << 10;
/// What may wait for either; one beyond is refused as too many requests.
const WAITING_BYTES_MAX: u64 = 512 << 20;

/// The memory of all proposals that reserve some.
pub(in crate::replica) struct ProposalMemory {
    large: Part,
    other: Part,
}

struct Part {
    units: u32,
    free: Arc<Semaphore>,
    waiting_bytes: AtomicU64,
}

/// Bytes that wait.
struct Waiting<'a>(&'a AtomicU64, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl ProposalMemory {
    /// All of it is free.
    pub(in crate::replica) fn new() -> ProposalMemory {
        let part = |units: u32| {
            let free = Semaphore::new(usize::try_from(units).expect("a number of permits"));
            Part { units, free: Arc::new(free), waiting_bytes: AtomicU64::new(0) }
        };
        ProposalMemory { large: part(LARGE_UNITS), other: part(OTHER_UNITS) }
    }

    /// Waits, at most so long, until a proposal of so many bytes may be made.
    pub(in crate::replica) async fn take(
        &self,
        bytes: u64,
        patience: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, Unavailable> {
        if bytes < UNIT_BYTES {
            return Ok(None);
        }
        let Part { units, free, waiting_bytes } =
            if bytes < LARGE_BYTES { &self.other } else { &self.large };
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(*units).min(*units);
        if let Ok(memory) = Arc::clone(free).try_acquire_many_owned(units) {
            return Ok(Some(memory));
        }
        let before = waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _waiting = Waiting(waiting_bytes, bytes);
        if before.saturating_add(bytes) > WAITING_BYTES_MAX {
            return Err(Unavailable::Overloaded);
        }
        match timeout(patience, Arc::clone(free).acquire_many_owned(units)).await {
            Ok(memory) => Ok(Some(memory.expect("the memory is never closed"))),
            Err(_elapsed) => Err(Unavailable::TimedOut),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: u64 = 1 << 20;
    const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn large_proposals_wait_in_order_and_small_ones_do_not() {
        let memory = &ProposalMemory::new();
        let mut held: Vec<_> = Vec::new();
        while let Some(taken) = memory.take(MIB, PATIENCE).now_or_never() {
            held.push(taken.unwrap());
        }
        assert_eq!(held.len(), 48);
        assert!(memory.take(UNIT_BYTES - 1, PATIENCE).now_or_never().unwrap().unwrap().is_none());
        assert!(memory.take(LARGE_BYTES - 1, PATIENCE).now_or_never().unwrap().unwrap().is_some());
        let waiting = (0..200).map(|_| async { memory.take(MIB, PATIENCE).await.map(drop) });
        let (taken, ()) = tokio::join!(futures::future::join_all(waiting), async { drop(held) });
        assert!(taken.into_iter().all(|taken| taken.is_ok()));
        assert_eq!(memory.large.waiting_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn what_waits_is_bounded_in_bytes_and_time() {
        let memory = &ProposalMemory::new();
        let all = memory.take(u64::MAX, PATIENCE).await.unwrap();
        let too_late = memory.take(MIB, Duration::ZERO).await;
        assert!(matches!(too_late, Err(Unavailable::TimedOut)));
        let mut waiting = Vec::new();
        let refused = loop {
            let mut next = Box::pin(memory.take(MIB, PATIENCE));
            match next.as_mut().now_or_never() {
                None => waiting.push(next),
                Some(refused) => break refused,
            }
        };
        assert!(matches!(refused, Err(Unavailable::Overloaded)));
        assert_eq!(waiting.len(), 512);
        drop(all);
    }
}
