//! Serves Put, Range, Txn and DeleteRange without tonic, which would take a third of the
//! processor time of a small call.
//!
//! A put or a txn has two halves, before and after its commit. Each half has a large future, which
//! usually ends at once, so the next call reuses its memory while that is in the processor's cache.
//! In between, thousands of calls keep only a [`DirectCall`] and a [`SubmittedWrite`] each.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::api::client::{ClientInfo, Credentials};
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::request;
use crate::api::grpc::request_log::{CallStart, RequestLog};
use crate::api::grpc::response::{self, Answer, Body};
use crate::api::grpc::services::Services;
use crate::api::load::tally::{CallTally, ConnectionAccount};
use crate::api::member::{SubmittedWrite, expect_reply};
use crate::api::memory::budget::{BudgetShare, ResponseBudget, ResponseEncoding};
use crate::api::memory::intake::RequestMemory;
use crate::api::memory::unsent::{self, UnsentBytes};
use crate::api::methods::DirectMethod;
use crate::api::services::kv::{StartedTxn, TxnEnding};
use crate::api::services::kv_call::{KvCall, ResponseMemory};
use crate::api::services::listing::RowStream;
use crate::api::services::txn_size;
use kat_core::store::{self, RangeRows};
use kat_core::tasks::boxed;
use kat_proto::etcdserverpb::response_op::Response as Reply;
use kat_proto::etcdserverpb::{RangeResponse, TxnResponse};

/// The memory, in bytes, that the decoded operations of a txn may use without a reservation.
const UNRESERVED_TXN_BYTES_MAX: usize = 4 << 10;

/// The state of one Put, Range, Txn or DeleteRange call that is served without tonic.
pub(super) struct DirectCall<'a> {
    services: &'a Services,
    caller: Credentials,
    /// The memory budget for large responses; `None` for the agent's calls if there is no memory
    /// limit.
    budget: Option<&'a ResponseBudget>,
    connection: ConnectionCounters<'a>,
    pub(super) start: CallStart,
    /// The body of the request, until its message is read.
    body: Option<InboundBody>,
    message: Bytes,
    tally: CallTally<&'a ConnectionAccount>,
    /// Under a memory limit, the reservations of the request and of a small response.
    request_memory: Vec<RequestMemory>,
    response_memory: Option<ResponseMemory>,
    /// Set while a txn waits for its commit.
    txn: Option<TxnEnding>,
}

/// The result of the first half of a call.
pub(super) enum Progress {
    Answered(Answer),
    /// The call ends with [`DirectCall::finish`].
    Submitted(SubmittedWrite),
}

/// The counters of the connection on which a call has arrived.
pub(crate) struct ConnectionCounters<'a> {
    pub(crate) unsent: &'a Arc<UnsentBytes>,
    pub(crate) account: &'a Arc<ConnectionAccount>,
}

/// Decodes the request of a call, and passes it to a function of the service. Yields its result,
/// and the reservation of a large response, which must outlive the encoding.
macro_rules! serve {
    ($this:ident, $method:ident, $encoding:ident) => {{
        let mut describe = |subject| $this.tally.subject = subject;
        let mut call = KvCall::new(&$this.caller, ResponseEncoding::$encoding);
        call.unsent = Some(&**$this.connection.unsent);
        call.has_budget = $this.budget.is_some();
        call.describe = Some(&mut describe);

        let request = request::decode($this.message.clone())?;
        let response = $this.services.keys.$method(&mut call, request).await?;
        $this.response_memory = call.held;
        (response, call.share)
    }};
}

impl<'a> DirectCall<'a> {
    /// Begins a call. With a `budget`, a large response reserves its memory there.
    pub(super) fn new(
        services: &'a Services,
        client: &ClientInfo,
        connection: ConnectionCounters<'a>,
        budget: Option<&'a ResponseBudget>,
        request: Box<http::Request<InboundBody>>,
    ) -> DirectCall<'a> {
        // Read the credentials even while authentication is off: this member may lag, and learn
        // before its read that authentication is on.
        let caller = client.credentials(request.headers());
        let start = CallStart::now(client.remote);

        // The tally exists before the message is read, so that a malformed or cancelled call counts
        // too. The service replaces the label `invalid` once the request is decoded.
        let user = caller.verified_user_slot().cloned();
        let tally = CallTally::new(&**connection.account, user, "invalid", start.began);

        DirectCall {
            services,
            caller,
            budget,
            connection,
            start,
            body: Some(request.into_body()),
            message: Bytes::new(),
            tally,
            request_memory: Vec::new(),
            response_memory: None,
            txn: None,
        }
    }

    /// Reads the request of the call, and answers it or hands it to raft.
    pub(super) async fn begin(&mut self, method: DirectMethod) -> Progress {
        let progress = self.try_begin(method).await;
        progress.unwrap_or_else(|status| Progress::Answered(self.fail(method, status)))
    }

    async fn try_begin(&mut self, method: DirectMethod) -> Result<Progress, Status> {
        self.read_message().await?;
        match method {
            DirectMethod::Put => Ok(Progress::Submitted(serve!(self, start_put, Whole).0)),
            DirectMethod::Range => self.range().await.map(Progress::Answered),
            // Boxed, because these two futures are larger, and would enlarge every call's future.
            DirectMethod::Txn => boxed(self.begin_txn()).await,
            DirectMethod::DeleteRange => boxed(self.delete_range()).await.map(Progress::Answered),
        }
    }

    /// Waits until the call's write is applied, and answers the call.
    pub(super) async fn finish(&mut self, write: &mut SubmittedWrite) -> Answer {
        let method = if self.txn.is_some() { DirectMethod::Txn } else { DirectMethod::Put };
        let mut share = None;
        let answering = match write.applied(&self.services.member, &mut share).await {
            Ok(reply) => boxed(self.answer_write(reply, share)),
            Err(status) => return self.fail(method, status),
        };
        answering.await.unwrap_or_else(|status| self.fail(method, status))
    }

    /// Records and logs a call that has failed. A successful one does so itself, with the size of
    /// its response.
    fn fail(&mut self, method: DirectMethod, status: Status) -> Answer {
        let member = &self.services.member;
        let took = self.tally.record_completion(0);
        if took > member.options.slow_after {
            self.start.log_if_slow(member, method.path(), took, || self.tally.slow_call_labels());
        }
        status.into()
    }

    /// Reads the message of the request. Its memory stays reserved while the call runs.
    async fn read_message(&mut self) -> Result<(), Status> {
        let member = &self.services.member;
        let body = self.body.take().expect("a call is served once");

        // The gateway has reserved the memory of its request.
        let is_from_gateway = matches!(body, InboundBody::Gateway(_));
        let intake = if is_from_gateway { None } else { self.connection.unsent.intake.as_ref() };
        let (message, held) =
            request::read_first_message(body, member.message_bytes_max(), intake).await?;

        member.metrics.received_bytes.inc_by(message.len() as u64);
        self.tally.bytes_in = message.len();
        self.message = message;
        self.request_memory.extend(held);
        Ok(())
    }

    /// Answers a put or a txn that was applied.
    async fn answer_write(
        &mut self,
        reply: store::Reply,
        share: Option<BudgetShare>,
    ) -> Result<Answer, Status> {
        let keys = &self.services.keys;
        if let Some(ending) = self.txn.take() {
            let relabel = |label| self.tally.subject = label;
            let response = keys.txn_response(ending, expect_reply!(reply, Txn), relabel)?;
            return self.answer_txn(response, share).await;
        }

        let response = keys.put_response(reply);
        self.record_load(response.encoded_len()).log_put(&response);
        self.encode_write_response(response, Reply::ResponsePut, share).await
    }

    /// Serves a Range call, and streams the keys of a long list from the store.
    async fn range(&mut self) -> Result<Answer, Status> {
        let ((response, rows), share) = serve!(self, range, Pieces);
        if let Some(rows) = rows {
            return Ok(self.stream_range(&response, *rows).into());
        }

        self.record_load(response.encoded_len()).log_range_response(&response);
        response::answer(response, Reply::ResponseRange, self.budget, share).await
    }

    /// Returns a response whose keys are read from the store while the client receives them.
    /// `frame` is the response without its keys.
    fn stream_range(&mut self, frame: &RangeResponse, rows: RangeRows) -> http::Response<Body> {
        let bytes = rows.bytes();
        let longest = rows.longest();
        self.record_load(frame.encoded_len() + bytes).log_streamed_range(frame, &rows);

        let member = Arc::clone(&self.services.member);
        let unsent = Some(Arc::clone(self.connection.unsent));
        let listing = RowStream { rows, read: RangeRows::read, bytes, longest, member, unsent };

        let held = self.response_memory.take();
        let tally = self.tally.for_streamed_rest(Arc::clone(self.connection.account));
        response::stream_range_response(frame, listing, move || {
            // Hold the memory of the response's chunks until the last chunk is sent.
            let _held = &held;
            // The bytes were counted above, so this adds only the CPU time used since then.
            tally.count_sent_bytes(0);
        })
    }

    async fn begin_txn(&mut self) -> Result<Progress, Status> {
        // The operations are counted first, because decoding multiplies their size.
        let ops_max = self.services.member.options.txn_ops_max;
        let decoded_bytes = txn_size::check_encoded_txn(&self.message, ops_max)?;
        if let Some(intake) = &self.connection.unsent.intake
            && decoded_bytes > UNRESERVED_TXN_BYTES_MAX
        {
            self.request_memory.push(intake.reserve_or_refuse(decoded_bytes)?);
        }

        let (started, share) = serve!(self, start_txn, Pieces);
        match started {
            StartedTxn::Read(response) => {
                self.answer_txn(response, share).await.map(Progress::Answered)
            }
            StartedTxn::Submitted(write, ending) => {
                self.txn = Some(ending);
                Ok(Progress::Submitted(write))
            }
        }
    }

    async fn answer_txn(
        &mut self,
        response: TxnResponse,
        share: Option<BudgetShare>,
    ) -> Result<Answer, Status> {
        self.record_load(response.encoded_len()).log_txn(&response);
        self.encode_write_response(response, Reply::ResponseTxn, share).await
    }

    async fn delete_range(&mut self) -> Result<Answer, Status> {
        let (response, share) = serve!(self, delete_range, Pieces);
        self.record_load(response.encoded_len()).log_delete_range(&response);
        self.encode_write_response(response, Reply::ResponseDeleteRange, share).await
    }

    /// Records the call, with a response of `bytes` bytes, in the load statistics. Returns the
    /// logger that writes the call's slow-request lines.
    fn record_load(&mut self, bytes: usize) -> RequestLog<'_> {
        let took = self.tally.record_completion(bytes);
        let DirectCall { services, start, message, tally, .. } = &*self;
        RequestLog { member: &services.member, start: *start, took, message, tally }
    }

    /// Encodes a response once the client has read enough of the earlier ones. A read has waited
    /// for that before it ran.
    async fn encode_write_response<M: prost::Message>(
        &mut self,
        response: M,
        kind: fn(M) -> Reply,
        share: Option<BudgetShare>,
    ) -> Result<Answer, Status> {
        unsent::await_capacity_unless_reserved(Some(self.connection.unsent), &share).await;
        response::answer(response, kind, self.budget, share).await
    }
}
