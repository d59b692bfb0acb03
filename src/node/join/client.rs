//! [`JoinClient`]: sends the requests of a new node to a node of the cluster, or to another one
//! if that node does not answer.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::wire::CaResponse;
use crate::pki::NODE_DNS_NAME;
use kat_proto::endpoint::Endpoint;
use kat_server::config::Address;
use kat_server::errors::{Kind, Report};
use kat_server::process::StopDelayGuard;
use kat_wire::api::{AgentClient, ClientTls};

/// The timeout for a join request. It is long because a membership change needs a quorum.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the first request of a join, which fetches the CA certificate.
const CA_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A joining node's client for the cluster's join ports. It trusts only the cluster's CA.
pub(crate) struct JoinClient {
    /// The URLs of the join ports, beginning with the one that responded last.
    urls: Mutex<Vec<String>>,
    client: AgentClient,
}

/// Fetches the cluster's CA certificate. The server is not verified yet, so no secret is sent.
pub(crate) async fn fetch_ca(url: &Endpoint) -> Result<CaResponse, Report> {
    let tls = ClientTls::anonymous(None).map_err(|why| not_join_port_error(url, &why))?;
    let url_text = url.to_string();
    let answer =
        AgentClient::new(tls).ask(&url_text, "/join/authority", None, CA_FETCH_TIMEOUT).await;
    let (_, body) = answer.map_err(|why| match url.port() {
        // These are etcd's client, peer and metrics ports.
        Some(2379..=2381) => not_join_port_error(url, &why),
        _ => with_shared_address_hint(unreachable_node_error(&url_text, &why), url),
    })?;
    serde_json::from_slice(&body).map_err(|why| not_join_port_error(url, &why))
}

impl JoinClient {
    /// Creates a client for the join port at `url`. It trusts only nodes certified by the CA in the
    /// PEM text `authority`.
    pub(crate) fn new(url: &Endpoint, authority: &str) -> Result<JoinClient, Report> {
        let tls = ClientTls::anonymous(Some(authority.as_bytes()));
        let tls = tls.map_err(|why| not_join_port_error(url, &why))?.for_name(NODE_DNS_NAME);
        Ok(JoinClient { urls: Mutex::new(vec![url.to_string()]), client: AgentClient::new(tls) })
    }

    /// Adds fallback nodes, which are tried if the known nodes do not respond.
    pub(crate) fn add_fallback_urls(&self, nodes: impl IntoIterator<Item = Endpoint>) {
        let mut urls = self.urls.lock();
        for url in nodes.into_iter().map(|url| url.to_string()) {
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
    }

    /// Sends a join request. The cluster may receive it twice if a response is lost. An error is
    /// either a connection failure or the cluster's refusal.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Report> {
        let body = serde_json::to_vec(body).expect("a request is plain data");
        // A join that is interrupted has to learn what the cluster has done, and to undo it.
        let _awaited = StopDelayGuard::begin();
        let (url, (status, body)) = self.send_with_failover(path, &body).await?;

        let garbled = |why: &dyn std::fmt::Display| {
            let what = format!("{url} sent an unexpected response");
            Kind::STORE.report(what, "run the same version of kat on all nodes").because(why)
        };
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(|why| garbled(&why));
        }
        let refused: Value = serde_json::from_slice(&body).map_err(|why| garbled(&why))?;
        Err(Report::from_json(&refused).unwrap_or_else(|| garbled(&status)))
    }

    /// Tries each node in turn until one responds. Returns that node's URL and its response.
    async fn send_with_failover(
        &self,
        path: &str,
        body: &[u8],
    ) -> Result<(String, (StatusCode, Bytes)), Report> {
        let urls = self.urls.lock().clone();
        let mut failed = None;
        for url in urls {
            match self.client.ask(&url, path, Some(body.to_vec()), JOIN_REQUEST_TIMEOUT).await {
                Ok(answer) => {
                    // The node that has responded moves to the front, for the next request.
                    self.urls.lock().sort_by_key(|other| *other != url);
                    return Ok((url, answer));
                }
                Err(why) => {
                    if failed.is_none() {
                        failed = Some(unreachable_node_error(&url, &why));
                    }
                }
            }
        }
        Err(failed.expect("there is a URL from the beginning"))
    }
}

fn unreachable_node_error(url: &str, why: &dyn std::fmt::Display) -> Report {
    let fix = "start the node there, open its port in the firewall, or use the URL of another one";
    Kind::UNREACHABLE.report(format!("no node answers at {url}"), fix).because(why)
}

/// Explains a join URL that leads back to this machine, because both machines have its address.
fn with_shared_address_hint(report: Report, url: &Endpoint) -> Report {
    let address = url.socket_addr().map(|address| address.ip());
    let Some(ip) = address.filter(|ip| !ip.is_loopback() && Address::is_here(*ip)) else {
        return report;
    };
    let fix = format!(
        "this machine has the address {ip} too. If all machines do, as behind Vagrant's NAT, set \
         advertiseAddress in the other node's cluster.kat, restart it, create a new token, and \
         join with --advertise-address ADDRESS\n\
         otherwise {}",
        report.fix
    );
    Report { fix, ..report }
}

fn not_join_port_error(url: &Endpoint, why: &dyn std::fmt::Display) -> Report {
    let fix = "copy the URL from the command that kat-agent token create   prints; the join port \
               is 9115 by default";
    Kind::UNREACHABLE.report(format!("{url} is not the join port of a node"), fix).because(why)
}
