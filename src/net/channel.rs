//! [`connect_to`]: a gRPC channel to another etcd.

use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::connector::{Connector, page};
use crate::tls::ClientTls;

/// The interval of pings on a connection with open calls; etcd refuses more than one in 5 s.
const PING_EVERY: Duration = Duration::from_secs(10);

/// The time for the answer to a ping; then the connection is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes a channel to an endpoint, which connects with its first call. An endpoint with
/// `https` needs the TLS options; one without a scheme is reached without TLS.
///
/// # Errors
/// The endpoint is not a URL.
pub fn connect_to(endpoint: &str, tls: Option<&ClientTls>) -> Result<Channel, http::Error> {
    let uri = page(&with_scheme(endpoint), "/")?;
    let connector = Connector { tls: tls.map(ClientTls::for_grpc), local: None };
    Ok(Endpoint::from(uri).connect_with_connector_lazy(connector))
}

impl ClientTls {
    /// Makes a channel as [`connect_to`] does, whose watches fail if the server stops answering.
    #[doc(hidden)]
    pub fn channel_with_pings(&self, endpoint: &str) -> Result<Channel, http::Error> {
        let connector = Connector { tls: Some(self.for_grpc()), local: None };
        Ok(Endpoint::from(page(&with_scheme(endpoint), "/")?)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_TIMEOUT)
            .connect_with_connector_lazy(connector))
    }
}

/// The URL of an endpoint, which may be no more than a host and a port.
pub fn with_scheme(endpoint: &str) -> String {
    match endpoint.contains("://") {
        true => endpoint.to_owned(),
        false => format!("http://{endpoint}"),
    }
}
