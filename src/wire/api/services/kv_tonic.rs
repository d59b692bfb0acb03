//! The calls of the service `KV` that tonic serves: compressed ones, RangeStream and Compact.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use prost::encoding::encoded_len_varint;
use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::subject::CallLoadLabel;
use crate::api::load::tally::SharedTally;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::{BudgetShare, ResponseEncoding, response_with_budget_share};
use crate::api::memory::chunks::{begin_grpc_message, compress_grpc_message, write_field_header};
use crate::api::memory::unsent::{SelfReservingStreamMarker, UnsentBytes};
use crate::api::services::encoded::{self, EncodedChunkStream, PlaceholderStream};
use crate::api::services::kv::KvService;
use crate::api::services::kv_call::KvCall;
use crate::api::services::long_read::{run_long_read, spawn_chunk_read};
use crate::api::services::validate;
use kat_core::budget;
use kat_core::store::{self, Caller, Operation, RangeStream, Reader};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_server::Kv;
use kat_proto::etcdserverpb::range_request::SortTarget;

/// The most bytes that precede the keys in a message of a RangeStream: the gRPC prefix (5), the tag
/// and length of its only field (6), and a response header of four numbers (46).
const HEAD_BYTES_MAX: usize = 57;
/// The number of the field `range_response` in a `RangeStreamResponse`.
const RANGE_RESPONSE_FIELD: u32 = 1;

/// Serves a call with the function of its method.
macro_rules! serve {
    ($service:expr, $method:ident, $request:expr) => {{
        let invalid = |_: &_| CallLoadLabel::without_key("invalid");
        let tally = SharedTally::label_request(&$request, invalid);
        let mut describe = |subject| _ = tally.with_locked(|tally| tally.subject = subject);
        let credentials = Credentials::from_request(&$request);
        let unsent = UnsentBytes::from_request(&$request);

        let mut call = KvCall::new(&credentials, ResponseEncoding::Compressed);
        call.unsent = unsent.as_deref();
        call.describe = Some(&mut describe);

        let response = KvService::$method($service, &mut call, $request.into_inner()).await?;
        response_with_budget_share(response, call.share)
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
        SharedTally::label_request(&request, CallLoadLabel::for_range_request);
        let credentials = Credentials::from_request(&request);
        let unsent = UnsentBytes::from_request(&request);
        let is_compressed = encoded::wants_compressed_response(&request);
        let request = request.into_inner();
        validate::check_range_stream(&request)?;

        let call = &mut KvCall::new(&credentials, ResponseEncoding::Compressed);
        let member = Arc::clone(&self.member);
        if request.sort_target() != SortTarget::Key {
            // A sort holds the whole result in memory, so it is sent as one message and reserves
            // memory like a Range.
            call.unsent = unsent.as_deref();
            let (mut whole, _) = KvService::range(self, call, request).await?;

            let encode = move |_: &Reader| {
                let kvs = pb::RangeResponse { kvs: take(&mut whole.kvs), ..Default::default() };
                // The zeros leave room for the message's head, which is written after the keys.
                let mut buffer = vec![0; HEAD_BYTES_MAX];
                buffer.reserve_exact(kvs.encoded_len() + whole.encoded_len());
                kvs.encode_raw(&mut buffer);
                finish_range_stream_message(&member, &whole, buffer, is_compressed)
            };
            let (message, share) =
                run_long_read(self.member.reader(), call.share.take(), encode).await?;
            return Ok(encoded::self_encoded_response(into_chunk_stream(message?, share)));
        }

        let caller = self
            .linearize_and_authorize(call, Operation::Range(&request), !request.serializable)
            .await?;
        member.replica.counters().ranges.inc();

        let bytes_target = budget::scaled(member.options.request_bytes_max);
        let begin = move |reader: &Reader| reader.range_stream(&request, bytes_target);
        let pieces = run_long_read(member.reader(), None, begin).await?.0?;

        let call =
            Arc::new(RangeStreamCall { member, caller, unsent, bytes_target, is_compressed });
        let messages =
            stream::try_unfold(pieces, move |pieces| Arc::clone(&call).next_message(pieces));
        let mut response = encoded::self_encoded_response(messages.try_flatten().boxed());
        // `next_message` reserves the unsent bytes itself, before it builds each message.
        response.extensions_mut().insert(SelfReservingStreamMarker);
        Ok(response)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.member.check_admin_linearized(&Credentials::from_request(&request)).await?;
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        let request = store::Request::Compact(pb::CompactionRequest { revision, physical });
        let mut reply = expect_reply!(self.member.propose_as_server(request).await?, Compact);

        if physical {
            self.member.replica.purged(revision).await;
        }
        self.member.fill_header(&mut reply.header);
        Ok(Response::new(reply))
    }
}

/// The state of an open `RangeStream` call.
struct RangeStreamCall {
    member: Arc<Member>,
    caller: Caller,
    unsent: Option<Arc<UnsentBytes>>,
    bytes_target: usize,
    is_compressed: bool,
}

impl RangeStreamCall {
    /// Builds the next `RangeStream` message once the client has read enough; `None` at the end.
    /// Under a memory limit, the message also reserves memory from the response budget, because any
    /// number of connections may be ready at once.
    async fn next_message(
        self: Arc<Self>,
        mut pieces: RangeStream,
    ) -> Result<Option<(EncodedChunkStream, RangeStream)>, Status> {
        // A piece ends with the value that makes it larger than twice the target.
        let bytes_max = self.bytes_target.saturating_mul(3);
        let _room = match &self.unsent {
            Some(unsent) => Some(unsent.reserve_stream_message(bytes_max).await),
            None => None,
        };

        let member = Arc::clone(&self.member);
        let share = async move {
            if member.pool.is_some() {
                Some(member.budget.reserve(2 * (bytes_max + member.message_bytes_max())).await)
            } else {
                None
            }
        };

        spawn_chunk_read(share, move |share| {
            // The zeros leave room for the message's head, which is written after the keys.
            let mut buffer = vec![0; HEAD_BYTES_MAX];
            let Some(piece) = pieces.next_encoded_piece(&mut buffer)? else { return Ok(None) };
            // The permissions may have changed since the stream began.
            self.member.check_auth_revision(&self.caller)?;
            let message =
                finish_range_stream_message(&self.member, &piece, buffer, self.is_compressed)?;
            Ok(Some((into_chunk_stream(message, share), pieces)))
        })
        .await
    }
}

/// Completes a message of a RangeStream around its keys, without copying them. `buffer` has
/// `HEAD_BYTES_MAX` free bytes and then the encoded keys; `piece` has the other fields.
fn finish_range_stream_message(
    member: &Member,
    piece: &pb::RangeResponse,
    mut buffer: Vec<u8>,
    is_compressed: bool,
) -> Result<Bytes, Status> {
    let pb::RangeResponse { mut header, more, count, .. } = *piece;
    if header.is_some() {
        member.fill_header(&mut header);
    }
    // The fields are encoded in the order of their numbers, and the keys are in the middle.
    let before_kvs = pb::RangeResponse { header, ..Default::default() };
    let after_kvs = pb::RangeResponse { more, count, ..Default::default() };
    buffer.reserve_exact(after_kvs.encoded_len());
    after_kvs.encode_raw(&mut buffer);

    // The head has the lengths, so it is written last, right before the keys.
    let piece_bytes = before_kvs.encoded_len() + buffer.len() - HEAD_BYTES_MAX;
    // The message has one field: a tag of one byte, the length, and the piece.
    let message_bytes = 1 + encoded_len_varint(piece_bytes as u64) + piece_bytes;
    let mut head = begin_grpc_message(message_bytes, HEAD_BYTES_MAX)?;
    write_field_header(RANGE_RESPONSE_FIELD, piece_bytes, &mut head);
    before_kvs.encode_raw(&mut head);
    let start = HEAD_BYTES_MAX - head.len();
    buffer[start..HEAD_BYTES_MAX].copy_from_slice(&head);

    member.metrics.calls.get("/etcdserverpb.KV/RangeStream").sent.inc();

    // The memory budget counts only the length, and the buffer may have doubled as it was filled.
    buffer.shrink_to_fit();
    let message = Bytes::from(buffer).slice(start..);
    if is_compressed { compress_grpc_message(&message) } else { Ok(message) }
}

/// Returns an encoded message as a stream of chunks, which holds the memory reservation `share`
/// until they are sent.
fn into_chunk_stream(message: Bytes, share: Option<BudgetShare>) -> EncodedChunkStream {
    match share {
        Some(share) => share.into_response(message).into_stream().boxed(),
        None => stream::iter([Ok(message)]).boxed(),
    }
}
