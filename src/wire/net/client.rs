//! [`Client`]: sends HTTP requests to other members.
//!
//! A connection is used again after a response was read to its end, unless it was idle for
//! longer than other members leave it open, or the response was a refusal. A refusal may come from
//! the wrong server, at an address that the name no longer has: the next request resolves the name
//! again.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use http::request::Builder;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::sync::watch;

use super::connector::{Connector, page};
use super::tls::ClientTls;
use super::version::is_kat;
use kat_proto::report::causes;

/// How long an unused connection is kept. etcd closes it after five seconds.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(3);

/// Unused connections to one member.
const IDLE_CONNECTIONS_MAX: usize = 64;

/// The largest response of most routes: a version, or why a message is refused. The server may be
/// any that an unknown sender has named.
pub(crate) const SHORT_BYTES_MAX: usize = 16 << 10;

/// The largest response that a member of this cluster may give: its members, the keys of a lease.
pub(crate) const LONG_BYTES_MAX: usize = 100 << 20;

/// Sends requests.
pub(crate) struct Client {
    connector: Connector,
    pool: ArcSwap<Pool>,
}

/// The connections that were opened since the last [`Client::reconnect`].
struct Pool {
    connections: legacy::Client<Connector, Body>,
    is_replaced: watch::Sender<bool>,
}

impl Pool {
    fn new(connector: Connector) -> Arc<Pool> {
        let connections = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build(connector);
        Arc::new(Pool { connections, is_replaced: watch::Sender::new(false) })
    }

    /// Not inlined, or each crate that awaits [`Client::send`] would compile hyper's client again.
    #[inline(never)]
    fn request(&self, request: Request<Body>) -> legacy::ResponseFuture {
        self.connections.request(request)
    }
}

/// A response that was read to its end.
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: bytes::Bytes,
}

impl Answer {
    /// The body as a line of text, for errors.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end().to_owned()
    }
}

/// A request without headers.
pub(crate) fn request(method: Method) -> Builder {
    Request::builder().method(method)
}

impl Client {
    /// A client with these TLS options for `https`. Its connections come from the local
    /// address, if there is one.
    pub(crate) fn new(tls: Option<ClientTls>, local: Option<IpAddr>) -> Client {
        let connector = Connector { tls, local };
        Client { pool: ArcSwap::new(Pool::new(connector.clone())), connector }
    }

    /// Sends all further requests on new connections. Returns when every receiver of
    /// [`Client::is_replaced`] is dropped.
    pub(crate) async fn reconnect(&self) {
        let old = self.pool.swap(Pool::new(self.connector.clone())).is_replaced.clone();
        old.send_replace(true);
        old.closed().await;
    }

    /// Becomes true when the present connections are to be given up. The reader of an endless
    /// response holds it until it has moved to a new connection.
    pub(crate) fn is_replaced(&self) -> watch::Receiver<bool> {
        self.pool.load().is_replaced.subscribe()
    }

    /// Sends a request to a route of a member. The response must begin within `patience`.
    pub(crate) async fn send(
        &self,
        peer_url: &str,
        path: &str,
        request: Builder,
        body: Body,
        patience: Duration,
    ) -> io::Result<Response<Body>> {
        let page = page(peer_url, path).map_err(|why| of(&why))?;
        // The name in the URL of a socket is not one of a host.
        let is_socket = page.scheme_str().is_some_and(|scheme| scheme.starts_with("unix"));
        let request = if is_socket { request.header("host", "localhost") } else { request };
        let mut request = request.uri(page).body(body).map_err(|why| of(&why))?;
        let connection = capture_connection(&mut request);
        let response = self.pool.load().request(request);
        let response = tokio::time::timeout(patience, response).await;
        let connection = connection.connection_metadata();
        let response = response.map_err(|_elapsed| match *connection {
            Some(_) => timed_out("no response from", peer_url, patience),
            None => timed_out("no connection to", peer_url, patience),
        })?;
        let response = response.map_err(|why| of(&why))?;
        // Members report expired leases with 404, thousands at a time.
        let is_expected = response.status().is_success()
            || response.status() == StatusCode::NOT_FOUND && is_kat(response.headers());
        if let Some(connection) = connection.as_ref().filter(|_| !is_expected) {
            connection.poison();
        }
        Ok(response.map(Body::new))
    }

    /// Sends a request and reads the response, which is short, all within `patience`.
    pub(crate) async fn ask(
        &self,
        peer_url: &str,
        path: &str,
        request: Builder,
        body: Body,
        patience: Duration,
    ) -> io::Result<Answer> {
        self.exchange(peer_url, path, (request, body), patience, SHORT_BYTES_MAX).await
    }

    /// Sends a request and reads a response of at most `bytes_max`, all within `patience`.
    pub(crate) async fn exchange(
        &self,
        peer_url: &str,
        path: &str,
        (request, body): (Builder, Body),
        patience: Duration,
        bytes_max: usize,
    ) -> io::Result<Answer> {
        let began = tokio::time::Instant::now();
        let (head, body) = self.send(peer_url, path, request, body, patience).await?.into_parts();
        // Not a deadline: the time for a snapshot is `Duration::MAX`, which no instant can hold.
        let left = patience.saturating_sub(began.elapsed());
        let body = tokio::time::timeout(left, axum::body::to_bytes(body, bytes_max)).await;
        let body =
            body.map_err(|_elapsed| timed_out("no complete response from", peer_url, patience))?;
        let body = body.map_err(|why| of(&why))?;
        Ok(Answer { status: head.status, headers: head.headers, body })
    }
}

fn timed_out(what: &str, peer_url: &str, patience: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("timed out: {what} {peer_url} in {patience:?}"))
}

/// An error with all its reasons: the first says no more than that the client failed. Its kind
/// is that of the system's error, if there is one.
fn of(error: &(dyn Error + 'static)) -> io::Error {
    let (mut text, mut kind) = (error.to_string(), io::ErrorKind::Other);
    for why in causes(error).skip(1) {
        text = format!("{text}: {why}");
        kind = why.downcast_ref().map_or(kind, io::Error::kind);
    }
    io::Error::new(kind, text)
}
