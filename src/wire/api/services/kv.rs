//! The service `KV`: reads and writes keys.
//!
//! A write is checked, compared with the quota, and proposed to raft. A read waits until
//! this member has applied all that was committed before, unless it is serializable. Then
//! it reads the store: small reads on the thread of the connection, long ones on a thread
//! of their own.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, TryStreamExt, stream};
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::demand::Demand;
use crate::api::load::tally::SharedTally;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::{Encoding, Share, with_share};
use crate::api::memory::fit::{self, DELETED_KEY_BYTES};
use crate::api::memory::unsent::{self, Claim, CountsAhead, Unsent};
use crate::api::metrics::calls::Call;
use crate::api::services::long_read::{long_read, read_piece};
use crate::api::services::outline::{self, Outline};
use crate::api::services::validate;
use crate::api::status;
use kat_core::replica::{Flow, Unavailable};
use kat_core::store::{self, Caller, RangeRows, RangeStream, Reader, Weight};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_server::Kv;
use kat_proto::etcdserverpb::request_op::Request as Op;

/// The size from which on a read is done on another thread.
const LONG_READ: Weight = Weight { keys: 65, bytes: 256 << 10, looks: 1024 };

/// How many rows a txn that goes through the log may look at, besides each key once. All
/// writes wait while it is applied.
const TXN_LOOKS_MAX: usize = 4 << 20;
/// How many bytes it may find: no gRPC message is larger.
const TXN_FOUND_BYTES_MAX: usize = i32::MAX as usize;

/// The service `KV`.
pub(crate) struct KvService {
    member: Arc<Member>,
    stream: Arc<Call>,
}

/// The result of a range.
pub(crate) enum Listed {
    /// The whole response, and its share of the budget.
    Whole(pb::RangeResponse, Option<Share>),
    /// The response without its keys, and the keys to read while it is sent.
    Rows(pb::RangeResponse, Box<RangeRows>),
}

/// A response, and its share of the budget.
type WithShare<T> = (T, Option<Share>);

type Pieces = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

impl KvService {
    /// The service of this member.
    pub(crate) fn new(member: Arc<Member>) -> KvService {
        let stream = member.metrics.calls.get("/etcdserverpb.KV/RangeStream");
        KvService { member, stream }
    }

    async fn linearize_unless(&self, is_serializable: bool) -> Result<(), Unavailable> {
        if is_serializable { Ok(()) } else { self.member.replica.linearize_in_group().await }
    }

    /// Whether a range is so small that reading it at once is faster than using another
    /// thread.
    pub(crate) fn is_small(&self, request: &pb::RangeRequest) -> bool {
        if request.range_end.is_empty() || (request.count_only && request.revision <= 0) {
            return true;
        }
        if request.revision > 0 {
            return false;
        }
        !self.member.reader().weigh_range(request, LONG_READ).reaches(LONG_READ)
    }

    /// Waits for a share of the budget for the response to a range. A request that will be
    /// refused needs no share, here and below: its error comes from the call itself.
    pub(crate) async fn reserve_for_range(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
        encoding: Encoding,
    ) -> Result<Option<Share>, Status> {
        if self.is_small(request) {
            return Ok(self.reserve_for_small(request, encoding).await);
        }
        let is_streamed =
            matches!(encoding, Encoding::Pieces) && self.member.reader().is_list(request);
        let is_refused = validate::range(request).is_err();
        if is_streamed || is_refused || self.admit(credentials, request).await.is_err() {
            return Ok(None);
        }
        self.reserve(encoding, Op::RequestRange(request.clone())).await
    }

    /// One key is read at once, but its value may be large.
    async fn reserve_for_small(
        &self,
        request: &pb::RangeRequest,
        encoding: Encoding,
    ) -> Option<Share> {
        let weight = self.member.reader().weigh_range(request, LONG_READ);
        self.member.budget.reserve_for(weight, encoding).await
    }

    /// Waits for a share of the budget for the previous value, if the client asks for it.
    pub(crate) async fn reserve_for_put(
        &self,
        request: &pb::PutRequest,
        encoding: Encoding,
    ) -> Option<Share> {
        if !request.prev_kv {
            return None;
        }
        let previous = pb::RangeRequest { key: request.key.clone(), ..Default::default() };
        // Boxed, so that other puts do not carry its state.
        Box::pin(async move { self.reserve_for_small(&previous, encoding).await }).await
    }

    /// Waits for a share of the budget for the response to a txn.
    pub(crate) async fn reserve_for_txn(
        &self,
        credentials: &Credentials,
        request: &pb::TxnRequest,
        encoding: Encoding,
    ) -> Result<Option<Share>, Status> {
        if !self.may_delete(|reader| reader.keys_deleted_in(request)) {
            self.admit_txn(credentials, request).await?;
            return Err(fit::deletion_refusal(self.member.reader()));
        }
        if !Outline::of(request).finds {
            return Ok(None);
        }
        let weight = self.member.reader().weigh_txn(request, LONG_READ);
        if !weight.reaches(LONG_READ) {
            return Ok(self.member.budget.reserve_for(weight, encoding).await);
        }
        let is_refused = validate::txn(request, self.member.options.txn_ops_max).is_err();
        if is_refused || self.admit_txn(credentials, request).await.is_err() {
            return Ok(None);
        }
        self.reserve(encoding, Op::RequestTxn(request.clone())).await
    }

    /// Waits for a share of the budget for the deleted keys, if the client asks for them.
    pub(crate) async fn reserve_for_deletion(
        &self,
        credentials: &Credentials,
        request: &pb::DeleteRangeRequest,
        encoding: Encoding,
    ) -> Result<Option<Share>, Status> {
        let is_refused = validate::delete_range(request).is_err();
        if !is_refused && !self.may_delete(|reader| reader.keys_deleted(request)) {
            self.admit_deletion(credentials, request).await?;
            return Err(fit::deletion_refusal(self.member.reader()));
        }
        if !request.prev_kv
            || is_refused
            || self.admit_deletion(credentials, request).await.is_err()
        {
            return Ok(None);
        }
        self.reserve(encoding, Op::RequestDeleteRange(request.clone())).await
    }

    /// Whether the deletion of so many keys fits under the memory limit.
    fn may_delete(&self, keys: impl FnOnce(&Reader) -> usize) -> bool {
        let reader = self.member.reader();
        kat_core::budget::limit().is_none()
            || fit::fits(reader, keys(reader).saturating_mul(DELETED_KEY_BYTES))
    }

    /// Estimates the size of a response, up to that of the whole budget, and waits for a
    /// share. A response that cannot fit under the memory limit is refused.
    async fn reserve(&self, encoding: Encoding, request: Op) -> Result<Option<Share>, Status> {
        let (budget, reader) = (&self.member.budget, self.member.reader());
        let (max, room) = (budget.weight_max(encoding), fit::room(reader));
        let weigh = move |reader: &Reader| {
            let weight = match &request {
                Op::RequestRange(range) => reader.weigh_range(range, max),
                Op::RequestTxn(txn) => reader.weigh_txn(txn, max),
                Op::RequestDeleteRange(deletion) => reader.weigh_deletion(deletion, max),
                Op::RequestPut(_) => Weight::default(),
            };
            let held = room.map(|room| reader.footprint(&request, encoding.weight_of(room)));
            (encoding.bytes(weight), encoding.bytes(held.unwrap_or_default()))
        };
        let ((estimated, held), _) = long_read(reader, None, weigh).await?;
        if room.is_some_and(|room| held >= room) {
            return Err(fit::refusal(reader));
        }
        Ok(budget.reserve_if_large(estimated.max(held)).await)
    }

    async fn read_txn(
        &self,
        credentials: &Credentials,
        request: pb::TxnRequest,
        outline: Outline,
        share: Option<Share>,
        unsent: Option<&Unsent>,
    ) -> Result<WithShare<pb::TxnResponse>, Status> {
        // As in etcd, a txn with nested txns is never serializable.
        self.linearize_unless(outline.is_serializable && !outline.is_nested).await?;
        unsent::wait_unless_reserved(unsent, &share).await;
        let caller = self.admit_txn(credentials, &request).await?;
        let reader = self.member.reader();
        let is_small = !(outline.has_ranges || outline.is_nested)
            || !reader.weigh_txn(&request, LONG_READ).reaches(LONG_READ);
        let (response, share) = if is_small {
            (reader.txn(&request), share)
        } else {
            long_read(reader, share, move |reader| reader.txn(&request)).await?
        };
        let response = response?;
        let counters = self.member.replica.counters();
        let count = outline::ranges(&response);
        counters.ranges.inc_by(count);
        counters.txns.inc_by(u64::from(count > 1));
        self.member.check_admission_is_current(&caller)?;
        Ok((response, share))
    }

    /// Whether a txn can be served without the log. One with nested txns goes through the
    /// log while the alarm `CORRUPT` is on, because it is refused there.
    fn needs_no_log(&self, outline: Outline) -> bool {
        let is_corrupt = || {
            let alarms = self.member.reader().alarms();
            alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt)
        };
        outline.only_reads && !(outline.is_nested && is_corrupt())
    }

    /// Refuses a txn that would read so much that all writers would have to wait for it.
    async fn check_cost(
        &self,
        credentials: &Credentials,
        request: &pb::TxnRequest,
        outline: Outline,
    ) -> Result<(), Status> {
        let reader = self.member.reader();
        let is_light = !outline.has_ranges && outline.ops <= LONG_READ.looks
            || !reader.weigh_txn(request, LONG_READ).reaches(LONG_READ);
        if is_light {
            return Ok(());
        }
        self.admit_txn(credentials, request).await?;
        let keys = usize::try_from(reader.keys_total()).unwrap_or(usize::MAX);
        let looks = keys.saturating_add(TXN_LOOKS_MAX);
        let max = Weight { bytes: TXN_FOUND_BYTES_MAX, looks, ..Weight::MAX };
        let request = request.clone();
        let weigh = move |reader: &Reader| reader.weigh_txn(&request, max);
        let (weight, _) = long_read(reader, None, weigh).await?;
        if weight.reaches(max) { Err(status::TOO_MANY_OPS.into()) } else { Ok(()) }
    }

    /// Checks that the caller may read the range.
    async fn admit(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
    ) -> Result<Caller, Status> {
        let pb::RangeRequest { key, range_end, .. } = request;
        self.member
            .admit(credentials, |reader, caller| reader.may_read(caller, key, range_end))
            .await
    }

    /// Checks that the caller may carry out the txn.
    async fn admit_txn(
        &self,
        credentials: &Credentials,
        request: &pb::TxnRequest,
    ) -> Result<Caller, Status> {
        self.member.admit(credentials, |reader, caller| reader.may_txn(caller, request)).await
    }

    /// Checks that the caller may delete these keys.
    async fn admit_deletion(
        &self,
        credentials: &Credentials,
        request: &pb::DeleteRangeRequest,
    ) -> Result<Caller, Status> {
        self.member.admit(credentials, |reader, caller| reader.may_delete(caller, request)).await
    }

    /// Range.
    pub(crate) async fn range(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
        is_small: bool,
        share: Option<Share>,
        unsent: Option<&Unsent>,
    ) -> Result<WithShare<pb::RangeResponse>, Status> {
        let caller = self.begin_range(credentials, &request, &share, unsent).await?;
        self.read_range(&caller, request, is_small, share).await
    }

    /// Range, where a long list may be read while it is sent.
    pub(crate) async fn list(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
        is_small: bool,
        share: Option<Share>,
        unsent: &Unsent,
    ) -> Result<Listed, Status> {
        let caller = self.begin_range(credentials, &request, &share, Some(unsent)).await?;
        let reader = self.member.reader();
        if !is_small && reader.is_list(&request) {
            let (rows, _) =
                long_read(reader, None, move |reader| reader.range_rows(&request)).await?;
            let rows = rows?.expect("it is a list");
            self.member.check_admission_is_current(&caller)?;
            let mut frame = rows.frame();
            self.member.fill_header(&mut frame.header);
            return Ok(Listed::Rows(frame, Box::new(rows)));
        }
        let (response, share) = self.read_range(&caller, request, is_small, share).await?;
        Ok(Listed::Whole(response, share))
    }

    async fn begin_range(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
        share: &Option<Share>,
        unsent: Option<&Unsent>,
    ) -> Result<Caller, Status> {
        let is_served = request.serializable || *credentials == Credentials::Agent;
        if !is_served && self.member.is_learner() {
            return Err(status::NOT_FOR_LEARNER.into());
        }
        validate::range(request)?;
        self.linearize_unless(request.serializable).await?;
        unsent::wait_unless_reserved(unsent, share).await;
        let caller = self.admit(credentials, request).await?;
        self.member.replica.counters().ranges.inc();
        Ok(caller)
    }

    async fn read_range(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
        is_small: bool,
        share: Option<Share>,
    ) -> Result<WithShare<pb::RangeResponse>, Status> {
        let reader = self.member.reader();
        let (response, share) = if is_small {
            (reader.range(&request), share)
        } else {
            long_read(reader, share, move |reader| reader.range(&request)).await?
        };
        let mut response = response?;
        self.member.check_admission_is_current(caller)?;
        self.member.fill_header(&mut response.header);
        Ok((response, share))
    }

    /// Put.
    pub(crate) async fn put(
        &self,
        credentials: &Credentials,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        let request = store::Request::Put(request);
        if let store::Request::Put(put) = &request {
            validate::put(put)?;
        }
        self.member.check_space(credentials, &request).await?;
        let mut reply = expect_reply!(self.member.propose_as(credentials, request).await?, Put);
        self.member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// DeleteRange.
    pub(crate) async fn delete_range(
        &self,
        credentials: &Credentials,
        request: pb::DeleteRangeRequest,
        share: Option<Share>,
    ) -> Result<WithShare<pb::DeleteRangeResponse>, Status> {
        validate::delete_range(&request)?;
        let request = store::Request::DeleteRange(request);
        let (reply, share) = self.member.propose_with(credentials, request, share).await?;
        let mut reply = expect_reply!(reply, DeleteRange);
        self.member.fill_header(&mut reply.header);
        Ok((reply, share))
    }

    /// Txn.
    pub(crate) async fn txn(
        &self,
        credentials: &Credentials,
        request: pb::TxnRequest,
        share: Option<Share>,
        unsent: Option<&Unsent>,
    ) -> Result<WithShare<pb::TxnResponse>, Status> {
        let outline = Outline::of(&request);
        let request = store::Request::Txn(request);
        if let store::Request::Txn(txn) = &request {
            validate::txn(txn, self.member.options.txn_ops_max)?;
        }
        self.member.check_space(credentials, &request).await?;
        let (mut reply, share) = match request {
            store::Request::Txn(txn) if self.needs_no_log(outline) => {
                self.read_txn(credentials, txn, outline, share, unsent).await?
            }
            request => {
                if let store::Request::Txn(txn) = &request {
                    self.check_cost(credentials, txn, outline).await?;
                }
                let (reply, share) = self.member.propose_with(credentials, request, share).await?;
                (expect_reply!(reply, Txn), share)
            }
        };
        self.member.fill_header(&mut reply.header);
        Ok((reply, share))
    }
}

/// Makes the next piece of a stream once its connection has room for it. The piece counts as
/// unsent until it is encoded.
async fn next_piece(
    mut pieces: RangeStream,
    unsent: Option<Arc<Unsent>>,
    bytes_target: usize,
    flow: Flow,
) -> Result<Option<(pb::RangeResponse, RangeStream, Option<Claim>)>, Status> {
    // A piece ends with the value that makes it larger than twice the target.
    let bytes_max = bytes_target.saturating_mul(3);
    let room = match unsent {
        Some(unsent) => Some(unsent.reserve(bytes_max).await),
        None => None,
    };
    let made = read_piece(flow, move || {
        let Some(piece) = pieces.next_piece()? else { return Ok(None) };
        // The rest of the room is given back.
        let claim = room.map(|mut room| room.take(piece.encoded_len()));
        Ok(Some((piece, pieces, claim)))
    });
    made.await.map_err(|error| Status::internal(error.to_string()))?
}

/// The calls that tonic serves.
#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        SharedTally::describe(&request, Demand::range);
        let (credentials, unsent) = (Credentials::of(&request), Unsent::of(&request));
        let request = request.into_inner();
        let is_small = self.is_small(&request);
        let share = self.reserve_for_range(&credentials, &request, Encoding::Compressed).await?;
        let (response, share) =
            KvService::range(self, &credentials, request, is_small, share, unsent.as_deref())
                .await?;
        Ok(with_share(response, share))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        SharedTally::describe(&request, Demand::put);
        let credentials = Credentials::of(&request);
        let share = self.reserve_for_put(request.get_ref(), Encoding::Compressed).await;
        Ok(with_share(KvService::put(self, &credentials, request.into_inner()).await?, share))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let tally = SharedTally::describe(&request, Demand::delete);
        let (credentials, request) = (Credentials::of(&request), request.into_inner());
        let share = self.reserve_for_deletion(&credentials, &request, Encoding::Compressed).await?;
        let (response, share) = KvService::delete_range(self, &credentials, request, share).await?;
        tally.with(|tally| tally.demand.on_deleted(response.deleted));
        Ok(with_share(response, share))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let tally = SharedTally::describe(&request, Demand::txn);
        let (credentials, unsent) = (Credentials::of(&request), Unsent::of(&request));
        let request = request.into_inner();
        let share = self.reserve_for_txn(&credentials, &request, Encoding::Compressed).await?;
        let (response, share) =
            KvService::txn(self, &credentials, request, share, unsent.as_deref()).await?;
        tally.with(|tally| tally.demand.on_txn(&response));
        Ok(with_share(response, share))
    }

    type RangeStreamStream = Pieces;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Pieces>, Status> {
        SharedTally::describe(&request, Demand::range);
        let (credentials, unsent) = (Credentials::of(&request), Unsent::of(&request));
        let request = request.into_inner();
        validate::range_stream(&request)?;
        self.linearize_unless(request.serializable).await?;
        let caller = Arc::new(self.admit(&credentials, &request).await?);
        self.member.replica.counters().ranges.inc();
        let bytes_target = self.member.options.request_bytes_max;
        let begin = move |reader: &Reader| reader.range_stream(&request, bytes_target);
        let (pieces, _) = long_read(self.member.reader(), None, begin).await?;
        let pieces = pieces?;
        let member = Arc::clone(&self.member);
        let (call, flow) = (Arc::clone(&self.stream), Flow::current());
        let pieces = stream::try_unfold(pieces, move |pieces| {
            let (member, caller) = (Arc::clone(&member), Arc::clone(&caller));
            let unsent = unsent.clone();
            async move {
                let next = next_piece(pieces, unsent, bytes_target, flow).await?;
                // The claim ends with this block: then the piece is encoded, and its body counts.
                let Some((mut piece, rest, _claim)) = next else { return Ok(None) };
                member.check_admission_is_current(&caller)?;
                if piece.header.is_some() {
                    member.fill_header(&mut piece.header);
                }
                let response = pb::RangeStreamResponse { range_response: Some(piece) };
                Ok(Some((response, rest)))
            }
        });
        let pieces: Pieces = Box::pin(pieces.inspect_ok(move |_| call.sent.inc()));
        let mut response = Response::new(pieces);
        response.extensions_mut().insert(CountsAhead);
        Ok(response)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.member.may_administer(&Credentials::of(&request)).await?;
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        let request = store::Request::Compact(pb::CompactionRequest { revision, physical });
        let mut reply = expect_reply!(self.member.propose(request).await?, Compact);
        if physical {
            self.member.replica.purged(revision).await;
        }
        self.member.fill_header(&mut reply.header);
        Ok(Response::new(reply))
    }
}
