//! Finds the endpoints of a proxy in DNS SRV records.
//!
//! The records are read once, at startup. Without `--insecure-discovery`, only TLS endpoints that
//! accept a connection are used. If none is left, `--endpoints` applies.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::flags::ProxyFlags;
use crate::dropin::dns::{SrvDomain, SrvRecord};
use crate::dropin::flag_error::FlagError;
use kat_proto::endpoint::Socket;
use kat_wire::api::dial;

/// How long a discovered endpoint may take to accept a connection.
const ENDPOINT_DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Looks up the SRV records that the proxy uses instead of `--endpoints`. The list is empty without
/// `--discovery-srv`, or if no record is usable.
pub(super) async fn discover_endpoints(flags: &ProxyFlags) -> Result<Vec<SrvRecord>, FlagError> {
    let name = flags.string_value("discovery-srv");
    let suffix = flags.string_value("discovery-srv-name");
    if name.is_empty() {
        return Ok(Vec::new());
    }

    let domain = SrvDomain { name: name.to_owned(), suffix: suffix.to_owned() };
    let records = domain.look_up_records("etcd-client").await.map_err(FlagError::new)?;
    let endpoints: Vec<_> = records.iter().map(|record| record.endpoint.to_string()).collect();
    let endpoints = endpoints.join(",");
    tracing::info!("srv-server" = name, endpoints, "discovered cluster from SRV");

    if flags.allows_insecure_discovery() {
        return Ok(records);
    }
    let checked = join_all(records.into_iter().map(validate_srv_endpoint)).await;
    Ok(checked.into_iter().flatten().collect())
}

async fn validate_srv_endpoint(record: SrvRecord) -> Option<SrvRecord> {
    let error = match &record.endpoint.socket {
        Socket::Tcp(host, port) if record.endpoint.is_secure => {
            match timeout(ENDPOINT_DIAL_TIMEOUT, dial(host, *port, None)).await {
                Ok(Ok(_)) => return Some(record),
                Ok(Err(why)) => why.to_string(),
                Err(late) => late.to_string(),
            }
        }
        _ => "it is insecure: give --insecure-discovery to use it".to_owned(),
    };
    let endpoint = record.endpoint.to_string();
    tracing::warn!(endpoint, error, "failed to validate discovered endpoints");
    None
}
