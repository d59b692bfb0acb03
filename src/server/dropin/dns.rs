//! Looks up SRV records.
//!
//! `net/dns.rs` queries the name servers. The addresses of hosts are not looked up here, but by the
//! system's resolver.

use futures::future::join_all;

use kat_proto::endpoint::{Endpoint, Socket};
use kat_wire::net::dns::{NameServers, Service};

/// The DNS domain that has the SRV records of a cluster.
#[derive(Clone, Debug)]
pub(super) struct SrvDomain {
    /// The value of `--discovery-srv`.
    pub(super) name: String,
    /// The value of `--discovery-srv-name`, which distinguishes the clusters of a domain.
    pub(super) suffix: String,
}

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SrvRecord {
    /// The record's target host, without its final dot, and its port.
    pub(super) endpoint: Endpoint,
    /// The record's priority. Clients prefer the lowest value.
    pub(super) priority: u16,
    /// The share of connections among the records of one priority.
    pub(super) weight: u16,
}

impl SrvDomain {
    /// Returns the DNS name under which the SRV records of a service such as `etcd-server` are
    /// published.
    pub(super) fn service_name(&self, service: &str, is_secure: bool) -> String {
        let ssl = if is_secure { "-ssl" } else { "" };
        let dash = if self.suffix.is_empty() { "" } else { "-" };
        format!("_{service}{ssl}{dash}{}._tcp.{}", self.suffix, self.name)
    }

    /// Returns the SRV records of a service with TLS, then those without TLS. Each group is sorted,
    /// so all members see the same order. Fails only if neither group has a record.
    pub(super) async fn look_up_records(&self, service: &str) -> Result<Vec<SrvRecord>, String> {
        let servers = NameServers::of_system();
        let queries =
            [true, false].map(|is_secure| (self.service_name(service, is_secure), is_secure));
        let lookups =
            queries.iter().map(|(query, is_secure)| query_srv_records(&servers, query, *is_secure));
        let outcomes = join_all(lookups).await;

        let mut records = Vec::new();
        let mut errors = Vec::new();
        for ((query, _), outcome) in queries.iter().zip(outcomes) {
            match outcome {
                Ok(found) => records.extend(found),
                Err(why) => {
                    tracing::info!(query, error = why, "found no SRV records");
                    errors.push(format!("lookup {query}: {why}"));
                }
            }
        }

        if records.is_empty() {
            return Err(format!("error querying DNS SRV records: {}", errors.join("; ")));
        }
        Ok(records)
    }
}

/// Returns the SRV records of a name, sorted, without those that have no valid target.
async fn query_srv_records(
    servers: &NameServers,
    query: &str,
    is_secure: bool,
) -> Result<Vec<SrvRecord>, String> {
    let mut records = Vec::new();
    let found = servers.services(query).await.map_err(|why| why.to_string())?;
    for Service { target, port, priority, weight } in found {
        let Some(host) = srv_target_host(&target) else { continue };
        let endpoint = Endpoint { is_secure, socket: Socket::Tcp(host, port) };
        records.push(SrvRecord { endpoint, priority, weight });
    }

    records.sort_by_cached_key(|record| (record.priority, record.endpoint.to_string()));
    if records.is_empty() { Err("no record has a valid target".to_owned()) } else { Ok(records) }
}

/// Converts an SRV target to the host of a URL. Returns `None` for an invalid name, and for `.`,
/// which means that there is no such service.
fn srv_target_host(target: &str) -> Option<String> {
    let host = target.strip_suffix('.').unwrap_or(target);
    let is_valid = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (is_valid && !host.is_empty()).then(|| host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suffix_follows_the_mark_of_tls() {
        let domain =
            |suffix: &str| SrvDomain { name: "a.test".to_owned(), suffix: suffix.to_owned() };
        assert_eq!(domain("").service_name("etcd-server", false), "_etcd-server._tcp.a.test");
        assert_eq!(domain("b").service_name("etcd-client", true), "_etcd-client-ssl-b._tcp.a.test");
    }

    #[test]
    fn a_target_must_be_a_host_name() {
        assert_eq!(srv_target_host("m_1.a-b.test.").as_deref(), Some("m_1.a-b.test"));
        for target in [".", "", "a\\,b.test.", "a/b.test.", "a@b.test."] {
            assert_eq!(srv_target_host(target), None, "{target}");
        }
    }
}
