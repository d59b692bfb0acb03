//! [`connect_to`]: a gRPC channel to another etcd.

use std::io;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::connector::{Connector, page};
use crate::http2;
use crate::io::AnyIo;
use crate::tls::{ClientTls, await_certificate_acceptance, explain_certificate_alert};

/// The timeout for opening a connection, including its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// If connecting and the TLS handshake took longer than this duration, the client skips the extra
/// round trip that detects a rejected client certificate, for lack of time. A rejection then
/// appears as a broken connection.
const SLOW_HANDSHAKE_THRESHOLD: Duration = Duration::from_millis(1500);

/// Creates a gRPC channel to an endpoint, which connects lazily on its first call. An `https`
/// endpoint needs `tls`; an endpoint without a scheme is reached without TLS.
///
/// # Errors
/// Fails if the endpoint is not a valid URL.
pub fn connect_to(endpoint: &str, tls: Option<&ClientTls>) -> Result<Channel, http::Error> {
    Ok(Dialer::new(endpoint, tls)?.plain())
}

/// Creates gRPC channels to one endpoint, each with its own connection.
#[derive(Clone)]
pub struct Dialer(DialTarget);

#[derive(Clone)]
enum DialTarget {
    Url(Uri, Box<Connector>),
    /// An existing gRPC channel that the caller has supplied. The dialer returns clones of it.
    Channel(Channel),
}

impl From<Channel> for Dialer {
    fn from(channel: Channel) -> Dialer {
        Dialer(DialTarget::Channel(channel))
    }
}

impl Dialer {
    /// Creates a dialer for an endpoint. As for [`connect_to`], an `https` endpoint needs `tls`.
    pub fn new(endpoint: &str, tls: Option<&ClientTls>) -> Result<Dialer, http::Error> {
        let connector = Box::new(Connector { tls: tls.map(ClientTls::for_grpc), local: None });
        Ok(Dialer(DialTarget::Url(page(&with_scheme(endpoint), "/")?, connector)))
    }

    /// Creates a gRPC channel without keep-alive pings or an overall connect timeout. It sends its
    /// first request without waiting for the server to accept the client certificate.
    pub fn plain(&self) -> Channel {
        self.build_channel(http2::channel(), Duration::MAX, Duration::ZERO)
    }

    /// Creates a gRPC channel whose calls fail if the server stops answering HTTP/2 pings, or
    /// rejects the client certificate.
    pub fn monitored(&self) -> Channel {
        self.build_channel(http2::monitored_channel(), CONNECT_TIMEOUT, SLOW_HANDSHAKE_THRESHOLD)
    }

    fn build_channel(&self, builder: Endpoint, limit: Duration, slow_after: Duration) -> Channel {
        let (uri, connector) = match self.0.clone() {
            DialTarget::Url(uri, connector) => (uri, *connector),
            DialTarget::Channel(channel) => return channel,
        };

        let builder = builder.origin(uri.clone());
        let connect = move || open_connection(connector.clone(), uri.clone(), limit, slow_after);
        lazy_channel(
            &builder,
            Box::new(move || Box::pin(connect().map_err(explain_certificate_alert))),
        )
    }
}

/// A callback that opens a new connection for a gRPC channel, whenever the channel needs one.
pub type Connect = Box<dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn AnyIo>>> + Send>;

/// Makes a channel that connects on its first call. All channels are created by this function, so
/// that the HTTP/2 client is compiled only once.
#[inline(never)]
pub fn lazy_channel(builder: &Endpoint, connect: Connect) -> Channel {
    builder.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        connect().map_ok(TokioIo::new)
    }))
}

/// Connects to `uri`, with the timeout `limit`. After a TLS handshake faster than `slow_after`,
/// also waits until the server has accepted the client certificate.
async fn open_connection(
    connector: Connector,
    uri: Uri,
    limit: Duration,
    slow_after: Duration,
) -> io::Result<Box<dyn AnyIo>> {
    let is_secure = matches!(uri.scheme_str(), Some("https" | "unixs"));
    // The error of tonic's own timeout would not show that no request was sent.
    let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "no connection in time"));

    loop {
        let began = Instant::now();
        let connecting = connector.clone().oneshot(uri.clone());
        let connected = timeout(limit, connecting).await.unwrap_or_else(late);
        let io = match connected.map(TokioIo::into_inner) {
            Ok(io) if is_secure && began.elapsed() < slow_after => {
                await_certificate_acceptance(io).await
            }
            io => io,
        };

        // tonic polls this future only while a call waits. A result that arrives long after the
        // timeout belongs to a dropped call, so the current call needs a new attempt.
        if began.elapsed() < limit.saturating_add(Duration::from_secs(1)) {
            return io;
        }
    }
}

/// Returns the endpoint as a URL: a bare `host:port` gets the scheme `http://`.
pub fn with_scheme(endpoint: &str) -> String {
    if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") }
}
