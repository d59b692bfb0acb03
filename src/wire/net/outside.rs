//! [`ExternalClient`]: sends HTTP requests to a server outside the cluster, such as an object
//! store.
//!
//! Unlike the client for members, it uses proxies, and limits the time without progress instead
//! of the time of a request. Progress is a read or a write on the socket.
//!
//! `object_store`'s own client, and `reqwest` below it, cannot do that. Their timeouts run while an
//! upload makes progress, so one over a thin link would never finish. They also hide the status
//! with which a proxy refuses a tunnel. hyper speaks HTTP here.

use std::error::Error;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header::{CONTENT_RANGE, HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Method, Request, Response, Uri};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::client::{IDLE_TIMEOUT, LONG_RESPONSE_BYTES_MAX};
use super::connector::watch;
use super::dial::dial;
use super::filter::{Filter, Filtered};
use super::io::AnyIo;
use super::proxy::{Origin, Proxies, Proxy};
use super::tls::{BadTls, ClientTls, is_transient};
use kat_proto::report::causes;

/// The limit of unsent bytes in the kernel (`TCP_NOTSENT_LOWAT`). By default the kernel buffers
/// megabytes, and sending those over a slow uplink would look like a stalled connection.
const TCP_NOTSENT_LOWAT_BYTES: u32 = 64 << 10;

/// How long a connection may go without a read or write while this client's other connections are
/// active, and may be saturating the link.
const SATURATED_LINK_TIMEOUT: Duration = Duration::from_secs(60);

/// The value of the `User-Agent` header. Some firewalls reject requests without that header.
const USER_AGENT_VALUE: &str = concat!("kat-agent/", env!("CARGO_PKG_VERSION"));

/// An HTTP client for servers outside the cluster, with support for proxies.
pub struct ExternalClient {
    tls: Result<ClientTls, BadTls>,
    proxies: Proxies,
    /// The time of the last read or write on any connection.
    moved: Arc<Mutex<Instant>>,
    /// The pool of idle connections. A connection is dropped after [`IDLE_TIMEOUT`].
    idle: Mutex<Vec<IdleConnection>>,
}

/// The reason why a request got no response.
#[derive(Debug)]
pub enum Failure {
    /// The connection made no progress within the timeout.
    TimedOut(String),
    /// The connection could not be opened, or ended early.
    Broken(String),
    /// Either side rejected the TLS handshake, or the CAs cannot be read.
    Tls(String),
    /// The proxy rejected the request, or its environment variable is invalid.
    Proxy(String),
    /// The URL or the response is not HTTP.
    Invalid(String),
}

/// A request extension: the bytes to keep if a server ignores `Range`, and sends a whole object.
#[derive(Clone)]
pub struct BodyWindow(pub Range<u64>);

impl BodyWindow {
    async fn read(self, body: Body) -> Result<Bytes, axum::Error> {
        let BodyWindow(Range { start, end }) = self;
        let mut chunks = body.into_data_stream();
        let mut kept = Vec::new();
        let mut offset = 0;
        while offset <= end
            && let Some(chunk) = chunks.try_next().await?
        {
            let place = |at: u64| {
                usize::try_from(at.saturating_sub(offset)).unwrap_or(usize::MAX).min(chunk.len())
            };
            kept.extend_from_slice(&chunk[place(start)..place(end)]);
            offset += chunk.len() as u64;
        }
        Ok(kept.into())
    }
}

/// An HTTP/1.1 connection to an external server or proxy. Dropping it closes the connection.
struct Http1Connection {
    sender: SendRequest<Body>,
    _task: AbortOnDropHandle<hyper::Result<()>>,
}

/// A connection in the pool, with the server that it leads to.
struct IdleConnection {
    server: Origin,
    progress: IoActivity,
    connection: Http1Connection,
}

/// The times of the last read or write: on this connection, and on any connection.
#[derive(Clone)]
struct IoActivity([Arc<Mutex<Instant>>; 2]);

impl ExternalClient {
    /// A client that trusts the CAs of a file, or else those of the system.
    pub fn new(ca_file: Option<&Path>, proxies: Proxies) -> ExternalClient {
        let tls = ClientTls::for_bundle(ca_file);
        let moved = Arc::new(Instant::now().into());
        ExternalClient { tls, proxies, moved, idle: Mutex::default() }
    }

    /// Sends a request, which must have a `host` header, and reads a response of at most 100 MiB.
    /// Both timeouts limit the time without a read or write on the socket: `connect_timeout` while
    /// connecting, and `timeout` afterwards.
    ///
    /// # Errors
    /// Fails if no complete response arrives.
    pub async fn send(
        &self,
        mut request: Request<Bytes>,
        (connect_timeout, timeout): (Duration, Duration),
    ) -> Result<Response<Bytes>, Failure> {
        let invalid = || Failure::Invalid("the URL must be http[s]://HOST[:PORT]".to_owned());
        let server = Origin::from_uri(request.uri()).ok_or_else(invalid)?;
        let proxy = self.proxies.proxy_for(&server).map_err(Failure::Proxy)?;

        let (progress, mut connection) = match self.take_idle_connection(&server) {
            Some(idle) => idle,
            None => {
                // These are the times of the last read or write on this connection, and on any.
                let progress = IoActivity([Arc::new(Instant::now().into()), self.moved.clone()]);
                let connecting = Box::pin(self.connect(&server, proxy.as_ref(), &progress));
                let connection =
                    progress.with_stall_timeout(&server, connect_timeout, connecting).await?;
                (progress, connection)
            }
        };

        // A proxy needs the whole URL. A server, also at the end of a tunnel, gets only the path.
        match proxy {
            Some(proxy) if !server.is_secure => add_proxy_authorization(&mut request, &proxy),
            _ => {
                let path = request.uri().path_and_query().cloned();
                *request.uri_mut() = path.map_or_else(Uri::default, Uri::from);
            }
        }

        // A server may ignore `Range` and send the whole object. `window` is then the part to keep.
        let window = request.extensions_mut().remove::<BodyWindow>();
        let exchange = async {
            let (head, body) = connection.send(request.map(Body::from)).await?.into_parts();
            let is_whole = head.status.is_success() && !head.headers.contains_key(CONTENT_RANGE);
            let body = match window {
                Some(window) if is_whole => window.read(body).await,
                _ => axum::body::to_bytes(body, LONG_RESPONSE_BYTES_MAX).await,
            };
            Ok(Response::from_parts(head, body.map_err(|why| classify_http_error(&why))?))
        };
        let response = progress.with_stall_timeout(&server, timeout, exchange).await?;

        // An error response may come from an address that the host name no longer resolves to.
        if response.status().is_success() {
            self.idle.lock().push(IdleConnection { server, progress, connection });
        }
        Ok(response)
    }

    fn take_idle_connection(&self, server: &Origin) -> Option<(IoActivity, Http1Connection)> {
        let mut idle = self.idle.lock();
        idle.retain(|IdleConnection { progress: IoActivity([own, _]), connection, .. }| {
            own.lock().elapsed() < IDLE_TIMEOUT && !connection.sender.is_closed()
        });
        let at = idle.iter().rposition(|pooled| pooled.server == *server)?;
        let IdleConnection { progress, connection, .. } = idle.remove(at);
        Some((progress, connection))
    }

    /// Opens an HTTP/1 connection to a server, directly or through a proxy.
    async fn connect(
        &self,
        server: &Origin,
        proxy: Option<&Proxy>,
        progress: &IoActivity,
    ) -> Result<Http1Connection, Failure> {
        let next = proxy.map_or(server, |proxy| &proxy.origin);
        let stream = dial(&next.host, next.port, None).await.map_err(|why| {
            let text = format!("{}{why}", if proxy.is_some() { "the proxy: " } else { "" });
            let is_late = why.kind() == io::ErrorKind::TimedOut;
            if is_late { Failure::TimedOut(text) } else { Failure::Broken(text) }
        })?;
        // This sets socket options, so that the kernel closes the connection to a dead host.
        watch(&stream);
        // Some sandboxes lack the option.
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(TCP_NOTSENT_LOWAT_BYTES).ok();
        let stream = Filtered { io: stream, filter: progress.clone() };

        let mut io = self.maybe_start_tls(Box::new(stream), next).await?;
        // TLS with the server needs a tunnel. Plain requests go to the proxy itself.
        if let Some(proxy) = proxy
            && server.is_secure
        {
            io = self.maybe_start_tls(open_proxy_tunnel(io, proxy, server).await?, server).await?;
        }
        Http1Connection::handshake(io).await
    }

    async fn maybe_start_tls(
        &self,
        io: Box<dyn AnyIo>,
        origin: &Origin,
    ) -> Result<Box<dyn AnyIo>, Failure> {
        if !origin.is_secure {
            return Ok(io);
        }
        let tls = self.tls.as_ref().map_err(|why| Failure::Tls(why.to_string()))?;
        // Certificates list an IPv6 address without its interface.
        match tls.connect(io, origin.host.split('%').next().unwrap_or_default()).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(why) if why.kind() == io::ErrorKind::InvalidData && !is_transient(&why) => {
                Err(Failure::Tls(format!("the TLS handshake with {} failed: {why}", origin.host)))
            }
            Err(why) => Err(Failure::Broken(format!("the TLS handshake broke off: {why}"))),
        }
    }
}

impl Http1Connection {
    async fn handshake(io: Box<dyn AnyIo>) -> Result<Http1Connection, Failure> {
        let (sender, task) =
            http1::handshake(TokioIo::new(io)).await.map_err(|why| classify_http_error(&why))?;
        Ok(Http1Connection {
            sender,
            _task: AbortOnDropHandle::new(tokio::spawn(task.with_upgrades())),
        })
    }

    async fn send(&mut self, mut request: Request<Body>) -> Result<Response<Body>, Failure> {
        request
            .headers_mut()
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static(USER_AGENT_VALUE));
        self.sender.ready().await.map_err(|why| classify_http_error(&why))?;
        let response = self.sender.send_request(request).await;
        Ok(response.map_err(|why| classify_http_error(&why))?.map(Body::new))
    }
}

/// Opens a tunnel through a proxy with `CONNECT`. hyper-util's tunnel hides the HTTP status, which
/// distinguishes a rejection by the proxy from a server that the proxy cannot reach.
async fn open_proxy_tunnel(
    io: Box<dyn AnyIo>,
    proxy: &Proxy,
    to: &Origin,
) -> Result<Box<dyn AnyIo>, Failure> {
    let Origin { host, port, .. } = to;
    // A host with a colon is an IPv6 address.
    let to = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let request = Request::builder().method(Method::CONNECT).uri(&to).header(HOST, &to);
    let mut request = request.body(Body::empty()).map_err(|why| classify_http_error(&why))?;
    add_proxy_authorization(&mut request, proxy);

    let mut connection = Http1Connection::handshake(io).await?;
    let response = connection.send(request).await?;
    let status = response.status();
    if !status.is_success() {
        let text = format!("the proxy answers {status} for {to}");
        let is_outage = status.is_server_error() || status == 429;
        return Err(if is_outage { Failure::Broken(text) } else { Failure::Proxy(text) });
    }

    let tunnel = hyper::upgrade::on(response).await.map_err(|why| classify_http_error(&why))?;
    Ok(Box::new(TokioIo::new(tunnel)))
}

fn add_proxy_authorization<B>(request: &mut Request<B>, proxy: &Proxy) {
    if let Some(authorization) = &proxy.authorization {
        request.headers_mut().append(PROXY_AUTHORIZATION, authorization.clone());
    }
}

fn classify_http_error(error: &(dyn Error + 'static)) -> Failure {
    let mut texts: Vec<_> = causes(error).map(ToString::to_string).collect();
    texts.dedup();
    let of_hyper = causes(error).find_map(|why| why.downcast_ref::<hyper::Error>());
    if of_hyper.is_none_or(hyper::Error::is_parse) {
        Failure::Invalid(texts.join(": "))
    } else {
        Failure::Broken(texts.join(": "))
    }
}

impl IoActivity {
    fn record_activity(&self) {
        for moved in &self.0 {
            *moved.lock() = Instant::now();
        }
    }

    /// Runs `work`, and fails it if the connection has no read or write for `timeout`. While other
    /// connections are active, the limit extends up to `SATURATED_LINK_TIMEOUT`.
    async fn with_stall_timeout<T>(
        &self,
        server: &Origin,
        timeout: Duration,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // The timeout starts now, however long this connection has been idle.
        *self.0[0].lock() = Instant::now();
        let deadline = || {
            let [own, any] = self.0.each_ref().map(|moved| *moved.lock());
            (any + timeout).min(own + SATURATED_LINK_TIMEOUT).max(own + timeout)
        };

        let mut work = std::pin::pin!(work);
        // Each read or write moves the deadline, so it is computed again after it has passed.
        while Instant::now() < deadline() {
            if let Ok(outcome) = tokio::time::timeout_at(deadline(), &mut work).await {
                return outcome;
            }
        }
        let Origin { host, port, .. } = server;
        Err(Failure::TimedOut(format!("timed out: no response from {host}:{port} in {timeout:?}")))
    }
}

impl Filter for IoActivity {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(io).poll_read(cx, buffer).map_ok(|()| self.record_activity())
    }

    fn on_write(&mut self, is_ready: bool) {
        if is_ready {
            self.record_activity();
        }
    }
}

#[cfg(test)]
mod tests;
