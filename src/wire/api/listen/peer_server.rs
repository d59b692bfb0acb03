//! Serves the peer port: the routes for other members, and the raft message streams.
//!
//! Connections move to the transport's thread only after their handshake: clients without a
//! certificate can start any number of handshakes, and raft must not wait for them. At the
//! connection limit, an unused connection is closed to make room (`usage.rs`).

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use http::StatusCode;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use crate::api::client::ClientInfo;
use crate::api::http::guard::TlsRequestMarker;
use crate::api::listen::connection::{self, connection_builder, http2_settings};
use crate::api::listen::half_close::ResponseState;
use crate::api::listen::handshake::handshake_and_identify;
use crate::api::listen::limit::ConnectionLimit;
use crate::api::listen::listener::{AcceptedStream, Listener};
use crate::api::listen::resets::ResetGuard;
use crate::api::listen::usage::{
    BodyWithGuard, ConnectionUsage, IdleConnectionEvictor, OpenRequest,
};
use crate::api::options::Options;
use crate::net::filter::Filtered;
use crate::net::http2::Role;
use crate::net::io::AnyIo;
use crate::net::respond::error_response;
use crate::net::tls::RevokedCertificate;
use kat_core::tasks::boxed;

/// How long a peer connection may be idle. Members reuse their connections within three seconds.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a peer may leave sent data unacknowledged, or read nothing, before its connection is
/// closed; etcd's value.
const PEER_TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a peer listener until one second after `stop`. Connections run on `runtime`.
pub(crate) async fn serve_peers(
    listener: Listener,
    routes: axum::Router,
    runtime: &Handle,
    stop: CancellationToken,
) {
    serve_with_limit(listener, routes, runtime, &ConnectionLimit::for_peers(), stop).await;
}

/// Like `serve_peers`, with the given limit on open connections.
async fn serve_with_limit(
    listener: Listener,
    routes: axum::Router,
    runtime: &Handle,
    limit: &ConnectionLimit,
    stop: CancellationToken,
) {
    let config = listener.config.clone();
    let unused = IdleConnectionEvictor::new(Role::Pages);
    let spawn =
        |connections: &TaskTracker, accepted: AcceptedStream, slot, stop: CancellationToken| {
            accepted.set_user_timeout(PEER_TCP_USER_TIMEOUT);
            // The socket moves to `runtime`, where `attach` registers it.
            let attach = accepted.detach_from_runtime()?;
            let accepted = {
                // `runtime` wakes the connection from now on, during the handshake too.
                let _entered = runtime.enter();
                attach()?
            };

            let routes = routes.clone();
            let config = config.clone();
            let usage = ConnectionUsage::new(&unused, CancellationToken::new());
            let runtime = runtime.clone();
            let served = connections.clone();
            connections.spawn(boxed(async move {
                let identified = tokio::select! {
                    identified = handshake_and_identify(accepted, &config, &usage) => identified,
                    () = usage.await_idle_or_eviction(PEER_IDLE_TIMEOUT) => None,
                    () = stop.cancelled() => None,
                };

                let Some((io, client)) = identified else { return };
                let serving = async move {
                    serve_connection(routes, io, client, usage, stop).await;
                    drop(slot);
                };
                // The task moves to `runtime` only now, so that raft does not wait for handshakes.
                served.spawn_on(boxed(serving), &runtime);
            }));
            Ok(())
        };

    listener.run_accept_loop(stop, || unused.acquire(limit), spawn).await;
}

/// Serves `routes` on one peer connection, until it closes, is idle for too long, or is evicted.
async fn serve_connection(
    routes: axum::Router,
    io: Box<dyn AnyIo>,
    client: ClientInfo,
    usage: Arc<ConnectionUsage>,
    stop: CancellationToken,
) {
    // Raft's routes give all data to their callers, and take no login.
    let routes = match client.access.refusal() {
        Some(refusal) => axum::Router::new()
            .fallback(async move || error_response(StatusCode::FORBIDDEN, refusal.text())),
        None => routes,
    };

    let counted = Arc::clone(&usage);
    let responses = ResponseState::default();
    let io = responses.wrap_connection(io);

    let service = service_fn(move |mut request: http::Request<Incoming>| {
        let open = OpenRequest::new(&counted);
        // On HTTP/1, the response counts as pending from now on.
        let due = responses.mark_pending(&request);
        if client.is_secured {
            request.extensions_mut().insert(TlsRequestMarker);
        }
        if client.is_revoked {
            request.extensions_mut().insert(RevokedCertificate);
        }

        let response = routes.clone().oneshot(request);
        async move {
            let Ok(response) = response.await;
            let response = response.map(|page| BodyWithGuard::new(page, open));
            Ok::<_, Infallible>(due.attach_to_response(response))
        }
    });

    let http2 = http2_settings(Role::Pages, &Options::default());
    let protocol = connection_builder(&http2);
    // Members speak HTTP/1.1, so the filters for gRPC clients are left out.
    let io = Filtered { io, filter: ResetGuard::new(http2.streams_max) };
    let connection = protocol.serve_connection(TokioIo::new(io), service);
    let close = auto::Connection::graceful_shutdown;

    // `usage` ends connections that are silent.
    // The maximum count keeps `drive_connection` from closing them for too few bytes.
    let received = AtomicU64::new(u64::MAX);
    tokio::select! {
        () = connection::drive_connection(connection, close, &received, &stop) => {}
        () = usage.await_idle_or_eviction(PEER_IDLE_TIMEOUT) => {}
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body as Page;
    use axum::routing::get;
    use futures::StreamExt as _;
    use futures::future::join_all;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::api::listen::listener::ListenerConfig;
    use crate::net::tls::{Authority, Tls};

    /// How long an answer may take on a busy machine.
    const PATIENCE: Duration = Duration::from_secs(60);

    /// Opens a request, and reads the head of its response.
    async fn ask(address: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        assert!(head.starts_with(b"HTTP/1.1 200"));
        stream
    }

    #[tokio::test]
    async fn silent_connections_make_room_and_open_requests_stay() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // Responses that say nothing until they are told to.
        let (tell, told) = tokio::sync::watch::channel(());
        let page = async move || {
            let told = tokio_stream::wrappers::WatchStream::from_changes(told);
            Page::from_stream(told.map(|()| Ok::<_, Infallible>("a")))
        };
        let routes = axum::Router::new().route("/", get(page));
        let stop = CancellationToken::new();
        let until = stop.clone();
        let serving = tokio::spawn(async move {
            let limit = ConnectionLimit::new(8);
            let listener = Listener::from(listener);
            serve_with_limit(listener, routes, &Handle::current(), &limit, until).await;
        });
        let work = async {
            let mut member = ask(&address).await;
            let silent = join_all((0..100).map(|_| TcpStream::connect(&address))).await;
            drop(ask(&address).await);
            tell.send(()).unwrap();
            assert_eq!(member.read_u8().await.unwrap(), b'1', "the length of the next piece");
            drop(silent);
        };
        tokio::time::timeout(PATIENCE, work).await.unwrap();
        stop.cancel();
        tokio::time::timeout(PATIENCE, serving).await.unwrap().unwrap();
    }

    #[test]
    fn an_unfinished_handshake_is_no_task_of_the_runtime_that_carries_raft() {
        let new_runtime = || tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let accepting = new_runtime().unwrap();
        let raft = new_runtime().unwrap();
        let work = async {
            let tls = Some(Tls::new(Authority::new().member("a", "127.0.0.1")).unwrap());
            let config = ListenerConfig { tls, ..ListenerConfig::default() };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let listener = Listener::from(listener).with(config);
            let routes = axum::Router::new().route("/", get(async || "a"));
            let stop = CancellationToken::new();
            let until = stop.clone();
            let handle = raft.handle().clone();
            let serving =
                tokio::spawn(async move { serve_peers(listener, routes, &handle, until).await });
            let silent = join_all((0..5).map(|_| TcpStream::connect(&address))).await;
            // They were accepted before this one.
            let served = ask(&address).await;
            assert_eq!(raft.metrics().num_alive_tasks(), 1);
            drop((silent, served));
            stop.cancel();
            serving.await.unwrap();
        };
        accepting.block_on(async { tokio::time::timeout(PATIENCE, work).await.unwrap() });
    }
}
