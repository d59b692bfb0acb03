//! Reserves the memory of a long line of the JSON gateway, under a memory limit.
//!
//! Some clients decode each HTTP chunk by itself, so a line is built whole, and waits until the
//! lines of other clients are sent. If those clients do not read, the first waiting line times out.
//! Later lines that do not fit beside the stuck memory are then sent in parts, without a wait.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::pool::{MemoryCategory, MemoryPool, PoolReservation};

const LINE_RESERVATION_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Reserves `bytes` bytes for a whole JSON line. Returns `None` if the line must be sent in parts.
pub(crate) async fn reserve_json_line(
    pool: Arc<MemoryPool>,
    bytes: usize,
) -> Option<PoolReservation> {
    // Wait in a separate task: a response is not polled while its client does not read, and would
    // keep the lock.
    let waiting = tokio::spawn(await_line_memory(pool, bytes, LINE_RESERVATION_TIMEOUT));
    AbortOnDropHandle::new(waiting).await.ok()?
}

/// Waits until `bytes` bytes fit into the pool, and reserves them. Returns `None` if they do not
/// fit beside the memory that was still held after a timeout.
async fn await_line_memory(
    pool: Arc<MemoryPool>,
    bytes: usize,
    timeout: Duration,
) -> Option<PoolReservation> {
    // The lock is held during the wait, so that lines get their memory in order.
    let mut stuck = pool.stuck_bytes.lock().await;
    let deadline = Instant::now() + timeout;
    loop {
        let used = pool.used_bytes(MemoryCategory::Large);
        // The argument is the size of the key index, which this limit ignores.
        let max = pool.large_request_bytes_max(0);
        // Half of the limit stays free for a large response.
        let fits_beside = |used| bytes <= max && (used == 0 || used + bytes <= max / 2);

        // Memory that is still held at the deadline counts as stuck, until it is freed.
        *stuck = if deadline <= Instant::now() { used } else { used.min(*stuck) };
        if fits_beside(used) {
            return Some(pool.reserve_unchecked(MemoryCategory::Large, bytes));
        }
        if !fits_beside(*stuck) {
            return None;
        }
        sleep(MEMORY_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn a_line_waits_for_others_but_only_once_for_clients_that_do_not_read() {
        let pool = MemoryPool::new(128 << 20);
        let line = |mib: usize| {
            Box::pin(await_line_memory(
                Arc::clone(&pool),
                mib * MIB,
                1000 * LINE_RESERVATION_TIMEOUT,
            ))
        };
        let at_once = |mib| line(mib).now_or_never().unwrap();
        let unread = at_once(15).unwrap();
        assert!(at_once(100).is_none() && line(10).now_or_never().is_none());
        assert!(await_line_memory(Arc::clone(&pool), 10 * MIB, Duration::ZERO).await.is_none());
        assert!(at_once(10).is_none() && at_once(1).is_some());
        let sent = at_once(4).unwrap();
        assert!(line(4).now_or_never().is_none());
        drop((unread, sent));
        let sent = at_once(30).unwrap();
        let mut next = line(10);
        assert!((&mut next).now_or_never().is_none());
        drop(sent);
        assert!(next.await.is_some());
    }
}
