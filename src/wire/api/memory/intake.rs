//! [`RequestLimiter`]: limits the memory of one connection's requests, under a memory limit.
//!
//! A large message is read only once its memory is reserved (a share). Until then its stream is
//! paused, and holds at most its HTTP/2 flow-control window. Paused streams also use up their
//! connection's window, which other streams need to finish, so only some streams may pause. All
//! other messages, streams and watchers use the pool's spare memory without waiting, and are
//! refused if there is none.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use futures::future::poll_immediate;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::pool::{BYTES_PER_PERMIT, MemoryCategory, MemoryPool, PoolReservation};
use crate::api::status;
use kat_core::budget;

/// The bytes of a connection's 4 MiB flow-control window (`net/http2.rs`) that paused streams may
/// hold.
const PAUSED_STREAMS_BYTES_MAX: usize = 3 << 20;
/// The HTTP/2 flow-control window of one stream, in bytes, before scaling to the memory limit.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
const STREAM_WINDOW_BYTES_MIN: usize = 64 << 10;

/// The size of one HTTP/2 frame, in bytes. A frame is read to learn a message's length, so a
/// shorter message cannot pause.
const HTTP2_FRAME_BYTES: usize = 16 << 10;
/// The memory of a call besides its message, in bytes.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// A connection whose requests hold at most this many bytes still gets memory when busier
/// connections are refused.
const CONNECTION_ALLOWANCE_BYTES: usize = 128 << 10;
/// The maximum number of streamed range responses (lists) that a connection sends concurrently.
const STREAMED_RANGES_MAX: usize = 64;
/// The memory of a connection's buffers, in bytes.
pub(crate) const CONNECTION_BUFFER_BYTES: usize = 32 << 10;

/// How long a request stream may be paused to wait for memory, and how long a message may take to
/// arrive while memory is short.
const REQUEST_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the flow-control window of a stream, in bytes. Under a memory limit it shrinks faster
/// than other sizes, so that more streams can pause.
pub(crate) fn stream_window_bytes() -> u32 {
    let bytes = budget::scaled(budget::scaled(STREAM_WINDOW_BYTES)).max(STREAM_WINDOW_BYTES_MIN);
    u32::try_from(bytes).expect("it is at most 1 MiB")
}

/// Accounts for and limits the memory of one connection's requests.
pub(crate) struct RequestLimiter {
    pool: Arc<MemoryPool>,
    bytes: AtomicUsize,
    paused_bytes: AtomicUsize,
    kept_bytes: AtomicUsize,
    /// Limits the streamed range responses that the connection sends concurrently; further ones
    /// wait.
    pub(crate) lists: Arc<Semaphore>,
    _buffers: PoolReservation,
}

/// A guard that counts the memory of one request until it is dropped.
pub(crate) struct RequestMemory {
    intake: Arc<RequestLimiter>,
    bytes: usize,
    /// `Ok` is a reservation from the budget for large requests; `Err` is spare memory of the pool.
    _memory: Result<OwnedSemaphorePermit, PoolReservation>,
}

/// A guard that counts the memory of an open stream or of its watchers until it is dropped. Without
/// a memory limit it counts nothing.
#[derive(Default)]
pub(crate) struct StreamMemory(Option<(Arc<RequestLimiter>, PoolReservation)>);

/// A guard that counts a paused stream's bytes against the connection's flow-control window.
struct PausedWindow<'a>(&'a AtomicUsize, usize);

impl RequestLimiter {
    /// Creates the limiter of a new connection, and counts the connection's buffers in the pool.
    pub(crate) fn new(pool: &Arc<MemoryPool>) -> Arc<RequestLimiter> {
        let lists_max = budget::scaled(STREAMED_RANGES_MAX).max(STREAMED_RANGES_MAX / 8);
        Arc::new(RequestLimiter {
            pool: Arc::clone(pool),
            bytes: AtomicUsize::new(0),
            paused_bytes: AtomicUsize::new(0),
            kept_bytes: AtomicUsize::new(0),
            lists: Arc::new(Semaphore::new(lists_max)),
            _buffers: pool.reserve_unchecked(MemoryCategory::Lasting, CONNECTION_BUFFER_BYTES),
        })
    }

    /// Waits until memory is reserved for reading a message of `bytes` bytes, or refuses the
    /// message.
    pub(crate) async fn reserve_or_wait(
        self: &Arc<RequestLimiter>,
        bytes: usize,
    ) -> Result<RequestMemory, Status> {
        // A message of one frame cannot pause, and the shares are too few for a very large one.
        if bytes <= HTTP2_FRAME_BYTES || bytes > self.pool.guaranteed_bytes() {
            return self.reserve_or_refuse(bytes);
        }

        let mut share = std::pin::pin!(self.pool.shares.acquire(bytes / BYTES_PER_PERMIT));
        if let Some(share) = poll_immediate(&mut share).await {
            return Ok(self.account_request_memory(bytes, Some(share)));
        }

        // A connection without other requests does not wait behind those with many.
        if self.bytes.load(Relaxed) <= CONNECTION_ALLOWANCE_BYTES
            && (bytes < CONNECTION_ALLOWANCE_BYTES
                || self.pool.used_bytes(MemoryCategory::Calls) < self.pool.guaranteed_bytes())
            && let Some(held) = self.try_reserve(bytes)
        {
            return Ok(held);
        }

        // Only some streams may pause, because they use up the connection's window. The others need
        // spare memory.
        let unread = bytes.min(stream_window_bytes() as usize);
        if let Some(_paused) = self.try_pause_stream(unread) {
            // While the stream waits, its window and the frame that was read use memory.
            let _buffered = self.reserve_or_refuse(unread + HTTP2_FRAME_BYTES)?;
            if let Ok(share) = timeout(REQUEST_STALL_TIMEOUT, share).await {
                return Ok(self.account_request_memory(bytes, Some(share)));
            }
        }
        self.reserve_or_refuse(bytes)
    }

    /// Whether this connection holds much memory while the pool is under pressure. Calls that can
    /// wait for their memory should then wait.
    pub(crate) fn is_under_memory_pressure(&self) -> bool {
        self.bytes.load(Relaxed) > CONNECTION_ALLOWANCE_BYTES
            && self.pool.used_bytes(MemoryCategory::Calls) > self.pool.guaranteed_bytes() / 2
    }

    /// Reserves spare memory for a message without waiting, or refuses the message.
    pub(crate) fn reserve_or_refuse(
        self: &Arc<RequestLimiter>,
        bytes: usize,
    ) -> Result<RequestMemory, Status> {
        self.try_reserve(bytes).ok_or_else(refuse_for_memory)
    }

    /// Awaits `reading`, but fails if the client stalls while other calls need the memory.
    pub(crate) async fn read_with_stall_timeout<T>(
        self: &Arc<RequestLimiter>,
        reading: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            read = reading => read,
            refusal = Arc::clone(self).await_stall_error() => Err(refusal),
        }
    }

    /// Waits until memory is short, checking every `REQUEST_STALL_TIMEOUT`, and then returns the
    /// error for a request message that is still arriving.
    pub(crate) async fn await_stall_error(self: Arc<RequestLimiter>) -> Status {
        let pool = &self.pool;
        loop {
            sleep(REQUEST_STALL_TIMEOUT).await;
            let is_short = pool.used_bytes(MemoryCategory::Calls) > pool.call_bytes_max() / 2;
            if is_short || pool.shares.permits.available_permits() == 0 {
                return refuse_for_memory();
            }
        }
    }

    fn try_reserve(self: &Arc<RequestLimiter>, bytes: usize) -> Option<RequestMemory> {
        let held = self.account_request_memory(bytes, None);
        let pool = &self.pool;
        let own = self.bytes.load(Relaxed);

        // The less a connection holds, the later it is refused.
        let max = if own <= HTTP2_FRAME_BYTES {
            usize::MAX
        } else if own <= CONNECTION_ALLOWANCE_BYTES {
            pool.call_bytes_max() + pool.guaranteed_bytes() / 2
        } else if bytes > HTTP2_FRAME_BYTES {
            // Large messages leave a quarter of the spare memory to small ones.
            pool.call_bytes_max() / 4 * 3
        } else {
            pool.call_bytes_max()
        };
        (pool.used_bytes(MemoryCategory::Calls) <= max).then_some(held)
    }

    fn account_request_memory(
        self: &Arc<RequestLimiter>,
        bytes: usize,
        share: Option<OwnedSemaphorePermit>,
    ) -> RequestMemory {
        let bytes = bytes + CALL_OVERHEAD_BYTES;
        self.bytes.fetch_add(bytes, Relaxed);
        let _memory =
            share.ok_or_else(|| self.pool.reserve_unchecked(MemoryCategory::Calls, bytes));
        RequestMemory { intake: Arc::clone(self), bytes, _memory }
    }

    fn try_pause_stream(&self, bytes: usize) -> Option<PausedWindow<'_>> {
        let before = self.paused_bytes.fetch_add(bytes, Relaxed);
        let paused = PausedWindow(&self.paused_bytes, bytes);
        (before + bytes <= PAUSED_STREAMS_BYTES_MAX).then_some(paused)
    }
}

impl StreamMemory {
    /// Creates a guard that counts zero bytes so far.
    pub(crate) fn new(intake: Option<&Arc<RequestLimiter>>) -> StreamMemory {
        StreamMemory(intake.map(|intake| {
            (Arc::clone(intake), intake.pool.reserve_unchecked(MemoryCategory::Lasting, 0))
        }))
    }

    /// Grows the reservation to `bytes` bytes, or refuses if memory is short. The last eighth of
    /// the limit is kept for connections that hold little.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        let Some((intake, counted)) = &self.0 else { return Ok(()) };
        if bytes <= counted.bytes {
            return Ok(());
        }

        let more = bytes - counted.bytes;
        let max = intake.pool.long_lived_bytes_max();
        let own = intake.kept_bytes.load(Relaxed) + more;
        let max = if own > CONNECTION_ALLOWANCE_BYTES { max - max / 8 } else { max };

        // Every connection may renew its leases and watch a few keys.
        let is_short = own > CONNECTION_BUFFER_BYTES
            && intake.pool.used_bytes(MemoryCategory::Lasting) + more > max;
        // The pool overestimates idle connections, so the process's real usage decides.
        if is_short && !intake.pool.fits_in_half_limit(more) {
            return Err(refuse_for_memory());
        }

        self.resize(bytes);
        Ok(())
    }

    /// Sets the reservation to `bytes` bytes without a check, for memory that is already in use.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if let Some((intake, counted)) = &mut self.0 {
            intake.kept_bytes.fetch_add(bytes.wrapping_sub(counted.bytes), Relaxed);
            counted.resize(bytes);
        }
    }
}

impl Drop for StreamMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

static MEMORY_REFUSAL_COUNT: AtomicU64 = AtomicU64::new(0);

/// Counts a request that is refused for lack of memory.
pub(crate) fn count_memory_refusal() {
    MEMORY_REFUSAL_COUNT.fetch_add(1, Relaxed);
}

/// How many requests this process has refused for lack of memory.
pub(crate) fn memory_refusal_count() -> u64 {
    MEMORY_REFUSAL_COUNT.load(Relaxed)
}

/// Counts a refusal for lack of memory, and returns its error, `too many requests`.
pub(crate) fn refuse_for_memory() -> Status {
    count_memory_refusal();
    status::TOO_MANY_REQUESTS.into()
}

impl Drop for RequestMemory {
    fn drop(&mut self) {
        self.intake.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl Drop for PausedWindow<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn a_flood_pauses_then_takes_spare_memory_and_is_then_refused() {
        let pool = MemoryPool::new(64 << 20);
        let greedy = RequestLimiter::new(&pool);
        let polite = RequestLimiter::new(&pool);
        let mut held = Vec::new();
        let mut paused = Vec::new();
        loop {
            let mut next = Box::pin(greedy.reserve_or_wait(MIB));
            match (&mut next).now_or_never() {
                Some(Ok(memory)) => held.push(memory),
                Some(Err(_)) => break,
                None => paused.push(next),
            }
        }
        let shares = held.iter().filter(|it| it._memory.is_ok()).count();
        assert_eq!((shares, paused.len(), held.len() - shares), (4, 3, 8));
        assert!(polite.reserve_or_wait(100 << 10).now_or_never().unwrap().is_ok());
        let small: Vec<_> = std::iter::from_fn(|| greedy.reserve_or_refuse(256).ok()).collect();
        assert!(small.len() > 1000 && polite.reserve_or_refuse(256).is_ok(), "{}", small.len());
        drop((held, small));
        for next in paused {
            assert!(next.await.unwrap()._memory.is_ok());
        }
        let counts = [&greedy.bytes, &greedy.paused_bytes];
        assert_eq!(counts.map(|count| count.load(Relaxed)), [0; 2]);
        assert_eq!(pool.used_bytes(MemoryCategory::Calls), 0);
    }
}
