//! Serves Put, Range, Txn and DeleteRange without tonic, which would take a third of the
//! processor time of a small call.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::api::client::Credentials;
use crate::api::grpc::dispatch::GrpcResponse;
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::request;
use crate::api::grpc::request_log::{CallStart, RequestLog};
use crate::api::grpc::response;
use crate::api::grpc::services::Services;
use crate::api::load::tally::{CallTally, ConnectionAccount};
use crate::api::memory::budget::{BudgetShare, ResponseBudget, ResponseEncoding};
use crate::api::memory::unsent::{self, UnsentBytes};
use crate::api::methods::DirectMethod;
use crate::api::services::kv_call::{KvCall, ResponseMemory};
use crate::api::services::listing::RowStream;
use crate::api::services::txn_size;
use kat_core::store::RangeRows;
use kat_core::tasks::boxed;
use kat_proto::etcdserverpb::response_op::Response as Reply;

/// The memory, in bytes, that the decoded operations of a txn may use without a reservation.
const UNRESERVED_TXN_BYTES_MAX: usize = 4 << 10;

/// The state of one Put, Range, Txn or DeleteRange call that is served without tonic.
struct DirectCall<'a> {
    services: &'a Services,
    caller: &'a Credentials,
    /// The memory budget for large responses; `None` for the agent's calls if there is no memory
    /// limit.
    budget: Option<&'a ResponseBudget>,
    /// The connection's counter of unsent bytes, and its load account.
    unsent: &'a Arc<UnsentBytes>,
    account: &'a Arc<ConnectionAccount>,
    start: CallStart,
    message: Bytes,
    tally: CallTally<&'a ConnectionAccount>,
    /// The memory reserved for the response.
    share: Option<BudgetShare>,
    held: Option<ResponseMemory>,
}

/// The counters of the connection on which a call has arrived.
pub(crate) struct ConnectionCounters<'a> {
    pub(crate) unsent: &'a Arc<UnsentBytes>,
    pub(crate) account: &'a Arc<ConnectionAccount>,
}

/// Decodes the request of a call, and passes it to the function of its method.
macro_rules! serve {
    ($this:ident, $method:ident, $encoding:ident) => {{
        let request = request::decode($this.message.clone())?;
        let mut describe = |subject| $this.tally.subject = subject;
        let mut call = KvCall::new($this.caller, ResponseEncoding::$encoding);
        call.unsent = Some(&**$this.unsent);
        call.has_budget = $this.budget.is_some();
        call.describe = Some(&mut describe);

        let response = $this.services.keys.$method(&mut call, request).await?;

        // The reservations must outlive `call`: the response is not encoded yet.
        $this.share = call.share;
        $this.held = call.held;
        response
    }};
}

impl Services {
    /// Serves a KV call without tonic. With `has_budget`, a large response reserves its memory from
    /// the response budget.
    pub(crate) async fn serve_without_tonic(
        &self,
        method: DirectMethod,
        request: Box<http::Request<InboundBody>>,
        start: CallStart,
        has_budget: bool,
        connection: ConnectionCounters<'_>,
    ) -> GrpcResponse {
        let ConnectionCounters { unsent, account } = connection;
        let member = &*self.member;

        // Read the credentials even while authentication is off: this member may lag, and learn
        // before its read that authentication is on.
        let caller = Credentials::from_headers(request.headers(), request.extensions());

        // The tally exists before the message is read, so that a malformed or cancelled call counts
        // too. The service replaces the label `invalid` once the request is decoded.
        let mut call = DirectCall {
            services: self,
            caller: &caller,
            budget: has_budget.then_some(&member.budget),
            unsent,
            account,
            share: None,
            held: None,
            start,
            message: Bytes::new(),
            tally: CallTally::new(
                account,
                caller.verified_user_slot().cloned(),
                "invalid",
                start.began,
            ),
        };

        let outcome = async {
            let body = request.into_body();
            let bytes_max = member.message_bytes_max();
            // The gateway has reserved the memory of its request.
            let is_from_gateway = matches!(body, InboundBody::Gateway(_));
            let intake = if is_from_gateway { None } else { unsent.intake.as_ref() };
            // `_held` keeps the request's memory reserved while the call runs.
            let (message, _held) = request::read_first_message(body, bytes_max, intake).await?;

            member.metrics.received_bytes.inc_by(message.len() as u64);
            call.tally.bytes_in = message.len();
            call.message = message;

            match method {
                DirectMethod::Put => call.put().await,
                DirectMethod::Range => call.range().await,
                // Boxed, because these two futures are larger, and would enlarge every call's
                // future.
                DirectMethod::Txn => boxed(call.txn()).await,
                DirectMethod::DeleteRange => boxed(call.delete_range()).await,
            }
        }
        .await;

        // A successful call has recorded and logged itself, with the size of its response.
        outcome.unwrap_or_else(|status| {
            let took = call.tally.record_completion(0);
            if took > member.options.slow_after {
                start.log_if_slow(member, method.path(), took, || call.tally.slow_call_labels());
            }
            status.into_http()
        })
    }
}

impl DirectCall<'_> {
    async fn put(&mut self) -> Result<GrpcResponse, Status> {
        let response = serve!(self, put, Whole);
        self.record_load(response.encoded_len()).log_put(&response);
        Ok(self.encode_response(response, Reply::ResponsePut).await)
    }

    /// Serves a Range call, and streams the keys of a long list from the store.
    async fn range(&mut self) -> Result<GrpcResponse, Status> {
        let (response, rows) = serve!(self, range, Pieces);

        let Some(rows) = rows else {
            self.record_load(response.encoded_len()).log_range_response(&response);
            let kind = Reply::ResponseRange;
            // The response takes over the memory that the service has reserved for it.
            let share = self.share.take();
            return Ok(response::respond_chunked(response, kind, self.budget, share).await);
        };

        // The response has no keys yet: they are read from the store while the client receives
        // them.
        let bytes = rows.bytes();
        let longest = rows.longest();
        self.record_load(response.encoded_len() + bytes).log_streamed_range(&response, &rows);

        let member = Arc::clone(&self.services.member);
        let unsent = Some(Arc::clone(self.unsent));
        let listing =
            RowStream { rows: *rows, read: RangeRows::read, bytes, longest, member, unsent };

        let tally = self.tally.for_streamed_rest(Arc::clone(self.account));
        let held = self.held.take();
        Ok(response::stream_range_response(&response, listing, move || {
            // Hold the memory of the response's chunks until the last chunk is sent.
            let _held = &held;
            // The bytes were counted above, so this adds only the CPU time used since then.
            tally.count_sent_bytes(0);
        }))
    }

    async fn txn(&mut self) -> Result<GrpcResponse, Status> {
        // The operations are counted first, because decoding multiplies their size.
        let ops_max = self.services.member.options.txn_ops_max;
        let decoded_bytes = txn_size::check_encoded_txn(&self.message, ops_max)?;
        let _held = match &self.unsent.intake {
            Some(intake) if decoded_bytes > UNRESERVED_TXN_BYTES_MAX => {
                Some(intake.reserve_or_refuse(decoded_bytes)?)
            }
            _ => None,
        };

        let response = serve!(self, txn, Pieces);
        self.record_load(response.encoded_len()).log_txn(&response);
        Ok(self.encode_response(response, Reply::ResponseTxn).await)
    }

    async fn delete_range(&mut self) -> Result<GrpcResponse, Status> {
        let response = serve!(self, delete_range, Pieces);
        self.record_load(response.encoded_len()).log_delete_range(&response);
        Ok(self.encode_response(response, Reply::ResponseDeleteRange).await)
    }

    /// Records the call, with a response of `bytes` bytes, in the load statistics. Returns the
    /// logger that writes the call's slow-request lines.
    fn record_load(&mut self, bytes: usize) -> RequestLog<'_> {
        let took = self.tally.record_completion(bytes);
        let DirectCall { services, start, message, tally, .. } = &*self;
        RequestLog { member: &services.member, start: *start, took, message, tally }
    }

    /// Encodes a response once the client has read enough of the earlier ones.
    async fn encode_response<M: prost::Message>(
        &mut self,
        response: M,
        kind: fn(M) -> Reply,
    ) -> GrpcResponse {
        unsent::await_capacity_unless_reserved(Some(self.unsent), &self.share).await;
        response::respond_chunked(response, kind, self.budget, self.share.take()).await
    }
}
