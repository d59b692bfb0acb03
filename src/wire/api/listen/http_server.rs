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

use crate::api::grpc::counted_body::count;
use crate::api::grpc::response::Body;
use crate::api::http::guard::Secured;
use crate::api::listen::authority::AuthorityRewriter;
use crate::api::listen::connection::{self, protocol};
use crate::api::listen::half_close::Responses;
use crate::api::listen::handshake::identify;
use crate::api::listen::limit::ConnectionLimit;
use crate::api::listen::listener::{Accepted, Listener, ListenerConfig};
use crate::api::listen::usage::{Holding, OpenRequest, Unused, Usage};
use crate::api::memory::unsent::Unsent;
use crate::api::options::Options;
use crate::net::filter::Filtered;
use kat_core::tasks::boxed;

/// HTTP/2 streams of a connection: an HTTP client has a few requests open at once.
const STREAMS_MAX: u32 = 16;
/// The same of a client that makes calls; each of its watchers may have a stream.
const CALLS_MAX: u32 = 4096;

/// Serves routes on a listener until one second after `stop`.
pub fn serve_pages(
    listener: Listener,
    routes: axum::Router,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let limits = Limits { streams: STREAMS_MAX, idle: Some(IDLE_TIMEOUT) };
        serve(listener, routes, stop, &ConnectionLimit::of_pages(), limits).await;
    })
}

/// Serves routes for client calls, which have no time limit.
pub async fn serve_calls(listener: Listener, routes: axum::Router, stop: CancellationToken) {
    let limits = Limits { streams: CALLS_MAX, idle: None };
    serve(listener, routes, stop, &ConnectionLimit::of_clients(), limits).await;
}

/// The limits of a connection.
#[derive(Clone, Copy)]
struct Limits {
    /// HTTP/2 streams.
    streams: u32,
    /// How long it may stay open without another request. Then it also makes room for another
    /// connection while it has none.
    idle: Option<Duration>,
}

/// What a connection holds: bytes of responses, and its slot.
struct Held {
    unsent: Arc<Unsent>,
    usage: Arc<Usage>,
}

async fn serve(
    listener: Listener,
    routes: axum::Router,
    stop: CancellationToken,
    open: &ConnectionLimit,
    limits: Limits,
) {
    let config = listener.config.clone();
    let (total, unused) = (Arc::default(), Arc::<Unused>::default());
    let spawn = |connections: &TaskTracker, accepted, slot, stop| {
        if limits.idle.is_some() {
            unused.make_room(open);
        }
        let unsent = Unsent::new(Arc::clone(&total));
        let held = Held { unsent, usage: Usage::new(&unused, CancellationToken::new()) };
        let serving =
            serve_connection(routes.clone(), accepted, config.clone(), stop, limits, held);
        connections.spawn(boxed(async move {
            serving.await;
            drop(slot);
        }));
        Ok(())
    };
    listener.accept_all(stop, || open.acquire(), spawn).await;
}

/// Serves routes on one connection.
async fn serve_connection(
    routes: axum::Router,
    accepted: Accepted,
    config: ListenerConfig,
    stop: CancellationToken,
    limits: Limits,
    Held { unsent, usage }: Held,
) {
    let identified = tokio::select! {
        identified = identify(accepted, &config) => identified,
        () = usage.displaced() => None,
        () = stop.cancelled() => None,
    };
    let Some((io, client)) = identified else { return };
    // A connection without requests is closed: there are few slots, and probes need one.
    let (received, requests) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (has_request, asked) = (Arc::clone(&received), Arc::clone(&requests));
    let (counted, responses) = (Arc::clone(&usage), Responses::default());
    let io = responses.connection(io);
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        let (open, due) = (OpenRequest::new(&counted), responses.begin(&request));
        has_request.store(u64::MAX, Ordering::Relaxed);
        asked.fetch_add(1, Ordering::Relaxed);
        if client.is_secured {
            request.extensions_mut().insert(Secured);
        }
        let (routes, unsent) = (routes.clone(), Arc::clone(&unsent));
        async move {
            unsent.has_room().await;
            let Ok(response) = routes.oneshot(request).await;
            let body = |page| Body::Other(tonic::body::Body::new(Holding::new(page, open)));
            Ok::<_, Infallible>(due.with(count(&unsent, response.map(body))))
        }
    });
    let protocol = protocol(&Options { streams_max: limits.streams, ..Options::default() });
    let io = TokioIo::new(Filtered { io, filter: AuthorityRewriter::default() });
    let connection = protocol.serve_connection(io, service);
    let close = auto::Connection::graceful_shutdown;
    tokio::select! {
        () = connection::run(connection, close, &received, &stop) => {}
        () = idle(&requests, limits.idle) => {}
        () = usage.displaced() => {}
    }
}

/// How long an HTTP connection may stay open without another request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns after this time without a new request.
async fn idle(requests: &AtomicU64, timeout: Option<Duration>) {
    let Some(timeout) = timeout else { return std::future::pending().await };
    let mut before = 0;
    loop {
        tokio::time::sleep(timeout).await;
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
            let limits = Limits { streams: STREAMS_MAX, idle: Some(IDLE_TIMEOUT) };
            serve(listener.into(), routes, until, &ConnectionLimit::new(8), limits).await;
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
