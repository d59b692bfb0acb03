//! Serves one connection of a client: sets its protocols and limits, and hands its requests
//! to the gRPC dispatcher or to the HTTP routes.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::{self, Builder};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::api::client::ClientInfo;
use crate::api::gateway::Gateway;
use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::counted_body::{CountedBody, track_unsent_bytes};
use crate::api::grpc::dispatch::Dispatcher;
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::lingering::LingeringBody;
use crate::api::grpc::metadata::drop_unused_headers;
use crate::api::grpc::response::Body;
use crate::api::grpc::services::Services;
use crate::api::http::router::ClientHttpRoutes;
use crate::api::listen::authority::AuthorityRewriter;
use crate::api::listen::batching::BatchedWriter;
use crate::api::listen::clients::ClientSlot;
use crate::api::listen::early::await_request;
use crate::api::listen::frames::FrameMerger;
use crate::api::listen::half_close::ResponseState;
use crate::api::listen::listener::Protocols;
use crate::api::listen::resets::ResetGuard;
use crate::api::listen::usage::{BodyWithGuard, OpenRequest};
use crate::api::memory::chunks::MEMORY_LIMITED_CHUNK_BYTES;
use crate::api::memory::intake::{self, stream_window_bytes};
use crate::api::memory::unsent::UnsentBytes;
use crate::api::options::Options;
use crate::net::channel::lazy_channel;
use crate::net::filter::{Filter, Filtered};
use crate::net::http2::{self, Role};
use crate::net::respond::error_response;
use kat_core::budget;
use kat_core::replica::{Flow, Meter};
use kat_core::tasks::boxed;
use kat_net::io::AnyIo;

/// How long a client may take to send enough bytes to distinguish HTTP/2 from HTTP/1.1.
const PROTOCOL_DETECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an HTTP/1.1 client may take until the end of the headers of its next request.
/// Clients reuse connections after a pause: patroni sends a request every ten seconds.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum number of open HTTP/2 streams per connection, even if `--max-concurrent-streams` is
/// higher: a response that its client does not read uses up to 3 KiB, even without a body.
const STREAMS_PER_CONNECTION_MAX: usize = 1 << 16;

/// How long open requests may take to finish when the server stops.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of open streams on a connection without gRPC calls. An HTTP client has only a
/// few requests open at once.
const NON_GRPC_STREAMS_MAX: usize = 16;

/// The calls that `kat-agent status` makes.
const STATUS_PATHS: [&str; 2] = ["/kat.query.Query/Ask", "/etcdserverpb.Auth/Authenticate"];

/// The length of the HTTP/2 preface.
const PREFACE_BYTES: u64 = 24;

/// Returns the maximum size of an HTTP/1.1 request's headers, in bytes; Go's limit. hyper's buffers
/// for a connection grow to this size, so it scales with the memory limit.
fn http1_header_bytes_max() -> usize {
    budget::scaled((1 << 20) + (4 << 10)).max(64 << 10)
}

/// The maximum number of headers in an HTTP/1.1 request; memory is reserved for all of them.
const HTTP1_HEADER_COUNT_MAX: usize = 1000;

/// The buffer size of an in-memory connection, in bytes per direction. When it is full, the sender
/// waits.
const DUPLEX_BUFFER_BYTES: usize = 256 << 10;

/// The HTTP/2 settings of a listener.
pub(super) fn http2_settings(role: Role, options: &Options) -> http2::Server {
    let streams_max = if role == Role::Calls {
        budget::scaled(STREAMS_PER_CONNECTION_MAX)
    } else {
        NON_GRPC_STREAMS_MAX
    };
    http2::Server {
        role,
        streams_max: options.streams_max.min(u32::try_from(streams_max).unwrap_or(u32::MAX)),
        stream_window_bytes: stream_window_bytes(),
        send_buffer_bytes: None,
        ping_every: options.ping_every,
        ping_timeout: options.ping_timeout,
    }
}

/// Wraps a client's socket in the HTTP/2 filters: `:authority` rewriting, frame merging and the
/// reset guard.
pub(super) fn with_http2_filters(io: impl AnyIo, streams_max: u32) -> TokioIo<impl AnyIo> {
    let io = Filtered { io, filter: AuthorityRewriter::default() };
    let io = Filtered { io, filter: FrameMerger::default() };
    TokioIo::new(Filtered { io, filter: ResetGuard::new(streams_max) })
}

/// Returns hyper's builder for connections that may speak HTTP/1.1 or HTTP/2.
pub(super) fn connection_builder<E>(executor: E, http2: &http2::Server) -> Builder<E> {
    let mut builder = Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(NEXT_REQUEST_TIMEOUT)
        .title_case_headers(true)
        .max_buf_size(http1_header_bytes_max())
        .max_headers(HTTP1_HEADER_COUNT_MAX);
    http2.configure(&mut builder);
    builder
}

/// Returns hyper's builder for connections that may speak only HTTP/1.1.
fn http1_connection_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(NEXT_REQUEST_TIMEOUT)
        .title_case_headers(true)
        .max_buf_size(http1_header_bytes_max())
        .max_headers(HTTP1_HEADER_COUNT_MAX);
    if budget::limit().is_some() {
        builder.writev(true);
    }
    builder
}

/// A hyper executor whose tasks inherit their connection's fair-scheduling identity (`Flow`) and
/// CPU meter.
#[derive(Clone, Copy)]
struct ConnectionTaskExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ConnectionTaskExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(Flow::current().scope(Meter::current().scope(task)));
    }
}

/// The state that all connections of clients share.
pub(crate) struct ServerState {
    /// The gRPC services.
    pub(crate) services: Arc<Services>,
    /// The HTTP routes, including the JSON gateway.
    routes: ClientHttpRoutes,
    protocol: Builder<ConnectionTaskExecutor>,
    streams_max: u32,
}

impl ServerState {
    /// Makes the routes and settings for the services of a member.
    pub(crate) fn new(services: Arc<Services>) -> ServerState {
        let routes = ClientHttpRoutes::new(Arc::clone(&services.member));
        let mut http2 = http2_settings(Role::Calls, &services.member.options);
        http2.send_buffer_bytes = services.member.pool.as_ref().map(|_| MEMORY_LIMITED_CHUNK_BYTES);
        let mut protocol = connection_builder(ConnectionTaskExecutor, &http2);
        if services.member.pool.is_some() {
            // Otherwise hyper copies each chunk into a buffer that never shrinks.
            protocol.http1().writev(true);
        }
        ServerState { services, routes, protocol, streams_max: http2.streams_max }
    }

    async fn keep_silent_while_starting(
        &self,
        io: Box<dyn AnyIo>,
        stop: &CancellationToken,
    ) -> Box<dyn AnyIo> {
        let member = &self.services.member;
        if !*member.is_holding.borrow() {
            return io;
        }
        let ready =
            async { stop.run_until_cancelled(member.await_ready()).await.unwrap_or_default() };
        boxed(await_request(io, ready)).await
    }
}

/// A connection of a client.
struct Connection {
    shared: Arc<ServerState>,
    client: ClientInfo,
    protocols: Protocols,
    dispatcher: Dispatcher,
    gateway: Gateway,
    unsent: Arc<UnsentBytes>,
    /// Whether the connection was accepted while the member held requests.
    is_early: bool,
}

impl Connection {
    fn new(
        shared: Arc<ServerState>,
        client: ClientInfo,
        protocols: Protocols,
        stop: CancellationToken,
    ) -> Connection {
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
        Connection { shared, client, protocols, dispatcher, gateway, unsent, is_early }
    }

    /// Responds to a request, once the client has read enough of the earlier responses.
    async fn respond(
        &self,
        mut request: Box<http::Request<InboundBody>>,
    ) -> http::Response<CountedBody> {
        if self.is_early && !STATUS_PATHS.contains(&request.uri().path()) {
            boxed(self.shared.services.member.await_ready()).await;
        }

        let is_call = self.is_grpc_call(&request);
        if is_call {
            drop_unused_headers(request.headers_mut());
        }

        // Under a memory limit, a call that has to wait counts its own memory, and the bytes that
        // its client sends in the meantime.
        let mut waiting = None;
        if let Some(intake) = &self.unsent.intake
            && is_call
            && self.unsent.is_backed_up()
        {
            *request = request.map(|body| body.with_read_ahead(intake));
            // The call has no message yet, so it reserves only the fixed overhead of a request.
            match intake.reserve_or_refuse(0) {
                Ok(memory) => waiting = Some(memory),
                Err(status) => return track_unsent_bytes(&self.unsent, status.into_http()),
            }
        }

        // The wait precedes the work, so that a client that does not read gets no further responses
        // built.
        self.unsent.await_send_capacity().await;
        drop(waiting);

        // Boxed, so that a request that waits above takes less memory.
        let response = boxed(async {
            if is_call {
                return self.dispatcher.respond(request).await;
            }

            // The gateway's calls record their own CPU time.
            if !request.uri().path().starts_with("/v3") {
                self.dispatcher.account.record_unattributed_cpu();
            }
            // In a box of its own, or every call would take as much memory as an HTTP request.
            let page = self.shared.routes.respond(*request, &self.gateway, &self.client);
            boxed(page).await
        });

        let mut response = track_unsent_bytes(&self.unsent, response.await);
        if is_call {
            let sent = &self.shared.services.member.metrics.sent_bytes;
            response.body_mut().set_metrics_counter(ByteCounter::new(sent));
        }
        response
    }

    /// Refuses a request because its connection was not granted memory. The status tells the client
    /// to retry.
    fn memory_refusal_response(
        &self,
        request: &http::Request<InboundBody>,
    ) -> http::Response<CountedBody> {
        let text = intake::refuse_for_memory().message().to_owned();
        let response = if self.is_grpc_call(request) {
            Status::unavailable(text).into_http()
        } else {
            error_response(http::StatusCode::SERVICE_UNAVAILABLE, &text)
                .map(|body| Body::Other(tonic::body::Body::new(body)))
        };
        track_unsent_bytes(&self.unsent, response)
    }

    /// Whether a request is a gRPC call. Without TLS, all HTTP/2 requests are.
    fn is_grpc_call(&self, request: &http::Request<InboundBody>) -> bool {
        if request.version() != http::Version::HTTP_2 {
            return false;
        }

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

/// Serves a connection until it closes, or until one second after `stop`. The caller runs it in the
/// scope of a [`Meter`].
pub(crate) async fn serve_client_connection(
    shared: Arc<ServerState>,
    io: Box<dyn AnyIo>,
    slot: Option<Arc<ClientSlot>>,
    client: ClientInfo,
    protocols: Protocols,
    stop: CancellationToken,
) {
    let is_secured = client.is_secured;
    let flow = Flow::unique().of_client(client.remote.map(|remote| remote.ip()));
    let usage = slot.as_ref().map(|slot| Arc::clone(&slot.usage));

    let io = shared.keep_silent_while_starting(io, &stop).await;
    // Under a memory limit, a client that does not read must not hold a batch. A connection without
    // a slot is in memory, and has no system calls to save.
    let io = BatchedWriter::new(io, budget::limit().is_none() && slot.is_some());

    let connection = Connection::new(Arc::clone(&shared), client, protocols, stop.clone());
    let connection = Arc::new(connection);
    let received_bytes = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&received_bytes);
    let filter = TrafficCounter { received_bytes: counted, has_sent: false, _slot: slot.clone() };
    // An HTTP/1 client may close its sending side after the request. The wrapper hides that EOF
    // from hyper while a response is pending.
    let responses = ResponseState::default();
    let io = responses.wrap_connection(Filtered { io, filter });

    let service = service_fn(move |request: http::Request<Incoming>| {
        let connection = Arc::clone(&connection);
        let due = responses.mark_pending(&request);
        // Boxed, or each future that the request passes through would hold two copies of it.
        let request = Box::new(LingeringBody::wrap(request).map(InboundBody::Direct));
        let slot = slot.clone();
        async move {
            let is_admitted = match &slot {
                Some(slot) if slot.must_await_memory(request.uri().path()) => {
                    Box::pin(slot.await_memory()).await
                }
                _ => true,
            };

            // The request counts as open only after that wait, so that a connection that waits for
            // memory can still be evicted.
            let open = slot.map(|slot| OpenRequest::new(&slot.usage));
            let response = if is_admitted {
                connection.respond(request).await
            } else {
                connection.memory_refusal_response(&request)
            };

            // The body takes both guards, because the request lasts until its response is sent.
            let response = response.map(|body| BodyWithGuard::new(body, open));
            Ok::<_, Infallible>(due.attach_to_response(response))
        }
    });

    let io = with_http2_filters(io, shared.streams_max);
    flow.scope(async {
        match protocols {
            Protocols::Grpc => {
                let protocol = shared.protocol.clone().http2_only();
                let connection = protocol.serve_connection(io, service);
                let close = auto::Connection::graceful_shutdown;
                drive_connection(connection, close, &received_bytes, &stop).await;
            }
            // Over TLS, clients may send JSON over HTTP/2 too.
            Protocols::Http if !is_secured => {
                let connection =
                    http1_connection_builder().serve_connection(io, service).with_upgrades();
                let close = http1::UpgradeableConnection::graceful_shutdown;
                drive_connection(connection, close, &received_bytes, &stop).await;
            }
            Protocols::All | Protocols::Http => {
                let connection = shared.protocol.serve_connection_with_upgrades(io, service);
                let close = auto::UpgradeableConnection::graceful_shutdown;
                drive_connection(connection, close, &received_bytes, &stop).await;
            }
        }
    })
    .await;

    // The connection may continue as a WebSocket.
    if let Some(usage) = usage {
        usage.count_open_request();
    }
}

/// Runs a connection until it closes, until its client has sent nothing for
/// `PROTOCOL_DETECTION_TIMEOUT`, or until one second after `stop`.
pub(crate) async fn drive_connection<C, E: fmt::Display>(
    connection: C,
    shut_down: impl FnOnce(Pin<&mut C>),
    received_bytes: &AtomicU64,
    stop: &CancellationToken,
) where
    C: Future<Output = Result<(), E>>,
{
    let mut connection = std::pin::pin!(connection);
    // This completes only if the client has sent fewer bytes than an HTTP/2 preface by then.
    let silent = async {
        tokio::time::sleep(PROTOCOL_DETECTION_TIMEOUT).await;
        if received_bytes.load(Ordering::Relaxed) >= PREFACE_BYTES {
            std::future::pending::<()>().await;
        }
    };

    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = silent => return,
        () = stop.cancelled() => {
            shut_down(connection.as_mut());
            match tokio::time::timeout(SHUTDOWN_DRAIN_TIMEOUT, connection).await {
                Ok(ended) => ended,
                Err(_elapsed) => return,
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection failed");
    }
}

/// An in-memory channel to the gRPC services, for a client inside this process. It must be
/// created and used inside a tokio runtime. Its connections end when it is dropped, or with
/// `stop`.
pub(crate) fn in_memory_channel(
    shared: Arc<ServerState>,
    client: ClientInfo,
    stop: CancellationToken,
) -> Channel {
    in_memory_channel_via(move || Some((Arc::clone(&shared), stop.clone())), client)
}

/// Returns an in-memory gRPC channel that calls `find` for each new connection, to get the member's
/// server state and stop token. If `find` returns `None`, the member has stopped, and the
/// connection is refused.
pub(crate) fn in_memory_channel_via(
    find: impl Fn() -> Option<(Arc<ServerState>, CancellationToken)> + Send + 'static,
    client: ClientInfo,
) -> Channel {
    let connector = Box::new(move || {
        let Some((shared, stop)) = find() else {
            let stopped =
                io::Error::new(io::ErrorKind::ConnectionRefused, "the member has stopped");
            return boxed(std::future::ready(Err(stopped)));
        };

        let (ours, theirs) = tokio::io::duplex(DUPLEX_BUFFER_BYTES);
        // An in-memory connection has no slot: it does not count against the connection limit.
        let connection = serve_client_connection(
            shared,
            Box::new(ours),
            None,
            client.clone(),
            Protocols::All,
            stop,
        );
        tokio::spawn(boxed(Meter::default().scope(connection)));
        boxed(std::future::ready(Ok(Box::new(theirs) as Box<dyn AnyIo>)))
    });
    lazy_channel(&http2::channel(), connector)
}

/// A connection filter that counts the received bytes, and records whether any bytes were sent.
struct TrafficCounter {
    /// Bytes received on this connection.
    received_bytes: Arc<AtomicU64>,
    /// Whether anything was sent yet.
    has_sent: bool,
    /// Held until the connection closes, even if it becomes a WebSocket.
    _slot: Option<Arc<ClientSlot>>,
}

impl Filter for TrafficCounter {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(io).poll_read(cx, buffer);
        let bytes = (buffer.filled().len() - before) as u64;
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        polled
    }

    fn on_write(&mut self, _is_ready: bool) {
        self.has_sent = true;
    }

    /// Returns false when h2 first asks, before anything was sent. h2 coalesces small messages into
    /// one write; a larger message ends the write. The threshold is 256 bytes if writes are
    /// vectored, and 1 KiB if not. Many responses lie between the two, and each would cost a
    /// separate write.
    fn allows_vectored(&self) -> bool {
        self.has_sent
    }
}
