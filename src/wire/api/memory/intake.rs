//! [`Intake`]: limits the memory of the requests of a connection, under a memory limit.
//!
//! A large message is read only once it has a share of a budget. Until then its stream is paused,
//! and holds at most its HTTP/2 window. Paused streams also use up the window of their connection,
//! without which no other stream could finish, so only some of them may pause. All other messages
//! take spare memory without waiting, and are refused if there is none.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::fit::count_refusal;
use crate::api::status;
use kat_core::budget;

/// Unread bytes of all streams of a connection; then the client waits.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The part of them that paused streams may hold.
const PAUSED_BYTES_MAX: usize = 3 << 20;
/// Unread bytes of one stream; larger messages are read piece by piece.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
const STREAM_WINDOW_BYTES_MIN: usize = 64 << 10;

/// One HTTP/2 frame. It is read to learn the length of a message, so a shorter one cannot pause.
const FRAME_BYTES: usize = 16 << 10;
/// The memory of a call besides its message.
const CALL_BYTES: usize = 4 << 10;
/// Every connection may have so much, whatever the others have.
const FREE_BYTES: usize = 128 << 10;
/// The unit in which shares are counted.
const UNIT_BYTES: usize = 1024;

/// How long a stream pauses, and how long a message may take to arrive while memory is short.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The window of a stream. It shrinks faster than other sizes, so that more streams can pause.
pub(crate) fn stream_window_bytes() -> u32 {
    let bytes = budget::scaled(budget::scaled(STREAM_WINDOW_BYTES)).max(STREAM_WINDOW_BYTES_MIN);
    u32::try_from(bytes).expect("it is at most 1 MiB")
}

/// The memory for the requests of all connections.
pub(crate) struct Pool {
    shares: Arc<Semaphore>,
    share_bytes_max: usize,
    spare_bytes: AtomicUsize,
    spare_bytes_max: usize,
    window_bytes: usize,
}

/// The requests of one connection.
pub(crate) struct Intake {
    pool: Arc<Pool>,
    bytes: AtomicUsize,
    paused_bytes: AtomicUsize,
}

/// The memory of a request, until this is dropped.
pub(crate) struct Held {
    intake: Arc<Intake>,
    bytes: usize,
    /// Without one, the memory is spare memory.
    share: Option<OwnedSemaphorePermit>,
}

/// A part of the connection's window, until this is dropped.
struct Paused<'a>(&'a AtomicUsize, usize);

impl Pool {
    /// A sixteenth of the limit is for shares, and a quarter is spare.
    pub(crate) fn new(limit: u64) -> Arc<Pool> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let share_bytes_max = (limit / 16).min(1 << 30);
        Arc::new(Pool {
            shares: Arc::new(Semaphore::new(share_bytes_max / UNIT_BYTES)),
            share_bytes_max,
            spare_bytes: AtomicUsize::new(0),
            spare_bytes_max: limit / 4,
            window_bytes: stream_window_bytes() as usize,
        })
    }

    /// For a new connection.
    pub(crate) fn intake(self: &Arc<Pool>) -> Arc<Intake> {
        let (bytes, paused_bytes) = Default::default();
        Arc::new(Intake { pool: Arc::clone(self), bytes, paused_bytes })
    }

    /// Large messages leave a quarter of the spare memory to small ones.
    fn is_overdrawn(&self, message_bytes: usize) -> bool {
        let kept = if message_bytes > FRAME_BYTES { self.spare_bytes_max / 4 } else { 0 };
        self.spare_bytes.load(Relaxed) > self.spare_bytes_max - kept
    }
}

impl Intake {
    /// Waits until a message of this length may be read.
    pub(crate) async fn admit(self: &Arc<Intake>, bytes: usize) -> Result<Held, Status> {
        let pool = &self.pool;
        if bytes <= FRAME_BYTES || bytes > pool.share_bytes_max {
            return self.hold(bytes);
        }
        let units = u32::try_from(bytes / UNIT_BYTES).expect("a share has at most 1 GiB");
        if let Ok(share) = Arc::clone(&pool.shares).try_acquire_many_owned(units) {
            return Ok(self.count(bytes, Some(share)));
        }
        // A connection without other requests does not wait behind those with many.
        if self.bytes.load(Relaxed) <= FREE_BYTES
            && let Some(held) = self.try_hold(bytes)
        {
            return Ok(held);
        }
        let unread = bytes.min(pool.window_bytes);
        if let Some(_paused) = self.pause(unread) {
            let _buffered = self.hold(unread + FRAME_BYTES)?;
            let share = Arc::clone(&pool.shares).acquire_many_owned(units);
            if let Ok(Ok(share)) = timeout(PAUSE_MAX, share).await {
                return Ok(self.count(bytes, Some(share)));
            }
        }
        self.hold(bytes)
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
        let Pool { shares, spare_bytes, spare_bytes_max, .. } = &*self.pool;
        loop {
            sleep(PAUSE_MAX).await;
            if shares.available_permits() == 0 || spare_bytes.load(Relaxed) > spare_bytes_max / 2 {
                return refusal();
            }
        }
    }

    fn try_hold(self: &Arc<Intake>, bytes: usize) -> Option<Held> {
        let held = self.count(bytes, None);
        (self.bytes.load(Relaxed) <= FREE_BYTES || !self.pool.is_overdrawn(bytes)).then_some(held)
    }

    fn count(self: &Arc<Intake>, bytes: usize, share: Option<OwnedSemaphorePermit>) -> Held {
        let bytes = bytes + CALL_BYTES;
        self.bytes.fetch_add(bytes, Relaxed);
        if share.is_none() {
            self.pool.spare_bytes.fetch_add(bytes, Relaxed);
        }
        Held { intake: Arc::clone(self), bytes, share }
    }

    fn pause(&self, bytes: usize) -> Option<Paused<'_>> {
        let before = self.paused_bytes.fetch_add(bytes, Relaxed);
        let paused = Paused(&self.paused_bytes, bytes);
        (before + bytes <= PAUSED_BYTES_MAX).then_some(paused)
    }
}

fn refusal() -> Status {
    count_refusal();
    status::TOO_MANY_REQUESTS.into()
}

impl Drop for Held {
    fn drop(&mut self) {
        self.intake.bytes.fetch_sub(self.bytes, Relaxed);
        if self.share.is_none() {
            self.intake.pool.spare_bytes.fetch_sub(self.bytes, Relaxed);
        }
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
        let (greedy, polite) = (pool.intake(), pool.intake());
        let (mut held, mut paused) = (Vec::new(), Vec::new());
        loop {
            let mut next = Box::pin(greedy.admit(MIB));
            match (&mut next).now_or_never() {
                Some(Ok(memory)) => held.push(memory),
                Some(Err(_)) => break,
                None => paused.push(next),
            }
        }
        let shares = held.iter().filter(|it| it.share.is_some()).count();
        assert_eq!((shares, paused.len(), held.len() - shares), (4, 3, 8));
        assert!(polite.admit(100 << 10).now_or_never().unwrap().is_ok());
        let small: Vec<_> = std::iter::from_fn(|| greedy.hold(256).ok()).collect();
        assert!(small.len() > 1000 && polite.hold(256).is_ok(), "{}", small.len());
        drop((held, small));
        for next in paused {
            assert!(next.await.unwrap().share.is_some());
        }
        let counts = [&pool.spare_bytes, &greedy.bytes, &greedy.paused_bytes];
        assert_eq!(counts.map(|count| count.load(Relaxed)), [0; 3]);
    }
}
