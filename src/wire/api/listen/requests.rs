//! [`Requests`]: hands the requests of a client's connection to the gRPC dispatcher or to the HTTP
//! routes, once the member is ready, has memory for them, and the client reads its responses.

use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use http::header::{CONTENT_TYPE, HeaderValue};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::api::client::ClientInfo;
use crate::api::gateway::Gateway;
use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::counted_body::{CountedBody, UnsentChunk, track_unsent_bytes};
use crate::api::grpc::dispatch::{Dispatcher, StartedCall};
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::metadata::drop_unused_headers;
use crate::api::grpc::response::{Answer, Body};
use crate::api::grpc::services::Services;
use crate::api::http::router::ClientHttpRoutes;
use crate::api::listen::clients::ClientSlot;
use crate::api::listen::early::Rewound;
use crate::api::listen::http2::Stream;
use crate::api::listen::listener::Protocols;
use crate::api::listen::reply::Reply;
use crate::api::listen::usage::{BodyWithGuard, OpenRequest};
use crate::api::member::Member;
use crate::api::memory::chunks::GRPC_PREFIX_BYTES;
use crate::api::memory::intake;
use crate::api::memory::unsent::UnsentBytes;
use crate::api::methods::DirectMethod;
use crate::net::respond::error_response;
use kat_core::replica::{Flow, Meter};
use kat_core::tasks::boxed;

/// The calls that `kat-agent status` makes.
const STATUS_PATHS: [&str; 2] = ["/kat.query.Query/Ask", "/etcdserverpb.Auth/Authenticate"];

/// A request. It is boxed, or each future that it passes through would hold two copies of it.
type Request = Box<http::Request<InboundBody>>;

/// A response whose request counts as open until the body is dropped.
type Response = http::Response<BodyWithGuard<CountedBody, Option<OpenRequest>>>;

/// The state that all connections of clients share.
pub(crate) struct ServerState {
    /// The gRPC services.
    pub(crate) services: Arc<Services>,
    /// The HTTP routes, including the JSON gateway.
    routes: ClientHttpRoutes,
}

impl ServerState {
    /// Makes the routes for the services of a member.
    pub(crate) fn new(services: Arc<Services>) -> ServerState {
        let routes = ClientHttpRoutes::new(Arc::clone(&services.member));
        ServerState { services, routes }
    }

    /// Waits until the member is ready, or the client has sent a request.
    pub(super) async fn keep_silent_while_starting(
        &self,
        io: &mut Rewound,
        stop: &CancellationToken,
    ) {
        let member = &self.services.member;
        if *member.is_holding.borrow() {
            tokio::select! {
                () = io.await_request() => {}
                () = member.await_ready() => {}
                () = stop.cancelled() => {}
            }
        }
    }
}

/// The state that the requests of one connection share.
pub(super) struct Requests {
    shared: Arc<ServerState>,
    /// The connection's place under the connection limit; `None` for a connection in memory.
    pub(super) slot: Option<Arc<ClientSlot>>,
    client: ClientInfo,
    protocols: Protocols,
    dispatcher: Dispatcher,
    gateway: Gateway,
    unsent: Arc<UnsentBytes>,
    /// Whether the connection was accepted while the member held requests.
    is_early: bool,
}

impl Requests {
    pub(super) fn new(
        shared: Arc<ServerState>,
        slot: Option<Arc<ClientSlot>>,
        client: ClientInfo,
        protocols: Protocols,
        stop: CancellationToken,
    ) -> Requests {
        let services = &shared.services;
        let unsent = UnsentBytes::new(Arc::clone(&services.unsent));
        let dispatcher = Dispatcher::new(
            Arc::clone(services),
            client.clone(),
            Arc::clone(&unsent),
            stop.clone(),
        );
        let gateway = Gateway::new(Arc::clone(services), &client, Arc::clone(&unsent), stop);
        let is_early = *services.member.is_holding.borrow();
        Requests { shared, slot, client, protocols, dispatcher, gateway, unsent, is_early }
    }

    pub(super) fn member(&self) -> &Member {
        &self.shared.services.member
    }

    /// Returns the future that serves an HTTP/2 stream, if it is one of the frequent calls. Any
    /// other stream gets a task, because it may keep its thread busy.
    pub(super) fn start_stream(
        self: &Arc<Requests>,
        (request, reply): Stream,
    ) -> Option<impl Future<Output = ()>> {
        let request = Box::new(InboundBody::of_stream(request));
        if DirectMethod::from_path(request.uri().path()).is_some() {
            return Some(self.serve_stream(request, Reply(reply)));
        }

        let requests = Arc::clone(self);
        spawn_for_connection(async move { requests.serve_stream(request, Reply(reply)).await });
        None
    }

    /// Answers the request of an HTTP/2 stream, unless its client cancels it first.
    async fn serve_stream(&self, request: Request, mut reply: Reply) {
        let is_call = self.is_grpc_call(&request);
        let mut open = None;
        // Boxed, so that a write does not keep this large future while it waits for its commit.
        let starting = Box::pin(self.start(request, is_call, &mut open));
        let Some(started) = reply.unless_cancelled(starting).await else { return };
        let answer = reply.unless_cancelled(pin!(started.finish())).await;

        match answer {
            None => {}
            Some(Answer::Message(message)) => {
                let bytes = message.len() - GRPC_PREFIX_BYTES;
                self.member().metrics.sent_bytes.inc_by(bytes as u64);
                // An error means that the client has cancelled the call.
                reply.send_message(UnsentChunk::of_whole_response(&self.unsent, message)).ok();
            }
            Some(answer) => {
                let response = self.track_response(answer, is_call, open);
                let Some(mut rest) = reply.send_head(response).map(boxed) else { return };
                // The first chunks count as unsent before the connection starts its next call.
                if (&mut rest).now_or_never().is_none() {
                    spawn_for_connection(rest);
                }
            }
        }
    }

    /// Responds to a request of HTTP/1.
    pub(super) async fn respond(&self, request: Request) -> Response {
        let mut open = None;
        let answer = self.start(request, false, &mut open).await.finish().await;
        self.track_response(answer, false, open)
    }

    /// Starts to serve a request, and sets the guard `open` that counts the request as open.
    async fn start(
        &self,
        mut request: Request,
        is_call: bool,
        open: &mut Option<OpenRequest>,
    ) -> StartedCall<'_> {
        if let Some(slot) = &self.slot {
            // The rare waits are boxed, so that the usual call does not carry their state.
            let is_admitted =
                !slot.must_await_memory(request.uri().path()) || boxed(slot.await_memory()).await;

            // The request counts as open only after that wait, so that a connection that waits for
            // memory can still be evicted.
            *open = Some(OpenRequest::new(&slot.usage));
            if !is_admitted {
                return refuse_for_memory(is_call).into();
            }
        }

        if self.is_early
            && *self.member().is_holding.borrow()
            && !STATUS_PATHS.contains(&request.uri().path())
        {
            boxed(self.member().await_ready()).await;
        }

        // Under a memory limit, a call that has to wait counts its own memory, and the bytes that
        // its client sends in the meantime.
        let mut waiting = None;
        if is_call {
            drop_unused_headers(request.headers_mut());
            if let Some(intake) = &self.unsent.intake
                && self.unsent.is_backed_up()
            {
                *request = request.map(|body| body.with_read_ahead(intake));
                // The call has no message yet, so it reserves only the fixed overhead of a request.
                match intake.reserve_or_refuse(0) {
                    Ok(memory) => waiting = Some(memory),
                    Err(status) => return status.into(),
                }
            }
        }

        // The wait precedes the work, so that a client that does not read gets no further responses
        // built.
        self.unsent.await_send_capacity().await;
        drop(waiting);

        if is_call {
            self.dispatcher.start(request).await
        } else {
            boxed(self.answer_with_routes(request)).await.into()
        }
    }

    async fn answer_with_routes(&self, request: Request) -> Answer {
        // The gateway's calls record their own CPU time.
        if !request.uri().path().starts_with("/v3") {
            self.dispatcher.account.record_unattributed_cpu();
        }
        self.shared.routes.respond(*request, &self.gateway, &self.client).await.into()
    }

    /// Makes the response for an answer, whose bytes count as unsent until they are written.
    fn track_response(&self, answer: Answer, is_call: bool, open: Option<OpenRequest>) -> Response {
        let mut response = track_unsent_bytes(&self.unsent, answer.into_response());
        if is_call {
            let sent = ByteCounter::new(&self.member().metrics.sent_bytes);
            response.body_mut().set_metrics_counter(sent);
        }
        response.map(|body| BodyWithGuard::new(body, open))
    }

    /// Whether an HTTP/2 request is a gRPC call. Without TLS, all are.
    fn is_grpc_call(&self, request: &http::Request<InboundBody>) -> bool {
        match self.protocols {
            _ if !self.client.is_secured => true,
            Protocols::Grpc => true,
            Protocols::Http => false,
            Protocols::All => {
                let kind = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
                let grpc = b"application/grpc";
                kind.is_some_and(|kind| kind.windows(grpc.len()).any(|part| part == grpc))
            }
        }
    }
}

/// Refuses a request because its connection was not granted memory. The status tells the client to
/// retry.
fn refuse_for_memory(is_call: bool) -> Answer {
    let text = intake::refuse_for_memory().message().to_owned();
    if is_call {
        return Status::unavailable(text).into();
    }
    let response = error_response(http::StatusCode::SERVICE_UNAVAILABLE, &text);
    response.map(|body| Body::Other(tonic::body::Body::new(body))).into()
}

/// Spawns a task that inherits its connection's fair-scheduling identity (`Flow`) and CPU meter.
fn spawn_for_connection(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(Flow::current().scope(Meter::current().scope(task)));
}
