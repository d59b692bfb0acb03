//! [`Budget`]: limits the memory that large responses take together.
//!
//! A list is encoded while it is sent. But a response that is sorted, found by a txn,
//! compressed or written as JSON is in memory as a whole before it is sent. Its size is
//! estimated before it is made, and the call waits until the budget has a share of that
//! size; a response that is larger than the budget waits for all of it. The share is given
//! back while the client reads the response.
//!
//! - A call that has a share never waits for another one, so two calls cannot wait for each
//!   other.
//! - Small and large responses wait in different queues: a get of one value does not wait
//!   behind clients that sort all keys.
//! - A client that reads too slowly while other calls wait loses its response. Otherwise
//!   clients that do not read could block the others for ever.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::chunks::{PIECE_BYTES, Pieces};
use kat_core::store::Weight;

/// The unit in which memory is counted.
const UNIT_BYTES: usize = 1024;

/// Smaller responses have no share: they count as unsent bytes of their connection
/// (`unsent.rs`).
pub(crate) const LARGE_BYTES_MIN: usize = 256 << 10;

/// Larger responses use the queue for large responses.
const SMALL_BYTES_MAX: usize = 4 << 20;
/// The part of the budget for the other queue: a quarter.
const SMALL_RESPONSES_PART: usize = 4;

/// How often the first call of a queue looks for clients that read too slowly.
const RECLAIM_EVERY: Duration = Duration::from_secs(1);

/// How long a client may take to read any response, and how much of it per second, before
/// its memory may be given to other calls.
const GRACE: Duration = Duration::from_secs(5);
const BYTES_A_SECOND_MIN: u64 = 1 << 20;

/// Memory of a key besides its row.
const KEY_BYTES: usize = 128;
/// Memory of a key as JSON, whose fields are looked up one by one.
const JSON_KEY_BYTES: usize = 1024;

/// How a response is encoded, which decides how often it is in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Encoding {
    /// Encoded piece by piece while it is sent.
    Pieces,
    /// Encoded as a whole.
    Whole,
    /// Encoded as a whole, and compressed.
    Compressed,
    /// Encoded, decoded by the gateway, and written as JSON, which is longer.
    Json,
}

impl Encoding {
    /// The weight from which on a response takes so many bytes.
    pub(crate) fn weight_of(self, bytes: usize) -> Weight {
        let (copies, key_bytes) = self.costs();
        Weight { keys: bytes.div_ceil(key_bytes), bytes: bytes.div_ceil(copies), ..Weight::MAX }
    }

    /// How often each byte is in memory, and the bytes that each key takes besides.
    fn costs(self) -> (usize, usize) {
        match self {
            Encoding::Pieces => (1, KEY_BYTES),
            Encoding::Whole => (2, KEY_BYTES),
            Encoding::Compressed => (3, KEY_BYTES),
            Encoding::Json => (6, JSON_KEY_BYTES),
        }
    }

    /// The memory of a response of this weight.
    pub(crate) fn bytes(self, weight: Weight) -> usize {
        let (copies, key_bytes) = self.costs();
        let keys = weight.keys.saturating_mul(key_bytes);
        weight.bytes.saturating_mul(copies).saturating_add(keys)
    }
}

/// A share in the extensions of a tonic response.
#[derive(Clone)]
struct AttachedShare(Arc<Mutex<Option<Share>>>);

/// Makes the response of a tonic service, with its share of the budget.
pub(crate) fn with_share<T>(message: T, share: Option<Share>) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    if share.is_some() {
        response.extensions_mut().insert(AttachedShare(Arc::new(Mutex::new(share))));
    }
    response
}

/// Takes the share out of the response of a tonic service.
pub(crate) fn take_share(extensions: &mut http::Extensions) -> Option<Share> {
    extensions.remove::<AttachedShare>().and_then(|AttachedShare(share)| share.lock().take())
}

/// The memory for large responses.
pub(crate) struct Budget {
    /// For small and for large responses.
    queues: [Arc<Queue>; 2],
    bytes: usize,
}

/// A part of the budget, and the calls that wait for it in order.
struct Queue {
    permits: Arc<Semaphore>,
    units: u32,
    /// Responses that are being sent.
    sending: Mutex<Vec<Weak<SendState>>>,
}

/// A share of the budget, given back when it is dropped.
pub(crate) struct Share {
    permits: OwnedSemaphorePermit,
    queue: Arc<Queue>,
}

/// A response with a share of the budget that is being sent.
pub(crate) struct LargeResponse(Arc<SendState>);

struct SendState {
    /// `None` once it is sent, or its memory was reclaimed.
    content: Mutex<Option<(Content, Share)>>,
    /// After this, its memory may be reclaimed.
    deadline: Instant,
}

/// The rest of a response.
pub(crate) enum Content {
    /// An encoded message.
    Whole(Bytes),
    /// A range that is encoded while it is sent.
    Range(Box<Pieces>),
}

/// The next piece of a response.
#[derive(Debug, PartialEq)]
pub(crate) enum Next {
    /// A piece that is not the last.
    Piece(Bytes),
    /// The last piece.
    Last(Bytes),
    /// The client read too slowly, and another call has the memory.
    Reclaimed,
}

impl Budget {
    /// A budget of so many bytes.
    pub(crate) fn new(bytes: usize) -> Budget {
        let small = bytes / SMALL_RESPONSES_PART;
        let queues = [small, bytes - small].map(|bytes| Arc::new(Queue::new(bytes)));
        Budget { queues, bytes }
    }

    /// The weight from which on a response takes the whole budget, so that nothing heavier
    /// need be weighed exactly.
    pub(crate) fn weight_max(&self, encoding: Encoding) -> Weight {
        encoding.weight_of(self.bytes)
    }

    /// Waits for a share of so many bytes.
    pub(crate) async fn reserve(&self, bytes: usize) -> Share {
        let queue = &self.queues[usize::from(bytes > SMALL_BYTES_MAX)];
        let waiting = Arc::clone(&queue.permits).acquire_many_owned(units(bytes).min(queue.units));
        let mut waiting = std::pin::pin!(waiting);
        loop {
            match tokio::time::timeout(RECLAIM_EVERY, &mut waiting).await {
                Ok(permits) => {
                    let permits = permits.expect("the budget is never closed");
                    return Share { permits, queue: Arc::clone(queue) };
                }
                Err(_elapsed) => queue.reclaim(Instant::now()),
            }
        }
    }

    /// Like `reserve`; small responses need no share.
    pub(crate) async fn reserve_if_large(&self, bytes: usize) -> Option<Share> {
        if bytes < LARGE_BYTES_MIN { None } else { Some(self.reserve(bytes).await) }
    }

    /// Like `reserve_if_large`, for a response that will be made.
    pub(crate) async fn reserve_for(&self, weight: Weight, encoding: Encoding) -> Option<Share> {
        self.reserve_if_large(encoding.bytes(weight)).await
    }

    /// Like `reserve_if_large`, for a message that may have a share already. A share that
    /// turns out to be for a small message is given back.
    pub(crate) async fn reserve_unless_held(
        &self,
        share: Option<Share>,
        bytes: usize,
    ) -> Option<Share> {
        match share.filter(|_| bytes >= LARGE_BYTES_MIN) {
            None => self.reserve_if_large(bytes).await,
            share => share,
        }
    }

    /// Takes the memory of responses that are read too slowly.
    #[cfg(test)]
    pub(crate) fn reclaim(&self, now: Instant) {
        self.queues.iter().for_each(|queue| queue.reclaim(now));
    }
}

impl Queue {
    fn new(bytes: usize) -> Queue {
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        let permits = usize::try_from(units).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Queue { permits: Arc::new(Semaphore::new(permits)), units, sending: Mutex::default() }
    }

    /// Takes the memory of responses that are read too slowly.
    fn reclaim(&self, now: Instant) {
        let mut sending = self.sending.lock();
        sending.retain(|state| {
            let Some(state) = state.upgrade() else { return false };
            let is_in_time = state.deadline > now;
            if !is_in_time {
                state.content.lock().take();
            }
            is_in_time
        });
    }
}

impl Share {
    /// Begins to send a response. The share shrinks to the size of the response.
    pub(crate) fn send(mut self, content: Content) -> LargeResponse {
        let bytes = match &content {
            Content::Whole(message) => message.len(),
            Content::Range(pieces) => pieces.bytes_left(),
        };
        self.shrink(bytes);
        let queue = Arc::clone(&self.queue);
        let seconds = bytes as u64 / BYTES_A_SECOND_MIN;
        let deadline = Instant::now() + GRACE + Duration::from_secs(seconds);
        let state = Arc::new(SendState { content: Mutex::new(Some((content, self))), deadline });
        let mut sending = queue.sending.lock();
        // Only when the vector is full, so that the cost per response is constant on
        // average.
        if sending.len() == sending.capacity() {
            sending.retain(|state| state.strong_count() > 0);
        }
        sending.push(Arc::downgrade(&state));
        LargeResponse(state)
    }

    /// Shrinks the share to so many bytes.
    fn shrink(&mut self, bytes: usize) {
        let kept = usize::try_from(units(bytes)).unwrap_or(usize::MAX);
        let surplus = self.permits.num_permits().saturating_sub(kept);
        drop(self.permits.split(surplus));
    }
}

impl LargeResponse {
    /// The next piece.
    pub(crate) fn next(&self) -> Next {
        let mut content = self.0.content.lock();
        let Some((left, share)) = content.as_mut() else { return Next::Reclaimed };
        let (piece, is_last) = match left {
            Content::Whole(bytes) => {
                // A copy, so that a client that stops reading keeps only this piece in
                // memory.
                let piece = Bytes::copy_from_slice(&bytes[..bytes.len().min(PIECE_BYTES)]);
                bytes.advance(piece.len());
                (piece, bytes.is_empty())
            }
            Content::Range(pieces) => {
                let piece = pieces.next_piece();
                share.shrink(pieces.bytes_left());
                (piece, pieces.is_done())
            }
        };
        if !is_last {
            return Next::Piece(piece);
        }
        *content = None;
        Next::Last(piece)
    }
}

/// The body of an HTTP response with a share of the budget.
pub(crate) struct LargeBody {
    response: LargeResponse,
    bytes_left: u64,
}

impl LargeBody {
    /// The body of a response that is encoded already.
    pub(crate) fn new(message: Bytes, share: Share) -> LargeBody {
        let bytes_left = message.len() as u64;
        LargeBody { response: share.send(Content::Whole(message)), bytes_left }
    }
}

impl HttpBody for LargeBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let (Next::Piece(piece) | Next::Last(piece)) = self.response.next() else {
            let lost =
                io::Error::new(io::ErrorKind::TimedOut, "the client read the response too slowly");
            return Poll::Ready(Some(Err(lost)));
        };
        self.bytes_left -= piece.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left)
    }
}

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Free MiB for small and for large responses.
    fn free(budget: &Budget) -> [usize; 2] {
        budget.queues.each_ref().map(|queue| queue.permits.available_permits() / 1024)
    }

    fn send(share: Share, bytes: usize) -> LargeResponse {
        share.send(Content::Whole(vec![7; bytes].into()))
    }

    #[tokio::test]
    async fn a_share_is_given_back_with_the_last_piece() {
        let budget = Budget::new(40 * MIB);
        let share = budget.reserve(20 * MIB).await;
        assert_eq!(free(&budget), [10, 10]);
        let response = send(share, 5 * MIB);
        assert_eq!(free(&budget), [10, 25], "the surplus is given back");
        for _ in 1..20 {
            assert_eq!(response.next(), Next::Piece(vec![7; PIECE_BYTES].into()));
        }
        assert_eq!(free(&budget), [10, 25], "a message is freed with its last piece");
        assert_eq!(response.next(), Next::Last(vec![7; PIECE_BYTES].into()));
        assert_eq!(free(&budget), [10, 30]);
        let dropped = send(budget.reserve(MIB).await, MIB);
        assert_eq!(free(&budget), [9, 30]);
        drop(dropped);
        assert_eq!(free(&budget), [10, 30], "a client that disconnects frees its share");
    }

    #[tokio::test]
    async fn calls_get_their_shares_in_order() {
        let budget = &Budget::new(40 * MIB);
        let first = budget.reserve(20 * MIB).await;
        let turns = &Mutex::new(Vec::new());
        let wait = |name, bytes: usize| async move {
            let share = budget.reserve(bytes).await;
            turns.lock().push(name);
            drop(share);
        };
        // The small response has its own queue. The response of 5 MiB would fit at once,
        // and waits all the same.
        tokio::join!(
            wait("endless", usize::MAX),
            wait("large", 5 * MIB),
            wait("whole", 30 * MIB),
            wait("small", MIB),
            async { drop(first) }
        );
        assert_eq!(*turns.lock(), ["small", "endless", "large", "whole"]);
        assert_eq!(free(budget), [10, 30]);
    }

    #[tokio::test]
    async fn small_responses_do_not_wait_for_larger_ones_that_no_client_reads() {
        let budget = Budget::new(40 * MIB);
        let mut unread = Vec::new();
        while let Some(share) = budget.reserve(3 * MIB / 2).now_or_never() {
            unread.push(send(share, 3 * MIB / 2));
        }
        assert_eq!(unread.len(), 6);
        let small = budget.reserve_if_large(LARGE_BYTES_MIN - 1).now_or_never();
        assert!(matches!(small, Some(None)), "it waits");
        assert!(budget.reserve_if_large(LARGE_BYTES_MIN * 2).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_client_that_reads_too_slowly_loses_its_response() {
        let budget = Budget::new(40 * MIB);
        let slow = send(budget.reserve(8 * MIB).await, 8 * MIB);
        let quick = send(budget.reserve(1000).await, 1000);
        assert!(matches!(slow.next(), Next::Piece(_)));
        budget.reclaim(Instant::now() + GRACE);
        assert_eq!(quick.next(), Next::Reclaimed);
        assert!(matches!(slow.next(), Next::Piece(_)), "a larger response has more time");
        budget.reclaim(Instant::now() + GRACE + Duration::from_secs(8));
        assert_eq!(slow.next(), Next::Reclaimed);
        assert_eq!(free(&budget), [10, 30]);
    }

    #[test]
    fn a_response_costs_its_size_as_often_as_it_is_in_memory() {
        let weight = Weight { keys: 10, bytes: 1000, looks: 10 };
        let encodings = [Encoding::Pieces, Encoding::Whole, Encoding::Compressed, Encoding::Json];
        assert_eq!(encodings.map(|encoding| encoding.bytes(weight)), [2280, 3280, 4280, 16_240]);
        let heavy = Weight::MAX;
        assert_eq!(Encoding::Json.bytes(heavy), usize::MAX);
    }
}
