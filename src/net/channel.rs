//! [`connect_to`]: a gRPC channel to another etcd.

use std::io;
use std::time::Duration;

use futures::FutureExt as _;
use http::Uri;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::connector::{Connector, page};
use crate::tls::ClientTls;

/// The silence before a ping, on a connection with open calls; etcd refuses more than one in 5 s.
const PING_EVERY: Duration = Duration::from_secs(6);

/// The time for the answer to a ping; then the connection is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for a connection with its handshake, after which a write can try another endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The window of a connection whose unread streams must not block the others. Each stream has a
/// window of its own, which limits the memory.
pub const WINDOW_BYTES: u32 = 1 << 30;

/// Makes a channel to an endpoint, which connects with its first call. An endpoint with
/// `https` needs the TLS options; one without a scheme is reached without TLS.
///
/// # Errors
/// The endpoint is not a URL.
pub fn connect_to(endpoint: &str, tls: Option<&ClientTls>) -> Result<Channel, http::Error> {
    channel(endpoint, tls, Duration::MAX, |builder| builder)
}

/// Makes a channel as [`connect_to`] does, whose watches fail if the server stops answering.
pub fn with_pings(endpoint: &str, tls: Option<&ClientTls>) -> Result<Channel, http::Error> {
    channel(endpoint, tls, CONNECT_TIMEOUT, |builder| {
        builder
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_connection_window_size(WINDOW_BYTES)
            // Late frames of dropped streams count as errors, which would close the connection.
            .http2_max_local_error_reset_streams(None)
    })
}

fn channel(
    endpoint: &str,
    tls: Option<&ClientTls>,
    connect_timeout: Duration,
    adjust: fn(Endpoint) -> Endpoint,
) -> Result<Channel, http::Error> {
    let uri = page(&with_scheme(endpoint), "/")?;
    let connector = Connector { tls: tls.map(ClientTls::for_grpc), local: None };
    // tonic refuses `https` if another crate of the program has turned on its own TLS.
    let builder = adjust(Endpoint::from_static("http://unused").origin(uri.clone()));
    // The error of tonic's own timeout would not show that no request was sent.
    let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "no connection in time"));
    let connect = move |_: Uri| {
        let connecting = connector.clone().oneshot(uri.clone());
        timeout(connect_timeout, connecting).map(move |ended| ended.unwrap_or_else(late))
    };
    Ok(builder.connect_with_connector_lazy(tower::service_fn(connect)))
}

impl ClientTls {
    /// Calls [`with_pings`].
    #[doc(hidden)]
    pub fn channel_with_pings(&self, endpoint: &str) -> Result<Channel, http::Error> {
        with_pings(endpoint, Some(self))
    }
}

/// The URL of an endpoint, which may be no more than a host and a port.
pub fn with_scheme(endpoint: &str) -> String {
    match endpoint.contains("://") {
        true => endpoint.to_owned(),
        false => format!("http://{endpoint}"),
    }
}
