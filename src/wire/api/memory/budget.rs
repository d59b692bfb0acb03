//! [`ResponseBudget`]: limits the total memory of large responses.
//!
//! A range of many keys (a list) is encoded while it is sent. But a response that is sorted,
//! compressed or part of a txn is in memory as a whole before it is sent. The call estimates that
//! size first, and waits for a reservation of it, called a share. A response larger than the budget
//! waits for the whole budget. The share is released as the client reads the response.
//!
//! - A call that has a share never waits for a second share, so two calls cannot deadlock.
//! - Small and large responses wait in different queues: a get of one value does not wait
//!   behind clients that sort all keys.
//! - A client that reads too slowly while other calls wait loses its response. Otherwise
//!   clients that do not read could block the others for ever.
//! - Under a memory limit, the chunks of lists and events have a third queue. They can be read from
//!   the store again, so a slow client soon loses their memory, but keeps its response.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::chunks::{ChunkedEncoder, take_chunk};
use super::pool::{BYTES_PER_PERMIT, PoolReservation};
use super::turns::FairSemaphore;
use crate::api::status;
use kat_core::budget;
use kat_core::store::Cost;

/// Returns the size, in bytes, at or above which a response must reserve memory from the response
/// budget. Smaller responses count as unsent bytes of their connection (`unsent.rs`).
pub(crate) fn large_response_bytes_min() -> usize {
    budget::scaled(256 << 10).max(48 << 10)
}

/// Responses above this size, in bytes, wait in the large-response queue.
const SMALL_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The queue for small responses gets the response budget divided by this number.
const SMALL_QUEUE_DIVISOR: usize = 4;

/// The queue for re-readable chunks gets the response budget divided by this number, in addition to
/// that budget.
const CHUNK_QUEUE_DIVISOR: usize = 2;

/// The time that a client has to read a response, plus a second for each
/// `READ_BYTES_PER_SECOND_MIN` bytes. After that, waiting calls may reclaim the response's memory.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(5);
const READ_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// The time that a client has to read a chunk of a streamed range or watch response. After that,
/// the chunk's memory may be reclaimed, and the chunk is read from the store again.
const CHUNK_READ_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The memory overhead of a key besides its row, in bytes, while it is found, sorted and decoded.
const KEY_OVERHEAD_BYTES: usize = 320;

/// The way a response is encoded, which decides how many copies of it are in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseEncoding {
    /// Encoded chunk by chunk while the response is sent.
    Pieces,
    /// Encoded as a whole.
    Whole,
    /// Encoded as a whole, and compressed.
    Compressed,
}

impl ResponseEncoding {
    /// Estimates the memory, in bytes, of the response to a request with this cost.
    pub(crate) fn estimate_memory_bytes(self, cost: Cost) -> usize {
        let copies = match self {
            ResponseEncoding::Pieces => 1,
            ResponseEncoding::Whole => 2,
            ResponseEncoding::Compressed => 3,
        };
        cost.held_bytes
            .saturating_mul(copies)
            .saturating_add(cost.held.saturating_mul(KEY_OVERHEAD_BYTES))
    }
}

/// A reservation from the response memory budget, carried in the extensions of a tonic response.
#[derive(Clone)]
struct BudgetShareExtension(Arc<Mutex<Option<BudgetShare>>>);

/// Builds a tonic response that carries its memory reservation, `share`, in its extensions.
pub(crate) fn response_with_budget_share<T>(
    message: T,
    share: Option<BudgetShare>,
) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    if share.is_some() {
        response.extensions_mut().insert(BudgetShareExtension(Arc::new(Mutex::new(share))));
    }
    response
}

/// Removes the memory reservation from the extensions of a tonic response, if it has one.
pub(crate) fn take_budget_share(extensions: &mut http::Extensions) -> Option<BudgetShare> {
    extensions
        .remove::<BudgetShareExtension>()
        .and_then(|BudgetShareExtension(share)| share.lock().take())
}

/// The memory budget that all large responses share.
pub(crate) struct ResponseBudget {
    /// The queues for small and for large responses, in that order.
    queues: [Arc<BudgetQueue>; 2],
    chunks: Arc<BudgetQueue>,
}

/// One part of the response memory budget, with the calls that wait for it and the responses that
/// hold it.
struct BudgetQueue {
    turns: FairSemaphore,
    /// Responses that are being sent.
    sending: Mutex<Vec<Weak<ResponseSendState>>>,
}

/// A reservation of memory from the response budget, released on drop.
pub(crate) struct BudgetShare {
    permits: OwnedSemaphorePermit,
    queue: Arc<BudgetQueue>,
    /// The reserved bytes as the memory pool counts them, under a memory limit. They may exceed the
    /// size of the reservation's queue.
    pub(crate) counted: Option<PoolReservation>,
}

/// A response that is being sent, and holds a share of the memory budget.
pub(crate) struct LargeResponse(Arc<ResponseSendState>);

struct ResponseSendState {
    /// `None` once the response is sent, or its memory was reclaimed.
    content: Mutex<Option<(UnsentContent, BudgetShare)>>,
    /// The time after which the response's memory may be reclaimed.
    deadline: Instant,
}

/// The unsent part of a large response.
pub(crate) struct UnsentContent {
    encoded: Bytes,
    /// The keys that follow `encoded` and are not encoded yet.
    rest: Option<Box<ChunkedEncoder>>,
}

impl From<Bytes> for UnsentContent {
    fn from(encoded: Bytes) -> UnsentContent {
        UnsentContent { encoded, rest: None }
    }
}

impl From<Box<ChunkedEncoder>> for UnsentContent {
    fn from(pieces: Box<ChunkedEncoder>) -> UnsentContent {
        UnsentContent { encoded: Bytes::new(), rest: Some(pieces) }
    }
}

impl UnsentContent {
    fn bytes(&self) -> usize {
        self.encoded.len() + self.rest.as_ref().map_or(0, |pieces| pieces.remaining_memory_bytes())
    }
}

/// The result of taking the next chunk of a large response.
#[derive(Debug, PartialEq)]
pub(crate) enum NextChunk {
    /// A chunk that is not the last.
    Piece(Bytes),
    /// The last chunk.
    Last(Bytes),
    /// The client read too slowly, and the response's memory was reclaimed for another call.
    Reclaimed,
}

impl ResponseBudget {
    /// Creates a budget of `bytes` bytes for large responses.
    pub(crate) fn new(bytes: usize) -> ResponseBudget {
        let small = bytes / SMALL_QUEUE_DIVISOR;
        let queues = [small, bytes - small].map(|bytes| Arc::new(BudgetQueue::new(bytes)));
        ResponseBudget { queues, chunks: Arc::new(BudgetQueue::new(bytes / CHUNK_QUEUE_DIVISOR)) }
    }

    /// Waits until `bytes` bytes of the budget are reserved.
    pub(crate) async fn reserve(&self, bytes: usize) -> BudgetShare {
        let [small, large] = &self.queues;
        let queue = if bytes > SMALL_RESPONSE_BYTES_MAX { large } else { small };
        queue.reserve(bytes, READ_GRACE_PERIOD / 5).await
    }

    /// Waits until `bytes` bytes are reserved for a chunk that can be read from the store again.
    pub(crate) async fn reserve_chunk(&self, bytes: usize) -> BudgetShare {
        self.chunks.reserve(bytes, CHUNK_READ_GRACE_PERIOD).await
    }

    /// Returns the memory reservation for a message of `bytes` bytes that is already in memory: the
    /// given `share`, or else a new one. Returns `None` for a small message, which needs none.
    pub(crate) async fn reserve_unless_held(
        &self,
        share: Option<BudgetShare>,
        bytes: usize,
    ) -> Option<BudgetShare> {
        if bytes < large_response_bytes_min() {
            return None;
        }
        if share.is_some() {
            return share;
        }

        // Boxed, so that small calls do not carry its state.
        Some(Box::pin(self.reserve(bytes)).await)
    }

    /// Reclaims the memory of responses whose clients read too slowly.
    #[cfg(test)]
    pub(crate) fn reclaim_from_slow_clients(&self, now: Instant) {
        for queue in &self.queues {
            queue.reclaim_from_slow_clients(now);
        }
    }
}

impl BudgetQueue {
    fn new(bytes: usize) -> BudgetQueue {
        BudgetQueue {
            turns: FairSemaphore::new(bytes / BYTES_PER_PERMIT),
            sending: Mutex::default(),
        }
    }

    /// Waits until `bytes` bytes are reserved. While it waits, it reclaims memory from slow clients
    /// at the interval `every`.
    async fn reserve(self: &Arc<BudgetQueue>, bytes: usize, every: Duration) -> BudgetShare {
        let units = bytes.div_ceil(BYTES_PER_PERMIT);
        let reclaim = || self.reclaim_from_slow_clients(Instant::now());
        let permits = self.turns.acquire_or_reclaim(units, every, reclaim).await;
        BudgetShare { permits, queue: Arc::clone(self), counted: None }
    }

    /// Reclaims the memory of responses whose clients read too slowly.
    fn reclaim_from_slow_clients(&self, now: Instant) {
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

impl BudgetShare {
    /// Attaches a response's content to this memory reservation, and starts the client's read
    /// deadline. The reservation shrinks to the content's size.
    pub(crate) fn into_response(self, content: impl Into<UnsentContent>) -> LargeResponse {
        let content = content.into();
        let seconds = content.bytes() as u64 / READ_BYTES_PER_SECOND_MIN;
        self.into_response_with_timeout(content, READ_GRACE_PERIOD + Duration::from_secs(seconds))
    }

    /// Attaches a chunk to this memory reservation, with the short read deadline of data that can
    /// be read from the store again.
    pub(crate) fn into_chunk_response(self, chunk: Bytes) -> LargeResponse {
        self.into_response_with_timeout(chunk.into(), CHUNK_READ_GRACE_PERIOD)
    }

    /// Attaches `content` to this reservation. After `time`, waiting calls may reclaim its memory.
    fn into_response_with_timeout(
        mut self,
        content: UnsentContent,
        time: Duration,
    ) -> LargeResponse {
        self.shrink(content.bytes());
        let queue = Arc::clone(&self.queue);
        let deadline = Instant::now() + time;
        let state =
            Arc::new(ResponseSendState { content: Mutex::new(Some((content, self))), deadline });

        let mut sending = queue.sending.lock();
        // Prune only when the vector is full, so that the amortized cost per response is constant.
        if sending.len() == sending.capacity() {
            sending.retain(|state| state.strong_count() > 0);
        }
        sending.push(Arc::downgrade(&state));
        LargeResponse(state)
    }

    /// Shrinks the memory reservation to `bytes` bytes, and releases the rest.
    fn shrink(&mut self, bytes: usize) {
        if let Some(counted) = &mut self.counted {
            counted.resize(bytes);
        }
        let surplus = self.permits.num_permits().saturating_sub(bytes.div_ceil(BYTES_PER_PERMIT));
        drop(self.permits.split(surplus));
    }
}

impl LargeResponse {
    /// Takes the next chunk of the response, unless its memory was reclaimed.
    pub(crate) fn next_chunk(&self) -> NextChunk {
        let mut content = self.0.content.lock();
        let Some((left, share)) = content.as_mut() else { return NextChunk::Reclaimed };

        // Further keys are encoded only after the encoded bytes have been taken.
        if left.encoded.is_empty()
            && let Some(mut pieces) = left.rest.take()
        {
            left.encoded = pieces.next_chunk();
            left.rest = if pieces.is_done() { None } else { Some(pieces) };
            share.shrink(left.bytes());
        }

        let piece = take_chunk(&mut left.encoded);
        if !left.encoded.is_empty() || left.rest.is_some() {
            return NextChunk::Piece(piece);
        }
        // Dropping the content releases its memory reservation.
        *content = None;
        NextChunk::Last(piece)
    }

    /// Converts the response to a stream of chunks, which fails if the memory is reclaimed.
    pub(crate) fn into_stream(self) -> impl Stream<Item = Result<Bytes, Status>> {
        stream::try_unfold(Some(self), async |rest| {
            match rest.as_ref().map(LargeResponse::next_chunk) {
                Some(NextChunk::Piece(piece)) => Ok(Some((piece, rest))),
                Some(NextChunk::Last(piece)) => Ok(Some((piece, None))),
                Some(NextChunk::Reclaimed) => Err(status::TOO_MANY_REQUESTS.into()),
                None => Ok(None),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::api::memory::chunks::ENCODE_BATCH_BYTES;
    use kat_core::replica::Flow;

    const MIB: usize = 1 << 20;

    /// Free MiB for small and for large responses.
    fn free(budget: &ResponseBudget) -> [usize; 2] {
        budget.queues.each_ref().map(|queue| queue.turns.permits.available_permits() / 1024)
    }

    fn send(share: BudgetShare, bytes: usize) -> LargeResponse {
        share.into_response(Bytes::from(vec![7; bytes]))
    }

    #[tokio::test]
    async fn a_share_is_given_back_with_the_last_piece() {
        let budget = ResponseBudget::new(40 * MIB);
        let share = budget.reserve(20 * MIB).await;
        assert_eq!(free(&budget), [10, 10]);
        let response = send(share, 5 * MIB);
        assert_eq!(free(&budget), [10, 25], "the surplus is given back");
        for _ in 1..20 {
            assert_eq!(response.next_chunk(), NextChunk::Piece(vec![7; ENCODE_BATCH_BYTES].into()));
        }
        assert_eq!(free(&budget), [10, 25], "a message is freed with its last piece");
        assert_eq!(response.next_chunk(), NextChunk::Last(vec![7; ENCODE_BATCH_BYTES].into()));
        assert_eq!(free(&budget), [10, 30]);
        let dropped = send(budget.reserve(MIB).await, MIB);
        assert_eq!(free(&budget), [9, 30]);
        drop(dropped);
        assert_eq!(free(&budget), [10, 30], "a client that disconnects frees its share");
    }

    #[tokio::test]
    async fn calls_get_their_shares_in_order() {
        let budget = &ResponseBudget::new(40 * MIB);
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
    async fn a_call_does_not_wait_for_all_calls_of_another_connection() {
        let budget = &ResponseBudget::new(40 * MIB);
        let turns = &Mutex::new(Vec::new());
        let first = budget.reserve(30 * MIB).await;
        let greedy = Flow::unique();
        let polite = Flow::unique();
        let wait = |flow: Flow| {
            flow.scope(async move {
                let _share = budget.reserve(20 * MIB).await;
                turns.lock().push(flow);
            })
        };
        let all = futures::future::join_all([greedy; 20].into_iter().chain([polite]).map(wait));
        tokio::join!(all, async { drop(first) });
        assert!(turns.lock()[..3].contains(&polite));
    }

    #[tokio::test]
    async fn small_responses_do_not_wait_for_larger_ones_that_no_client_reads() {
        let budget = ResponseBudget::new(40 * MIB);
        let mut unread = Vec::new();
        while let Some(share) = budget.reserve(3 * MIB / 2).now_or_never() {
            unread.push(send(share, 3 * MIB / 2));
        }
        assert_eq!(unread.len(), 6);
        let small = budget.reserve_unless_held(None, large_response_bytes_min() - 1).now_or_never();
        assert!(matches!(small, Some(None)), "it waits");
        assert!(
            budget
                .reserve_unless_held(None, large_response_bytes_min() * 2)
                .now_or_never()
                .is_some()
        );
    }

    #[tokio::test]
    async fn a_client_that_reads_too_slowly_loses_its_response() {
        let budget = ResponseBudget::new(40 * MIB);
        let slow = send(budget.reserve(8 * MIB).await, 8 * MIB);
        let quick = send(budget.reserve(1000).await, 1000);
        assert!(matches!(slow.next_chunk(), NextChunk::Piece(_)));
        budget.reclaim_from_slow_clients(Instant::now() + READ_GRACE_PERIOD);
        assert_eq!(quick.next_chunk(), NextChunk::Reclaimed);
        assert!(
            matches!(slow.next_chunk(), NextChunk::Piece(_)),
            "a larger response has more time"
        );
        budget
            .reclaim_from_slow_clients(Instant::now() + READ_GRACE_PERIOD + Duration::from_secs(8));
        assert_eq!(slow.next_chunk(), NextChunk::Reclaimed);
        assert_eq!(free(&budget), [10, 30]);
    }

    #[test]
    fn a_response_costs_its_size_as_often_as_it_is_in_memory() {
        let weight = Cost { held: 10, held_bytes: 1000, ..Cost::default() };
        let encodings =
            [ResponseEncoding::Pieces, ResponseEncoding::Whole, ResponseEncoding::Compressed];
        assert_eq!(
            encodings.map(|encoding| encoding.estimate_memory_bytes(weight)),
            [4200, 5200, 6200]
        );
        let heavy = Cost { held: usize::MAX, ..weight };
        assert_eq!(ResponseEncoding::Whole.estimate_memory_bytes(heavy), usize::MAX);
    }
}
