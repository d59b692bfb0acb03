//! [`Intake`]: limits the memory of the requests of a connection, under a memory limit.
//!
//! A large message is read only once it has a share of a budget. Until then its stream is paused,
//! and holds at most its HTTP/2 window. Paused streams also use up the window of their connection,
//! without which no other stream could finish, so only some of them may pause. All other messages
//! take spare memory without waiting, and are refused if there is none. So are streams and
//! watchers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use futures::future::poll_immediate;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::pool::{Counted, Pool, UNIT_BYTES, Use};
use crate::api::status;
use kat_core::budget;

/// The part of a connection's window of 4 MiB (`net/http2.rs`) that paused streams may hold.
const PAUSED_BYTES_MAX: usize = 3 << 20;
/// Unread bytes of one stream; larger messages are read piece by piece.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
const STREAM_WINDOW_BYTES_MIN: usize = 64 << 10;

/// One HTTP/2 frame. It is read to learn the length of a message, so a shorter one cannot pause.
const FRAME_BYTES: usize = 16 << 10;
/// The memory of a call besides its message.
const CALL_BYTES: usize = 4 << 10;
/// A connection that holds no more than this gets memory when busy ones are refused.
const FREE_BYTES: usize = 128 << 10;
/// The lists that a connection sends at a time.
const LISTS_MAX: usize = 64;
/// The buffers of a connection.
pub(crate) const CONNECTION_BYTES: usize = 32 << 10;

/// How long a stream pauses, and how long a message may take to arrive while memory is short.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The window of a stream. It shrinks faster than other sizes, so that more streams can pause.
pub(crate) fn stream_window_bytes() -> u32 {
    let bytes = budget::scaled(budget::scaled(STREAM_WINDOW_BYTES)).max(STREAM_WINDOW_BYTES_MIN);
    u32::try_from(bytes).expect("it is at most 1 MiB")
}

/// The requests of one connection.
pub(crate) struct Intake {
    pool: Arc<Pool>,
    bytes: AtomicUsize,
    paused_bytes: AtomicUsize,
    kept_bytes: AtomicUsize,
    /// The lists that it may send at a time; further ones wait.
    pub(crate) lists: Arc<Semaphore>,
    _buffers: Counted,
}

/// The memory of a request, until this is dropped.
pub(crate) struct Held {
    intake: Arc<Intake>,
    bytes: usize,
    /// A share, or else spare memory.
    _memory: Result<OwnedSemaphorePermit, Counted>,
}

/// The memory of an open stream or of its watchers, until this is dropped. Without a memory limit
/// it counts nothing.
#[derive(Default)]
pub(crate) struct Kept(Option<(Arc<Intake>, Counted)>);

/// A part of the connection's window, until this is dropped.
struct Paused<'a>(&'a AtomicUsize, usize);

impl Intake {
    /// For a new connection.
    pub(crate) fn new(pool: &Arc<Pool>) -> Arc<Intake> {
        let (bytes, paused_bytes, kept_bytes) = Default::default();
        let (pool, _buffers) = (Arc::clone(pool), pool.count(Use::Lasting, CONNECTION_BYTES));
        let lists = Arc::new(Semaphore::new(budget::scaled(LISTS_MAX).max(LISTS_MAX / 8)));
        Arc::new(Intake { lists, pool, bytes, paused_bytes, kept_bytes, _buffers })
    }

    /// Waits until a message of this length may be read.
    pub(crate) async fn admit(self: &Arc<Intake>, bytes: usize) -> Result<Held, Status> {
        if bytes <= FRAME_BYTES || bytes > self.pool.least() {
            return self.hold(bytes);
        }
        let mut share = std::pin::pin!(self.pool.shares.acquire(bytes / UNIT_BYTES));
        if let Some(share) = poll_immediate(&mut share).await {
            return Ok(self.count(bytes, Some(share)));
        }
        // A connection without other requests does not wait behind those with many.
        if self.bytes.load(Relaxed) <= FREE_BYTES
            && (bytes < FREE_BYTES || self.pool.used(Use::Calls) < self.pool.least())
            && let Some(held) = self.try_hold(bytes)
        {
            return Ok(held);
        }
        let unread = bytes.min(stream_window_bytes() as usize);
        if let Some(_paused) = self.pause(unread) {
            let _buffered = self.hold(unread + FRAME_BYTES)?;
            if let Ok(share) = timeout(PAUSE_MAX, share).await {
                return Ok(self.count(bytes, Some(share)));
            }
        }
        self.hold(bytes)
    }

    /// Whether a call that can wait for its memory should: this connection holds much already.
    pub(crate) fn is_busy(&self) -> bool {
        self.bytes.load(Relaxed) > FREE_BYTES && self.pool.used(Use::Calls) > self.pool.least() / 2
    }

    /// Takes spare memory for a message, or refuses it.
    pub(crate) fn hold(self: &Arc<Intake>, bytes: usize) -> Result<Held, Status> {
        self.try_hold(bytes).ok_or_else(refusal)
    }

    /// Reads the rest of a message, unless its client stalls while others need the memory.
    pub(crate) async fn unless_stalled<T>(
        self: &Arc<Intake>,
        reading: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            read = reading => read,
            refusal = Arc::clone(self).stalled() => Err(refusal),
        }
    }

    /// Returns the error for a message that is slow to arrive, once others need its memory.
    pub(crate) async fn stalled(self: Arc<Intake>) -> Status {
        let pool = &self.pool;
        loop {
            sleep(PAUSE_MAX).await;
            let is_short = pool.used(Use::Calls) > pool.calls_max() / 2;
            if is_short || pool.shares.permits.available_permits() == 0 {
                return refusal();
            }
        }
    }

    fn try_hold(self: &Arc<Intake>, bytes: usize) -> Option<Held> {
        let held = self.count(bytes, None);
        let (pool, own) = (&self.pool, self.bytes.load(Relaxed));
        let max = match () {
            () if own <= FRAME_BYTES => usize::MAX,
            () if own <= FREE_BYTES => pool.calls_max() + pool.least() / 2,
            // Large messages leave a quarter of the spare memory to small ones.
            () if bytes > FRAME_BYTES => pool.calls_max() / 4 * 3,
            () => pool.calls_max(),
        };
        (pool.used(Use::Calls) <= max).then_some(held)
    }

    fn count(self: &Arc<Intake>, bytes: usize, share: Option<OwnedSemaphorePermit>) -> Held {
        let bytes = bytes + CALL_BYTES;
        self.bytes.fetch_add(bytes, Relaxed);
        let _memory = share.ok_or_else(|| self.pool.count(Use::Calls, bytes));
        Held { intake: Arc::clone(self), bytes, _memory }
    }

    fn pause(&self, bytes: usize) -> Option<Paused<'_>> {
        let before = self.paused_bytes.fetch_add(bytes, Relaxed);
        let paused = Paused(&self.paused_bytes, bytes);
        (before + bytes <= PAUSED_BYTES_MAX).then_some(paused)
    }
}

impl Kept {
    /// No memory yet.
    pub(crate) fn new(intake: Option<&Arc<Intake>>) -> Kept {
        Kept(intake.map(|intake| (Arc::clone(intake), intake.pool.count(Use::Lasting, 0))))
    }

    /// Grows to so many bytes, or refuses. The last eighth is for connections that hold little.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        let Some((intake, counted)) = self.0.as_ref().filter(|(_, it)| it.bytes < bytes) else {
            return Ok(());
        };
        let (more, max) = (bytes - counted.bytes, intake.pool.lasting_max());
        let own = intake.kept_bytes.load(Relaxed) + more;
        let max = if own > FREE_BYTES { max - max / 8 } else { max };
        // Every connection may renew its leases and watch a few keys.
        let is_short = own > CONNECTION_BYTES && intake.pool.used(Use::Lasting) + more > max;
        if is_short && !intake.pool.is_half_empty(more) {
            return Err(refusal());
        }
        self.resize(bytes);
        Ok(())
    }

    /// Counts memory that is in use already.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if let Some((intake, counted)) = &mut self.0 {
            intake.kept_bytes.fetch_add(bytes.wrapping_sub(counted.bytes), Relaxed);
            counted.resize(bytes);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.resize(0);
    }
}

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// Counts a request that is refused for lack of memory.
pub(crate) fn count_refusal() {
    REFUSALS.fetch_add(1, Relaxed);
}

/// How many requests this process has refused for lack of memory.
pub(crate) fn refusals() -> u64 {
    REFUSALS.load(Relaxed)
}

/// The error for a call for which memory is short now.
pub(crate) fn refusal() -> Status {
    count_refusal();
    status::TOO_MANY_REQUESTS.into()
}

impl Drop for Held {
    fn drop(&mut self) {
        self.intake.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl Drop for Paused<'_> {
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
        let pool = Pool::new(64 << 20);
        let (greedy, polite) = (Intake::new(&pool), Intake::new(&pool));
        let (mut held, mut paused) = (Vec::new(), Vec::new());
        loop {
            let mut next = Box::pin(greedy.admit(MIB));
            match (&mut next).now_or_never() {
                Some(Ok(memory)) => held.push(memory),
                Some(Err(_)) => break,
                None => paused.push(next),
            }
        }
        let shares = held.iter().filter(|it| it._memory.is_ok()).count();
        assert_eq!((shares, paused.len(), held.len() - shares), (4, 3, 8));
        assert!(polite.admit(100 << 10).now_or_never().unwrap().is_ok());
        let small: Vec<_> = std::iter::from_fn(|| greedy.hold(256).ok()).collect();
        assert!(small.len() > 1000 && polite.hold(256).is_ok(), "{}", small.len());
        drop((held, small));
        for next in paused {
            assert!(next.await.unwrap()._memory.is_ok());
        }
        let counts = [&greedy.bytes, &greedy.paused_bytes];
        assert_eq!(counts.map(|count| count.load(Relaxed)), [0; 2]);
        assert_eq!(pool.used(Use::Calls), 0);
    }
}
