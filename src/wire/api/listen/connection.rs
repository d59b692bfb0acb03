//! Serves one connection of a client: detects its protocol, sets its limits, and passes its
//! requests on (`requests.rs`). HTTP/1.1 runs on hyper, and HTTP/2 directly on h2 (`http2.rs`).

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::client::ClientInfo;
use crate::api::grpc::inbound::InboundBody;
use crate::api::listen::authority::AuthorityRewriter;
use crate::api::listen::batching::BatchedWriter;
use crate::api::listen::clients::ClientSlot;
use crate::api::listen::early::Rewound;
use crate::api::listen::frames::FrameMerger;
use crate::api::listen::half_close::ResponseState;
use crate::api::listen::http2::{Http2Connection, Liveness};
use crate::api::listen::listener::Protocols;
use crate::api::listen::requests::{Requests, ServerState};
use crate::api::listen::resets::ResetGuard;
use crate::api::memory::chunks::MEMORY_LIMITED_CHUNK_BYTES;
use crate::api::memory::intake::stream_window_bytes;
use crate::api::options::Options;
use crate::net::filter::{Filter, Filtered};
use crate::net::http2::{self, Role};
use kat_core::budget;
use kat_core::replica::Flow;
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

/// The length of the HTTP/2 preface.
const PREFACE_BYTES: u64 = 24;

/// Returns the maximum size of an HTTP/1.1 request's headers, in bytes; Go's limit. hyper's buffers
/// for a connection grow to this size, so it scales with the memory limit.
fn http1_header_bytes_max() -> usize {
    budget::scaled((1 << 20) + (4 << 10)).max(64 << 10)
}

/// The maximum number of headers in an HTTP/1.1 request; memory is reserved for all of them.
const HTTP1_HEADER_COUNT_MAX: usize = 1000;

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
        send_buffer_bytes: http2::SEND_BUFFER_BYTES,
        ping_every: options.ping_every,
        ping_timeout: options.ping_timeout,
    }
}

/// Wraps a client's socket in the HTTP/2 filters: `:authority` rewriting, frame merging and the
/// reset guard.
pub(super) fn with_http2_filters(io: impl AnyIo, streams_max: u32) -> impl AnyIo {
    let io = Filtered { io, filter: AuthorityRewriter::default() };
    let io = Filtered { io, filter: FrameMerger::default() };
    Filtered { io, filter: ResetGuard::new(streams_max) }
}

/// Returns hyper's builder for connections that may speak HTTP/1.1 or HTTP/2.
pub(super) fn connection_builder(http2: &http2::Server) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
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
        // Otherwise hyper copies each chunk into a buffer that never shrinks.
        builder.writev(true);
    }
    builder
}

/// Serves a connection until it closes, or until one second after `stop`. The caller runs it in the
/// scope of a `Meter`.
pub(crate) async fn serve_client_connection(
    shared: Arc<ServerState>,
    io: Box<dyn AnyIo>,
    slot: Option<Arc<ClientSlot>>,
    client: ClientInfo,
    protocols: Protocols,
    stop: CancellationToken,
) {
    let flow = Flow::unique().of_client(client.remote.map(|remote| remote.ip()));
    let is_secured = client.is_secured;
    let mut io = Rewound::new(io);
    shared.keep_silent_while_starting(&mut io, &stop).await;

    let is_http2 = match protocols {
        Protocols::Grpc => true,
        // Over TLS, clients may send JSON over HTTP/2 too.
        Protocols::Http if !is_secured => false,
        Protocols::All | Protocols::Http => {
            let Some(is_http2) = await_greeting(io.starts_with_http2(), &stop).await else {
                return;
            };
            is_http2
        }
    };

    let received_bytes = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&received_bytes);
    let filter = TrafficCounter { received_bytes: counted, has_sent: false, _slot: slot.clone() };
    let io = Filtered { io: io.into_connection(), filter };
    let requests = Arc::new(Requests::new(shared, slot, client, protocols, stop.clone()));

    // Boxed, so that a connection has the memory of only one protocol.
    let serving = if is_http2 {
        boxed(serve_http2(io, &requests, &received_bytes, &stop))
    } else {
        boxed(serve_http1(io, &requests, &received_bytes, &stop))
    };
    flow.scope(serving).await;
}

/// Awaits the first exchange of a connection. Returns `None` if its client is too slow for that.
async fn await_greeting<T>(
    exchange: impl Future<Output = T>,
    stop: &CancellationToken,
) -> Option<T> {
    stop.run_until_cancelled(timeout(PROTOCOL_DETECTION_TIMEOUT, exchange)).await?.ok()
}

async fn serve_http2(
    io: impl AnyIo,
    requests: &Arc<Requests>,
    received_bytes: &AtomicU64,
    stop: &CancellationToken,
) {
    let member = requests.member();
    let mut settings = http2_settings(Role::Calls, &member.options);
    if member.pool.is_some() {
        settings.send_buffer_bytes = MEMORY_LIMITED_CHUNK_BYTES;
    }

    // Under a memory limit, a client that does not read must not hold a batch. A connection without
    // a slot is in memory, and has no system calls to save.
    let io = BatchedWriter::new(io, budget::limit().is_none() && requests.slot.is_some());
    let io = with_http2_filters(io, settings.streams_max);

    // Boxed, so that open connections do not keep its memory.
    let handshake = boxed(Http2Connection::handshake(io, &settings));
    let Some(Ok(mut connection)) = await_greeting(handshake, stop).await else { return };

    let liveness = Liveness { settings: &settings, received_bytes };
    let start = |stream| requests.start_stream(stream);
    if let Some(error) = connection.serve(start, liveness, stop, SHUTDOWN_DRAIN_TIMEOUT).await {
        tracing::debug!(%error, "a connection failed");
    }
}

async fn serve_http1(
    io: impl AnyIo + 'static,
    requests: &Arc<Requests>,
    received_bytes: &AtomicU64,
    stop: &CancellationToken,
) {
    // An HTTP/1 client may close its sending side after the request. The wrapper hides that EOF
    // from hyper while a response is pending.
    let responses = ResponseState::default();
    let io = TokioIo::new(responses.wrap_connection(io));

    let service = service_fn(|request: http::Request<Incoming>| {
        let due = responses.mark_pending(&request);
        let request = Box::new(request.map(InboundBody::Http1));
        async move { Ok::<_, Infallible>(due.attach_to_response(requests.respond(request).await)) }
    });

    let connection = http1_connection_builder().serve_connection(io, service).with_upgrades();
    let close = http1::UpgradeableConnection::graceful_shutdown;
    drive_connection(connection, close, received_bytes, stop).await;

    // The connection may continue as a WebSocket.
    if let Some(slot) = &requests.slot {
        slot.usage.count_open_request();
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
            match timeout(SHUTDOWN_DRAIN_TIMEOUT, connection).await {
                Ok(ended) => ended,
                Err(_elapsed) => return,
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection failed");
    }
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
