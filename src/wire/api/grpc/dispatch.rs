//! [`Dispatcher`]: passes the gRPC calls of one connection to their services.
//!
//! For every call it finds the method, refuses malformed headers, counts the call, and ends
//! it at the client's deadline. Put, Range, Txn and DeleteRange are served without tonic
//! (`direct.rs`), all other methods by tonic.

use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use prometheus::IntCounter;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::api::blocking::run_blocking;
use crate::api::client::{
    ClientAccess, ClientInfo, ClientKind, ConnectionNumber, PlaintextCallMarker, VerifiedUser,
};
use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::direct::{ConnectionCounters, DirectCall, Progress};
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::limited;
use crate::api::grpc::metadata::{self, Metadata};
use crate::api::grpc::request::RequestBody;
use crate::api::grpc::request_log::CallStart;
use crate::api::grpc::response::{self, Answer, Body};
use crate::api::grpc::services::Services;
use crate::api::grpc::stream::{
    CallMetricsGuard, STREAM_OVERHEAD_BYTES, StreamBody, await_stream_termination,
};
use crate::api::grpc::trailers::GRPC_STATUS_HEADER;
use crate::api::load::tally::{CallTally, ConnectionAccount, SharedTally};
use crate::api::member::SubmittedWrite;
use crate::api::memory::budget;
use crate::api::memory::chunks::{GRPC_PREFIX_BYTES, compress_grpc_message};
use crate::api::memory::intake::StreamMemory;
use crate::api::memory::unsent::UnsentBytes;
use crate::api::methods::{DirectMethod, Method, StreamingKind};
use crate::api::metrics::calls::MethodLookup;
use crate::api::status::{self, Refusal};
use kat_core::tasks::boxed;

/// The gRPC methods that a learner serves. It serves Range only for serializable requests.
const LEARNER_METHODS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/kat.query.Query/Ask",
];

/// Dispatches the gRPC calls of one connection.
pub(crate) struct Dispatcher {
    services: Arc<Services>,
    stop: CancellationToken,
    client: ClientInfo,
    number: ConnectionNumber,
    /// Counters for the version of the client library, once the client has sent it.
    version: OnceLock<ClientVersionCounters>,
    unsent: Arc<UnsentBytes>,
    pub(crate) account: Arc<ConnectionAccount>,
}

/// The cached request counters for one client library version. Most connections use only one.
struct ClientVersionCounters {
    version: String,
    unary: IntCounter,
    stream: IntCounter,
}

/// The response to a call.
pub(crate) type GrpcResponse = http::Response<Body>;

/// A call that is answered, or that waits for the commit of its write.
pub(crate) enum StartedCall<'a> {
    Answered(Answer),
    Waiting(Box<WaitingCall<'a>>),
}

/// All that a put or a txn keeps while it waits for its commit (`direct.rs`).
pub(crate) struct WaitingCall<'a> {
    dispatcher: &'a Dispatcher,
    open: CallMetricsGuard,
    timeout: Option<Duration>,
    call: DirectCall<'a>,
    write: SubmittedWrite,
}

impl<T: Into<Answer>> From<T> for StartedCall<'_> {
    fn from(answer: T) -> Self {
        StartedCall::Answered(answer.into())
    }
}

impl StartedCall<'_> {
    /// Waits for the call's answer.
    pub(crate) async fn finish(self) -> Answer {
        let mut waiting = match self {
            StartedCall::Answered(answer) => return answer,
            StartedCall::Waiting(waiting) => waiting,
        };
        let WaitingCall { timeout, call, write, .. } = &mut *waiting;
        let began = call.start.began;
        let answer = before_deadline(began, *timeout, pin!(call.finish(write))).await;
        waiting.dispatcher.end_unary_call(waiting.open, answer, began)
    }
}

/// Awaits a step of a call that `began` earlier. Returns `None` if its `timeout` expires first.
async fn before_deadline<F: Future>(
    began: Instant,
    timeout: Option<Duration>,
    work: Pin<&mut F>,
) -> Option<F::Output> {
    match timeout.and_then(|timeout| began.checked_add(timeout)) {
        None => Some(work.await),
        Some(deadline) => tokio::time::timeout_at(deadline.into(), work).await.ok(),
    }
}

impl Dispatcher {
    /// Creates the dispatcher of one connection. Its streams end when `stop` is cancelled.
    pub(crate) fn new(
        services: Arc<Services>,
        client: ClientInfo,
        unsent: Arc<UnsentBytes>,
        stop: CancellationToken,
    ) -> Dispatcher {
        let number = ConnectionNumber::next();
        let account = Arc::new(ConnectionAccount::new(Arc::clone(&services.load), &client));
        Dispatcher { services, stop, client, number, version: OnceLock::new(), unsent, account }
    }

    /// Checks a gRPC call's headers, counts the call in the metrics, and passes it to its service.
    pub(crate) async fn start(&self, request: Box<http::Request<InboundBody>>) -> StartedCall<'_> {
        let (open, options) = match self.open_call(&request) {
            Ok(opened) => opened,
            Err(refusal) => return refusal.into(),
        };

        // The other steps are boxed, so that a direct call does not carry their state.
        if self.client.access != ClientAccess::Unlimited
            && let Err(status) = boxed(self.check_limited_call(&request)).await
        {
            open.end_with_code(status.code());
            return status.into();
        }
        let Some(method) = options.direct else {
            return boxed(self.serve_with_tonic(open, request, options)).await.into();
        };

        let connection = ConnectionCounters { unsent: &self.unsent, account: &self.account };
        let budget = self.uses_response_budget().then_some(&self.services.member.budget);
        let mut call = DirectCall::new(&self.services, &self.client, connection, budget, request);
        let began = call.start.began;
        let timeout = options.timeout;
        let progress = before_deadline(began, timeout, pin!(call.begin(method))).await;
        let answer = match progress {
            Some(Progress::Submitted(write)) => {
                let waiting = WaitingCall { dispatcher: self, open, timeout, call, write };
                return StartedCall::Waiting(Box::new(waiting));
            }
            Some(Progress::Answered(answer)) => Some(answer),
            None => None,
        };
        self.end_unary_call(open, answer, began).into()
    }

    /// Finds the method of a call, begins to count the call, and checks its headers.
    fn open_call(
        &self,
        request: &http::Request<InboundBody>,
    ) -> Result<(CallMetricsGuard, CallOptions), Answer> {
        let headers = Metadata::from_headers(request.headers());
        if let Some(refused) = headers.refusal_response(&self.services.member.options.web.access) {
            return Err(refused.into());
        }

        // The metrics are per method, so the refusals up to here are not counted.
        let path = request.uri().path();
        let call = match self.services.member.metrics.calls.find(path) {
            MethodLookup::Call(call) => Arc::clone(call),
            // The service exists, but lacks the method. The flag selects the error's text.
            MethodLookup::Service => return Err(status::unknown_method(path, true).into()),
            MethodLookup::Nothing => return Err(status::unknown_method(path, false).into()),
        };

        // From here on, `open` counts the end of the call, even if the client cancels it.
        call.started.inc();
        let method = call.method;
        let open = CallMetricsGuard::new(call);
        if method.kind == StreamingKind::Unary {
            open.call.received.inc();
        }

        let is_served = self.check_allowed_on_learner(path);
        let is_valid = is_served.and_then(|()| self.check_headers(&headers, &open));
        if let Err(refusal) = is_valid {
            return Err(open.end_with_error(refusal).into());
        }

        let options = CallOptions {
            timeout: headers.timeout,
            wants_leader: headers.wants_leader,
            // Only tonic decompresses messages.
            direct: if headers.is_compressed { None } else { method.direct },
        };
        Ok((open, options))
    }

    /// Refuses a call that the limit of its connection excludes.
    fn check_limited_call(
        &self,
        request: &http::Request<InboundBody>,
    ) -> impl Future<Output = Result<(), Status>> + use<'_> {
        let credentials = self.client.credentials(request.headers());
        let path = request.uri().path().to_owned();
        async move { limited::check_method(&self.services.member, &path, credentials).await }
    }

    /// Serves a call of any kind with tonic.
    async fn serve_with_tonic(
        &self,
        open: CallMetricsGuard,
        mut request: Box<http::Request<InboundBody>>,
        options: CallOptions,
    ) -> Answer {
        // The services find the user of a certificate, and the agent's marker, in the extensions.
        self.client.add_to_extensions(request.extensions_mut());

        let method = open.call.method;
        if method.kind == StreamingKind::Unary {
            return boxed(self.serve_unary_with_tonic(open, *request, options)).await;
        }

        let tally = self.attach_load_tally(&mut request, method, Instant::now());
        let request = self.prepare_tonic_request(*request, method.kind);
        boxed(self.serve_stream(open, request, options, tally)).await.into()
    }

    /// Serves a unary call with tonic.
    async fn serve_unary_with_tonic(
        &self,
        open: CallMetricsGuard,
        mut request: http::Request<InboundBody>,
        options: CallOptions,
    ) -> Answer {
        let start = CallStart::now(self.client.remote);
        let member = &self.services.member;
        let method = open.call.method;
        let tally = self.attach_load_tally(&mut request, method, start.began);
        let request = self.prepare_tonic_request(request, StreamingKind::Unary).map(|body| {
            let is_txn = method.direct == Some(DirectMethod::Txn);
            if is_txn { body.with_txn_ops_limit(member.options.txn_ops_max) } else { body }
        });

        // The request's memory stays reserved until the call ends, although tonic drops the body
        // earlier.
        let _held = Arc::clone(&request.body().held);
        let work = async {
            let response = self.services.call_tonic_handler(method, request).await;
            self.services.collect_unary_response(response, &self.unsent, &tally).await.into()
        };
        let answer = before_deadline(start.began, options.timeout, pin!(work)).await;
        let response = self.end_unary_call(open, answer, start.began);

        // A successful call is already recorded, with the size of its response.
        tally.with_locked(|tally| {
            let took = tally.record_completion(0);
            start.log_if_slow(member, method.path.path(), took, || tally.slow_call_labels());
        });
        response
    }

    /// Creates the load record (tally) of a call that tonic serves, and adds it to the request's
    /// extensions.
    fn attach_load_tally(
        &self,
        request: &mut http::Request<InboundBody>,
        method: &'static Method,
        began: Instant,
    ) -> SharedTally {
        let account = Arc::clone(&self.account);
        let user = VerifiedUser::attach_to_request(request);
        let (_service, name) = method.service_and_method_names();
        let tally = SharedTally::new(CallTally::new(account, user, name, began));
        request.extensions_mut().insert(tally.clone());
        tally
    }

    /// Adds the connection's state to a request's extensions, and wraps its body for a tonic
    /// service.
    fn prepare_tonic_request(
        &self,
        mut request: http::Request<InboundBody>,
        kind: StreamingKind,
    ) -> http::Request<RequestBody> {
        request.extensions_mut().insert(self.number);
        if !self.client.is_secured && self.client.source != ClientKind::Agent {
            request.extensions_mut().insert(PlaintextCallMarker);
        }
        request.extensions_mut().insert(Arc::clone(&self.unsent));

        let bytes_max = self.services.member.message_bytes_max();
        let counter = ByteCounter::new(&self.services.member.metrics.received_bytes);
        let intake = self.unsent.intake.clone();
        let request = metadata::mirror_request_compression(request);
        request.map(|body| {
            RequestBody::new(body, kind, bytes_max, counter).with_memory_limiter(intake)
        })
    }

    /// Whether large responses must reserve memory. The in-process agent or embedding program is
    /// exempt unless there is a memory limit.
    fn uses_response_budget(&self) -> bool {
        self.client.source != ClientKind::Agent || self.unsent.intake.is_some()
    }

    /// Refuses calls that a learner does not serve. Ranges are checked once they are decoded.
    fn check_allowed_on_learner(&self, path: &str) -> Result<(), Refusal> {
        let is_served = LEARNER_METHODS.contains(&path) || self.client.source == ClientKind::Agent;
        if !is_served && self.services.member.is_learner() {
            return Err(status::NOT_FOR_LEARNER);
        }
        Ok(())
    }

    /// Counts a call under its client's API version, and refuses it if it requires a leader that
    /// this member lacks.
    fn check_headers(
        &self,
        headers: &Metadata<'_>,
        open: &CallMetricsGuard,
    ) -> Result<(), Refusal> {
        let version = headers.client_api_version()?;
        let kind = open.call.method.kind;
        let metrics = &self.services.member.metrics;
        // The connection caches the counters of its first call's version, to save lookups.
        let counters = self.version.get_or_init(|| ClientVersionCounters {
            version: version.to_owned(),
            unary: metrics.client_version_counter(StreamingKind::Unary, version),
            stream: metrics.client_version_counter(StreamingKind::BidiStream, version),
        });
        match kind {
            _ if counters.version != version => metrics.client_version_counter(kind, version).inc(),
            StreamingKind::Unary => counters.unary.inc(),
            StreamingKind::ServerStream | StreamingKind::BidiStream => counters.stream.inc(),
        }

        // A stranded member knows its leader but gets no entries, so its watchers would wait in
        // vain.
        let replica = &self.services.member.replica;
        if headers.wants_leader {
            let has_leader = replica.status().leader.is_some()
                && !(replica.is_stranded() && open.carries_events());
            if !has_leader {
                return Err(status::NO_LEADER);
            }
        }
        Ok(())
    }

    /// Counts the end of a unary call, which has no `answer` if its deadline has passed.
    fn end_unary_call(
        &self,
        open: CallMetricsGuard,
        answer: Option<Answer>,
        began: Instant,
    ) -> Answer {
        let Some(answer) = answer else {
            return open.end_with_error(status::DEADLINE_EXCEEDED).into();
        };

        // The metrics count the code that the client gets, so the status is translated first.
        let (answer, code) = match answer {
            Answer::Message(_) => (answer, Code::Ok),
            Answer::Other(mut response) => {
                let code = self.normalize_status(&mut response, StreamingKind::Unary);
                (Answer::Other(response), code)
            }
        };
        if open.call.measures_latency() {
            open.call.observe_latency(began.elapsed(), code);
        }
        open.end_with_code(code);
        answer
    }

    /// Starts a streaming call, and returns a response whose body also ends at the deadline or when
    /// the server stops.
    async fn serve_stream(
        &self,
        open: CallMetricsGuard,
        request: http::Request<RequestBody>,
        call_options: CallOptions,
        tally: SharedTally,
    ) -> GrpcResponse {
        if open.call.method.kind == StreamingKind::ServerStream {
            open.call.received.inc();
        }

        // The memory is reserved before the service runs, so that a refused stream has started
        // nothing.
        let mut kept = StreamMemory::new(self.unsent.intake.as_ref());
        // `held` is the memory of the request's message, and `kept` that of the stream itself.
        let held = Arc::clone(&request.body().held);
        if let Err(refusal) = kept.grow_to(STREAM_OVERHEAD_BYTES) {
            // On `Unavailable`, clients retry and keep their watchers and leases.
            open.end_with_code(Code::Unavailable);
            return Status::unavailable(refusal.message()).into_http();
        }

        let deadline = call_options.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let call = self.services.call_tonic_handler(open.call.method, request);
        let mut response = match deadline {
            None => call.await,
            // The client may also be slow to send its request.
            Some(deadline) => match tokio::time::timeout_at(deadline.into(), call).await {
                Ok(response) => response,
                Err(_elapsed) => return open.end_with_error(status::DEADLINE_EXCEEDED),
            },
        };

        // A status in the headers means that the call has ended without a stream.
        if response.headers().contains_key(&GRPC_STATUS_HEADER) {
            let code = self.normalize_status(&mut response, open.call.method.kind);
            open.end_with_code(code);
            return response;
        }

        // The body outlives this function, so it takes over the deadline, the metrics and the
        // memory reservations.
        let member = Arc::clone(&self.services.member);
        let bytes_max = member.message_bytes_max();
        let end = await_stream_termination(
            member,
            self.stop.clone(),
            deadline,
            call_options.wants_leader,
            open.carries_events(),
        );
        let end = async move {
            let refusal = end.await;
            drop(held);
            refusal
        };
        response.map(|body| {
            let body = StreamBody::new(body, end, open, bytes_max).with_accounting(tally, kept);
            Body::Other(tonic::body::Body::new(body))
        })
    }

    /// Returns the gRPC status code of a response that is no stream. Errors of tonic's decoder get
    /// the code and text that etcd sends, which clients compare.
    fn normalize_status(&self, response: &mut GrpcResponse, kind: StreamingKind) -> Code {
        let Some(status) = Status::from_header_map(response.headers()) else { return Code::Ok };

        let text = status.message().to_owned();
        let bytes_max = self.services.member.message_bytes_max();
        let status = status::translate_decoder_error(status, kind, bytes_max);
        let code = status.code();
        // The response is rebuilt only if the translation has changed the text.
        if status.message() != text {
            *response = status.into_http();
        }
        code
    }
}

/// The choices that a call's headers make.
#[derive(Clone, Copy)]
struct CallOptions {
    timeout: Option<Duration>,
    /// Whether the header `hasleader` is set.
    wants_leader: bool,
    /// The method, if the call is served without tonic.
    direct: Option<DirectMethod>,
}

impl Services {
    /// Calls a tonic service.
    async fn call_tonic_handler(
        &self,
        method: &Method,
        request: http::Request<RequestBody>,
    ) -> GrpcResponse {
        let Some(handler) = self.handlers.get(method) else {
            return status::unknown_method(method.path.path(), false).into_http();
        };
        response::from_tonic_response(handler.call(request, self.member.message_bytes_max()).await)
    }

    /// Collects the one message of a unary response from tonic, so that its memory is
    /// counted.
    async fn collect_unary_response(
        &self,
        mut response: GrpcResponse,
        unsent: &UnsentBytes,
        tally: &SharedTally,
    ) -> GrpcResponse {
        // `share` is the memory that the service has reserved for a large response, if any.
        let share = budget::take_budget_share(response.extensions_mut());
        // A status in the headers means that the call has failed, and has no message.
        if response.headers().contains_key(&GRPC_STATUS_HEADER) {
            return response;
        }

        let (parts, body) = response.into_parts();
        let is_compressed = parts.headers.contains_key(metadata::GRPC_ENCODING);
        let encoded = async move {
            let message = response::collect(body).await?;
            if is_compressed { compress_grpc_message(&message) } else { Ok(message) }
        };

        // Encoding and compressing a large message takes seconds, so it is done on another
        // thread.
        let collected = match share {
            None => {
                unsent.await_send_capacity().await;
                encoded.await.map(|message| (message, None))
            }
            Some(share) => {
                let collect = move || (block_on(encoded), Some(share));
                let collected = run_blocking(collect).await;
                collected.and_then(|(message, share)| Ok((message?, share)))
            }
        };
        let (message, share) = match collected {
            Ok(collected) => collected,
            Err(status) => return status.into_http(),
        };

        tally.with_locked(|tally| {
            tally.record_completion(message.len().saturating_sub(GRPC_PREFIX_BYTES))
        });

        // A large response without an earlier reservation is already in memory while it waits for
        // one.
        let is_large = message.len() >= budget::large_response_bytes_min();
        let _held = match &unsent.intake {
            Some(intake) if is_large && share.is_none() => {
                match intake.reserve_or_refuse(message.len()) {
                    Ok(held) => Some(held),
                    Err(status) => return status.into_http(),
                }
            }
            _ => None,
        };

        let share = self.member.budget.reserve_unless_held(share, message.len()).await;
        http::Response::from_parts(parts, response::message_body(message, share))
    }
}
