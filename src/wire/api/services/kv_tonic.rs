//! The calls of the service `KV` that tonic serves: compressed ones, RangeStream and Compact.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::subject::CallSubject;
use crate::api::load::tally::SharedTally;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::{BudgetShare, Encoding, with_share};
use crate::api::memory::chunks::encode;
use crate::api::memory::unsent::{ReservesOwnBytes, UnsentBytes};
use crate::api::services::encoded::{self, Chunks, PlaceholderStream};
use crate::api::services::kv::KvService;
use crate::api::services::kv_call::KvCall;
use crate::api::services::long_read::{long_read, read_chunk};
use crate::api::services::validate;
use kat_core::budget;
use kat_core::store::{self, Caller, Operation, RangeStream, Reader};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_server::Kv;
use kat_proto::etcdserverpb::range_request::SortTarget;

/// Serves a call with the function of its method.
macro_rules! serve {
    ($service:expr, $method:ident, $request:expr) => {{
        let tally = SharedTally::describe(&$request, |_| CallSubject::named("invalid"));
        let mut describe = |subject| _ = tally.with(|tally| tally.subject = subject);
        let (credentials, unsent) = (Credentials::of(&$request), UnsentBytes::of(&$request));
        let mut call = KvCall::new(&credentials, Encoding::Compressed);
        call.unsent = unsent.as_deref();
        call.describe = Some(&mut describe);
        let response = KvService::$method($service, &mut call, $request.into_inner()).await?;
        with_share(response, call.share)
    }};
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        Ok(serve!(self, range, request).map(|(response, _)| response))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        Ok(serve!(self, put, request))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Ok(serve!(self, delete_range, request))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        Ok(serve!(self, txn, request))
    }

    type RangeStreamStream = PlaceholderStream<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        SharedTally::describe(&request, CallSubject::range);
        let (credentials, unsent) = (Credentials::of(&request), UnsentBytes::of(&request));
        let (is_compressed, request) = (encoded::is_compressed(&request), request.into_inner());
        validate::range_stream(&request)?;
        let (call, member) =
            (&mut KvCall::new(&credentials, Encoding::Compressed), Arc::clone(&self.member));
        if request.sort_target() != SortTarget::Key {
            // A sort holds the whole result in memory, so it is sent as one message and reserves
            // memory like a Range.
            call.unsent = unsent.as_deref();
            let (whole, _) = KvService::range(self, call, request).await?;
            let encode = move |_: &Reader| encode_piece(&member, whole, is_compressed);
            let (message, share) =
                long_read(self.member.reader(), call.share.take(), encode).await?;
            return Ok(encoded::respond(chunks_of(message?, share)));
        }
        let caller =
            self.begin_read(call, Operation::Range(&request), !request.serializable).await?;
        member.replica.counters().ranges.inc();
        let bytes_target = budget::scaled(member.options.request_bytes_max);
        let begin = move |reader: &Reader| reader.range_stream(&request, bytes_target);
        let pieces = long_read(member.reader(), None, begin).await?.0?;
        let call = Arc::new(StreamCall { member, caller, unsent, bytes_target, is_compressed });
        let messages = stream::try_unfold(pieces, move |pieces| Arc::clone(&call).next(pieces));
        let mut response = encoded::respond(messages.try_flatten().boxed());
        response.extensions_mut().insert(ReservesOwnBytes);
        Ok(response)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.member.may_administer_now(&Credentials::of(&request)).await?;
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

/// The state of an open `RangeStream` call.
struct StreamCall {
    member: Arc<Member>,
    caller: Caller,
    unsent: Option<Arc<UnsentBytes>>,
    bytes_target: usize,
    is_compressed: bool,
}

impl StreamCall {
    /// Builds the next `RangeStream` message once the client has read enough; `None` at the end.
    /// Under a memory limit, the message also reserves memory from the response budget, because any
    /// number of connections may be ready at once.
    async fn next(
        self: Arc<Self>,
        mut pieces: RangeStream,
    ) -> Result<Option<(Chunks, RangeStream)>, Status> {
        // A piece ends with the value that makes it larger than twice the target.
        let bytes_max = self.bytes_target.saturating_mul(3);
        let _room = match &self.unsent {
            Some(unsent) => Some(unsent.reserve(bytes_max).await),
            None => None,
        };
        let member = Arc::clone(&self.member);
        let share = async move {
            member.pool.as_ref()?;
            Some(member.budget.reserve(2 * (bytes_max + member.message_bytes_max())).await)
        };
        read_chunk(share, move |share| {
            let Some(piece) = pieces.next_piece()? else { return Ok(None) };
            self.member.check_admission_is_current(&self.caller)?;
            let message = encode_piece(&self.member, piece, self.is_compressed)?;
            Ok(Some((chunks_of(message, share), pieces)))
        })
        .await
    }
}

/// Encodes one message of a RangeStream.
fn encode_piece(
    member: &Member,
    mut piece: pb::RangeResponse,
    is_compressed: bool,
) -> Result<Bytes, Status> {
    if piece.header.is_some() {
        member.fill_header(&mut piece.header);
    }
    member.metrics.calls.get("/etcdserverpb.KV/RangeStream").sent.inc();
    encode(&pb::RangeStreamResponse { range_response: Some(piece) }, is_compressed)
}

/// Returns an encoded message as a stream of chunks, which holds the memory reservation `share`
/// until they are sent.
fn chunks_of(message: Bytes, share: Option<BudgetShare>) -> Chunks {
    match share {
        Some(share) => share.send(message).into_stream().boxed(),
        None => stream::iter([Ok(message)]).boxed(),
    }
}
