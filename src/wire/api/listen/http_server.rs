//! Serves HTTP routes on listeners of their own: metrics and health, the routes for joining
//! nodes, and client calls over plain HTTP requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use crate::api::grpc::counted_body::track_unsent_bytes;
use crate::api::grpc::lingering::LingeringBody;
use crate::api::grpc::response::Body;
use crate::api::http::guard::TlsRequestMarker;
use crate::api::listen::connection::{
    self, connection_builder, http2_settings, with_http2_filters,
};
use crate::api::listen::half_close::ResponseState;
use crate::api::listen::handshake::handshake_and_identify;
use crate::api::listen::limit::ConnectionLimit;
use crate::api::listen::listener::{AcceptedStream, Listener, ListenerConfig};
use crate::api::listen::usage::{
    BodyWithGuard, ConnectionUsage, IdleConnectionEvictor, OpenRequest,
};
use crate::api::memory::unsent::UnsentBytes;
use crate::api::options::Options;
use crate::net::http2::Role;
use kat_core::tasks::boxed;

/// The maximum HTTP/2 streams per connection for gRPC calls; each of a client's watchers may have a
/// stream.
const GRPC_STREAMS_MAX: u32 = 4096;

/// Serves plain HTTP endpoints, such as metrics and health, on a listener until one second after
/// `stop`.
pub fn serve_pages(
    listener: Listener,
    routes: axum::Router,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        serve_listener(listener, routes, stop, &ConnectionLimit::for_http(), Role::Pages).await;
    })
}

/// Serves routes for gRPC calls on a listener until `stop`. Its connections have no idle timeout.
pub async fn serve_calls(listener: Listener, routes: axum::Router, stop: CancellationToken) {
    serve_listener(listener, routes, stop, &ConnectionLimit::for_clients(), Role::Calls).await;
}

/// The per-connection state: the counter of unsent response bytes, and the usage tracker.
struct ConnectionState {
    unsent: Arc<UnsentBytes>,
    usage: Arc<ConnectionUsage>,
}

/// Accepts connections until `stop`, and serves `routes` on each. At the limit `open`, an idle
/// connection is closed to make room.
async fn serve_listener(
    listener: Listener,
    routes: axum::Router,
    stop: CancellationToken,
    open: &ConnectionLimit,
    role: Role,
) {
    let config = listener.config.clone();
    // The connections of this listener share one limit on unsent bytes.
    let total = Arc::default();
    let unused = IdleConnectionEvictor::new(role);

    let spawn = |connections: &TaskTracker, accepted, slot, stop| {
        let unsent = UnsentBytes::new(Arc::clone(&total));
        let held = ConnectionState {
            unsent,
            usage: ConnectionUsage::new(&unused, CancellationToken::new()),
        };
        let serving = serve_connection(routes.clone(), accepted, config.clone(), stop, role, held);
        connections.spawn(boxed(async move {
            serving.await;
            drop(slot);
        }));
        Ok(())
    };

    listener.run_accept_loop(stop, || unused.acquire(open), spawn).await;
}

/// Serves routes on one connection.
async fn serve_connection(
    routes: axum::Router,
    accepted: AcceptedStream,
    config: ListenerConfig,
    stop: CancellationToken,
    role: Role,
    ConnectionState { unsent, usage }: ConnectionState,
) {
    let identified = tokio::select! {
        identified = handshake_and_identify(accepted, &config, &usage) => identified,
        () = usage.await_eviction() => None,
        () = stop.cancelled() => None,
    };
    let Some((io, client)) = identified else { return };

    // A connection without requests is closed: there are few slots, and probes need one.
    let received = Arc::new(AtomicU64::new(0));
    let requests = Arc::new(AtomicU64::new(0));
    let has_request = Arc::clone(&received);
    let asked = Arc::clone(&requests);
    let counted = Arc::clone(&usage);
    let responses = ResponseState::default();
    let io = responses.wrap_connection(io);

    let service = service_fn(move |request: http::Request<Incoming>| {
        let mut request = LingeringBody::wrap(request);
        let open = OpenRequest::new(&counted);
        // On HTTP/1, the response counts as pending from now on.
        let due = responses.mark_pending(&request);
        // `drive_connection` closes a connection whose count of received bytes stays low. Here only
        // a request raises the count.
        has_request.store(u64::MAX, Ordering::Relaxed);
        asked.fetch_add(1, Ordering::Relaxed);
        client.access.add_to_extensions(request.extensions_mut());
        if client.is_secured {
            request.extensions_mut().insert(TlsRequestMarker);
        }

        let routes = routes.clone();
        let unsent = Arc::clone(&unsent);
        async move {
            unsent.await_send_capacity().await;
            let Ok(response) = routes.oneshot(request).await;
            let body = |page| Body::Other(tonic::body::Body::new(BodyWithGuard::new(page, open)));
            let response = track_unsent_bytes(&unsent, response.map(body));
            Ok::<_, Infallible>(due.attach_to_response(response))
        }
    });

    let http2 =
        http2_settings(role, &Options { streams_max: GRPC_STREAMS_MAX, ..Options::default() });
    let protocol = connection_builder(&http2);
    let io = TokioIo::new(with_http2_filters(io, http2.streams_max));
    let connection = protocol.serve_connection(io, service);
    let close = auto::Connection::graceful_shutdown;

    let stop = stop.child_token();
    // The listener evicts an idle connection when it needs the slot for a new one.
    let displaced = async {
        usage.await_eviction().await;
        // Shut down gracefully, so that a call in flight gets its response. A probe must not wait
        // for that.
        if role == Role::Calls {
            stop.cancel();
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = connection::drive_connection(connection, close, &received, &stop) => {}
        () = await_idle_timeout(&requests), if role == Role::Pages => {}
        () = displaced => {}
    }
}

/// How long an HTTP connection may stay open without another request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns once a whole `IDLE_TIMEOUT` interval has passed without a new request.
async fn await_idle_timeout(requests: &AtomicU64) {
    let mut before = 0;
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        let now = requests.load(Ordering::Relaxed);
        if now == before {
            return;
        }
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Less than it takes until the server closes one silent connection after the other.
    const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn unfinished_requests_make_room_for_a_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let routes = axum::Router::new().route("/health", get(async || "a"));
        let stop = CancellationToken::new();
        let until = stop.clone();
        let serving = tokio::spawn(async move {
            serve_listener(listener.into(), routes, until, &ConnectionLimit::new(8), Role::Pages)
                .await;
        });
        let work = async {
            let mut silent = Vec::new();
            for _ in 0..100 {
                let mut stream = TcpStream::connect(&address).await.unwrap();
                // The server may have ended it already.
                stream.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n").await.ok();
                silent.push(stream);
            }
            let mut probe = TcpStream::connect(&address).await.unwrap();
            probe.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
            let mut answer = [0; 12];
            probe.read_exact(&mut answer).await.unwrap();
            assert_eq!(&answer, b"HTTP/1.1 200");
        };
        tokio::time::timeout(PATIENCE, work).await.unwrap();
        stop.cancel();
        tokio::time::timeout(PATIENCE, serving).await.unwrap().unwrap();
    }
}
