//! [`UnsentBytes`]: counts the memory of a connection's unsent responses, for backpressure.
//!
//! A small response costs little, but a client that sends requests and never reads could
//! have any number of them in memory. So their bytes are counted from when a response is
//! made until its last byte is written to the socket. A connection with too many unsent
//! bytes does not serve further requests until its client has read. Other connections do
//! not wait for it. The connection's write buffers (`listen/batching.rs`, TLS) are bounded, and
//! count as part of the socket.
//!
//! The messages of a stream count once they are encoded. Streams with large messages count each
//! message before building it ([`SelfReservingStreamMarker`]): otherwise thousands of streams that
//! begin at once would all build a message.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use super::budget::BudgetShare;
use super::chunks::MEMORY_LIMITED_CHUNK_BYTES;
use super::intake::RequestLimiter;
use super::pool::MemoryPool;
use kat_core::budget;

/// The unsent bytes that every connection may always have. h2 buffers as many for one stream, so
/// with fewer, a long range response would delay the other requests of its connection.
const UNSENT_ALLOWANCE_BYTES: usize = 512 << 10;
/// The unsent bytes that every connection may always have under a memory limit, where a thousand
/// connections may stop reading.
const MEMORY_LIMITED_ALLOWANCE_BYTES: usize = MEMORY_LIMITED_CHUNK_BYTES / 2;
/// A connection's requests wait once its unsent bytes exceed both its allowance and the remaining
/// shared limit divided by this number. So any number of clients that do not read leave memory for
/// those that do.
const REQUEST_BACKPRESSURE_DIVISOR: usize = 4;
/// A connection's open streams wait once its unsent bytes exceed the remaining shared limit divided
/// by this number. Streams wait later than requests, so that requests do not delay them.
const STREAM_BACKPRESSURE_DIVISOR: usize = 2;
/// The limit on the unsent bytes of all connections together, excluding each connection's
/// allowance.
const TOTAL_UNSENT_BYTES_MAX: usize = 128 << 20;

/// Above this many unsent bytes on a connection, long ranges are read in small chunks.
const SMALL_CHUNKS_THRESHOLD_BYTES: usize = 4 << 20;

/// How often a waiting request checks whether other connections have freed memory.
const REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a waiting stream checks for freed memory; there may be thousands of such streams.
const STREAM_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Marks the response of a stream that reserves its unsent bytes itself, before it builds each
/// message (`UnsentBytes::reserve_stream_message`).
#[derive(Clone, Copy)]
pub(crate) struct SelfReservingStreamMarker;

/// The unsent bytes of all connections together, excluding each connection's allowance.
pub(crate) struct UnsentTotal {
    bytes: AtomicUsize,
    /// The pool that counts the connections' other memory; `None` without a memory limit.
    pub(crate) pool: Option<Arc<MemoryPool>>,
}

/// Counts the response bytes that one connection has not yet written to its socket.
pub(crate) struct UnsentBytes {
    /// The limiter of the connection's request memory; `None` without a memory limit.
    pub(crate) intake: Option<Arc<RequestLimiter>>,
    total: Arc<UnsentTotal>,
    free_bytes: usize,
    bytes: AtomicUsize,
    /// The number of requests that wait for the client to read. The first of them holds the `queue`
    /// lock, so that one request is woken at a time, not thousands.
    waiting: AtomicUsize,
    queue: Mutex<()>,
    room: Notify,
    /// Wakes open streams, if any waits.
    stream_room: Arc<Notify>,
    has_waiting_streams: AtomicBool,
}

impl UnsentBytes {
    /// Creates the counter of a new connection.
    pub(crate) fn new(total: Arc<UnsentTotal>) -> Arc<UnsentBytes> {
        Arc::new(UnsentBytes {
            free_bytes: if total.pool.is_some() {
                MEMORY_LIMITED_ALLOWANCE_BYTES
            } else {
                UNSENT_ALLOWANCE_BYTES
            },
            intake: total.pool.as_ref().map(RequestLimiter::new),
            total,
            bytes: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            queue: Mutex::default(),
            room: Notify::new(),
            stream_room: Arc::default(),
            has_waiting_streams: AtomicBool::new(false),
        })
    }

    /// Waits until the client has read enough of the earlier responses (backpressure). A caller
    /// that awaits anything else afterwards must call this method again before it builds its
    /// response; otherwise thousands of calls could build their responses at once.
    pub(crate) async fn await_send_capacity(&self) {
        if self.waiting.load(Ordering::Relaxed) > 0 || self.is_backed_up() {
            // Boxed, so that other calls do not carry its state.
            Box::pin(self.queue_for_send_capacity()).await;
        }
    }

    /// Whether new requests must wait until the client has read more responses.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.exceeds_limit(REQUEST_BACKPRESSURE_DIVISOR)
    }

    async fn queue_for_send_capacity(&self) {
        let _place = WaiterGuard::new(&self.waiting);
        let _first = self.queue.lock().await;
        while self.exceeds_limit(REQUEST_BACKPRESSURE_DIVISOR) {
            timeout(REQUEST_POLL_INTERVAL, self.room.notified()).await.unwrap_or(());
        }
    }

    /// Returns the unsent-bytes counter of the connection on which a tonic request arrived.
    pub(crate) fn from_request<T>(request: &tonic::Request<T>) -> Option<Arc<UnsentBytes>> {
        request.extensions().get().cloned()
    }

    /// The unsent bytes of the connection.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the unsent bytes exceed both the connection's allowance and the remaining shared
    /// limit divided by `part`.
    fn exceeds_limit(&self, part: usize) -> bool {
        let bytes = self.bytes.load(Ordering::SeqCst);
        bytes > self.free_bytes && bytes > self.total.bytes_left() / part
    }

    /// Whether a long range should be read in small chunks, because this or other connections have
    /// many unsent bytes.
    pub(crate) fn wants_small_chunks(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > SMALL_CHUNKS_THRESHOLD_BYTES
            || self.exceeds_limit(REQUEST_BACKPRESSURE_DIVISOR)
    }

    /// Polls until an open stream may send more. `place` keeps the stream's wait between polls.
    pub(crate) fn poll_stream_send_capacity(
        &self,
        cx: &mut Context<'_>,
        place: &mut Option<SendCapacityFuture>,
    ) -> Poll<()> {
        while self.exceeds_limit(STREAM_BACKPRESSURE_DIVISOR) {
            let Some(queued) = place else {
                let room = Arc::clone(&self.stream_room).notified_owned();
                self.has_waiting_streams.store(true, Ordering::SeqCst);
                let queued = async { timeout(STREAM_POLL_INTERVAL, room).await.unwrap_or(()) };
                *place = Some(Box::pin(queued));
                // Bytes that were sent in the meantime have woken no stream: check again.
                continue;
            };

            if queued.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            *place = None;
        }
        *place = None;
        Poll::Ready(())
    }

    /// Waits until an open stream may build a message of at most `bytes_max` bytes, and counts
    /// those bytes as unsent from then on.
    pub(crate) async fn reserve_stream_message(
        self: &Arc<UnsentBytes>,
        bytes_max: usize,
    ) -> UnsentBytesGuard {
        let mut place = None;
        poll_fn(|cx| self.poll_stream_send_capacity(cx, &mut place)).await;
        self.claim(bytes_max)
    }

    /// Counts `bytes` bytes as unsent until the returned claim is dropped.
    pub(crate) fn claim(self: &Arc<UnsentBytes>, bytes: usize) -> UnsentBytesGuard {
        self.add(bytes);
        UnsentBytesGuard { unsent: Arc::clone(self), bytes }
    }

    fn add(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let beyond = before.saturating_add(bytes).saturating_sub(self.free_bytes.max(before));
        if beyond > 0 {
            self.total.bytes.fetch_add(beyond, Ordering::Relaxed);
        }
    }

    /// Stops counting `bytes` bytes as unsent, and wakes the requests and streams that may go on.
    fn subtract(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::SeqCst);
        // Only the bytes beyond the connection's allowance count in the shared total.
        let beyond = before.saturating_sub(self.free_bytes.max(before - bytes));
        if beyond > 0 {
            self.total.bytes.fetch_sub(beyond, Ordering::Relaxed);
        }

        if self.waiting.load(Ordering::Relaxed) > 0
            && !self.exceeds_limit(REQUEST_BACKPRESSURE_DIVISOR)
        {
            self.room.notify_one();
        }

        // Wake all waiting streams once, not for each chunk that is sent.
        if self.has_waiting_streams.load(Ordering::SeqCst)
            && !self.exceeds_limit(REQUEST_BACKPRESSURE_DIVISOR)
            && self.has_waiting_streams.swap(false, Ordering::SeqCst)
        {
            self.stream_room.notify_waiters();
        }
    }
}

/// Waits until the client has read enough of the earlier responses, unless the call holds a memory
/// reservation (`share`): other calls would then have to wait for that memory.
pub(crate) async fn await_capacity_unless_reserved(
    unsent: Option<&UnsentBytes>,
    share: &Option<BudgetShare>,
) {
    if let (Some(unsent), None) = (unsent, share) {
        unsent.await_send_capacity().await;
    }
}

impl Default for UnsentTotal {
    fn default() -> UnsentTotal {
        let pool = budget::limit().map(MemoryPool::new);
        UnsentTotal { bytes: AtomicUsize::new(0), pool }
    }
}

impl UnsentTotal {
    fn bytes_left(&self) -> usize {
        budget::scaled(TOTAL_UNSENT_BYTES_MAX).saturating_sub(self.bytes.load(Ordering::Relaxed))
    }
}

/// The pending wait of an open stream whose connection has too many unsent bytes.
pub(crate) type SendCapacityFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Counts a request as waiting, until it is dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl WaiterGuard<'_> {
    fn new(waiting: &AtomicUsize) -> WaiterGuard<'_> {
        waiting.fetch_add(1, Ordering::Relaxed);
        WaiterGuard(waiting)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A guard that counts bytes as unsent on their connection until it is dropped.
pub(crate) struct UnsentBytesGuard {
    unsent: Arc<UnsentBytes>,
    bytes: usize,
}

impl UnsentBytesGuard {
    /// Whether the claim has no bytes left.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Moves `bytes` unsent bytes from this guard into a new one. If this guard has fewer, the
    /// difference is added to the connection's count.
    pub(crate) fn split_off(&mut self, bytes: usize) -> UnsentBytesGuard {
        let missing = bytes.saturating_sub(self.bytes);
        self.unsent.add(missing);
        self.bytes = self.bytes + missing - bytes;
        UnsentBytesGuard { unsent: Arc::clone(&self.unsent), bytes }
    }
}

impl Drop for UnsentBytesGuard {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.unsent.subtract(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures::FutureExt as _;
    use futures::future::join_all;

    use super::*;

    /// Claims bytes until there is no room for more.
    fn fill(unsent: &Arc<UnsentBytes>) -> Vec<UnsentBytesGuard> {
        let mut unread = Vec::new();
        while unsent.await_send_capacity().now_or_never().is_some() {
            unread.push(unsent.claim(64 << 10));
        }
        unread
    }

    #[tokio::test]
    async fn requests_wait_until_their_own_client_has_read() {
        let total = Arc::<UnsentTotal>::default();
        let [unread_connection, other] = [(); 2].map(|()| UnsentBytes::new(Arc::clone(&total)));
        let mut unread = fill(&unread_connection);
        assert!((25 << 20..27 << 20).contains(&unread_connection.bytes.load(Ordering::Relaxed)));
        assert!(other.await_send_capacity().now_or_never().is_some());
        let all = join_all((0..1000).map(|_| unread_connection.await_send_capacity()));
        tokio::join!(all, async { unread.truncate(100) });
        assert_eq!(unread_connection.waiting.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn streams_wait_later_than_requests() {
        let unsent = UnsentBytes::new(Arc::default());
        let mut place = None;
        let mut cx = Context::from_waker(Waker::noop());
        let mut unread = fill(&unsent);
        assert!(unsent.poll_stream_send_capacity(&mut cx, &mut place).is_ready());
        while unsent.poll_stream_send_capacity(&mut cx, &mut place).is_ready() {
            unread.push(unsent.claim(64 << 10));
        }
        unread.truncate(100);
        assert!(unsent.poll_stream_send_capacity(&mut cx, &mut place).is_ready());
        assert!(!unsent.has_waiting_streams.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn streams_that_count_ahead_do_not_make_their_messages_all_at_once() {
        const MESSAGE_BYTES: usize = 4 << 20;
        let unsent = UnsentBytes::new(Arc::default());
        let making = &AtomicUsize::new(0);
        let all = join_all((0..1000).map(|_| async {
            let message = unsent.reserve_stream_message(MESSAGE_BYTES).await;
            assert!(making.fetch_add(1, Ordering::Relaxed) < 12);
            tokio::task::yield_now().await;
            making.fetch_sub(1, Ordering::Relaxed);
            drop(message);
        }));
        all.await;
        assert_eq!(unsent.bytes(), 0);
    }

    #[tokio::test]
    async fn clients_that_do_not_read_leave_room_for_others() {
        let total = Arc::<UnsentTotal>::default();
        let connections: Vec<_> = (0..40).map(|_| UnsentBytes::new(Arc::clone(&total))).collect();
        let mut unread: Vec<_> = connections.iter().map(fill).collect();
        let last = connections.last().unwrap();
        assert!(last.bytes.load(Ordering::Relaxed) > UNSENT_ALLOWANCE_BYTES);
        assert!(total.bytes_left() > 0);
        // Other clients free memory for it, though its own client has read nothing.
        tokio::join!(last.await_send_capacity(), async { unread.truncate(39) });
        unread.clear();
        assert_eq!(total.bytes_left(), TOTAL_UNSENT_BYTES_MAX);
    }
}
