//! How a node asks whether its cluster was replaced (`kat_server::member::lineage`).
//!
//! A node believes only a response over TLS, which takes a node certificate of the cluster's CA, or
//! over loopback. A node whose certificate is revoked can still ask. After a CA rotation in the new
//! cluster, no handshake on the peer port succeeds; the node then asks on the same host's join
//! port, and trusts the CAs that descend from its own.
//!
//! This protection fails if the new cluster has another address or an unrelated CA, or if the old
//! nodes cannot reach it. After a rotation, the new node must use their `apiPort`.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::Uri;

use crate::access::CA_SUCCESSORS_ROUTE;
use crate::context::node::NodeContext;
use crate::data_dir::paths::Paths;
use crate::data_dir::refusals::cluster_replaced_error;
use crate::join::JOIN_POSITION_ROUTE;
use crate::pki::{NODE_DNS_NAME, Pki, endorsed_cas_pem};
use kat_core::replica::Identity;
use kat_proto::etcdserverpb::Member;
use kat_server::config::Config;
use kat_server::errors::Report;
use kat_server::member::lineage::{POSITION_ROUTE, PeerReader};
use kat_wire::api::{AgentClient, ClientTls, Transport};

/// The time that a member has to respond.
const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the future `node` to its end, or fails as soon as the node learns that a recovery or a
/// restore has replaced its cluster.
pub(crate) async fn run_until_replaced<T>(
    local: NodeContext,
    node: impl Future<Output = Result<T, Report>>,
) -> Result<T, Report> {
    let asker = FenceClient { peers: &local.peers, config: &local.config, paths: &local.paths };
    let report = |by: &str| cluster_replaced_error(by, &local.paths.data_dir);
    tokio::select! {
        outcome = node => outcome,
        report = Box::pin(local.observer.fence.run(&asker, report)) => Err(report),
    }
}

/// A client that asks other members whether this node's cluster was replaced, or this node removed.
/// It also works while the local member is closed.
#[derive(Clone, Copy)]
pub(super) struct FenceClient<'a> {
    pub(super) peers: &'a Transport,
    pub(super) config: &'a Config,
    pub(super) paths: &'a Paths,
}

impl FenceClient<'_> {
    /// Returns whether `member` has removed this node, and revoked its certificate.
    pub(super) async fn is_expelled_by(self, own: Identity, member: &Member) -> bool {
        for url in &member.peer_ur_ls {
            if is_tls_or_loopback(url)
                && self.peers.is_expelled_at(url, own, MEMBER_RESPONSE_TIMEOUT).await
            {
                return true;
            }
        }
        false
    }

    /// Sends the log position request to the join port on the host of `peer_url`, after a CA
    /// rotation has broken the peer port handshake. Returns the response only if that node's CA
    /// descends from a CA that this node trusts.
    async fn query_join_port(self, peer_url: &str, path: &str) -> Option<Bytes> {
        let url = self.config.api_url_beside(peer_url)?.to_string();
        // This request does not verify the server. That is safe, because `endorsed_cas_pem` keeps
        // only the CAs that descend from a trusted one.
        let successors =
            http_get(ClientTls::anonymous(None).ok()?, &url, CA_SUCCESSORS_ROUTE).await?;

        let trusted = Pki::open(&self.paths.pki_dir).and_then(|pki| pki.trusted_cas()).ok()?;
        let later = endorsed_cas_pem(trusted, &serde_json::from_slice(&successors).ok()?);
        let tls = ClientTls::anonymous(Some(later.as_bytes())).ok()?.for_name(NODE_DNS_NAME);

        http_get(tls, &url, &path.replace(POSITION_ROUTE, JOIN_POSITION_ROUTE)).await
    }
}

#[async_trait]
impl PeerReader for FenceClient<'_> {
    async fn read(&self, url: &str, path: &str, limit: Duration) -> Result<Option<Bytes>, String> {
        if !is_tls_or_loopback(url) {
            return Err("its URL lacks TLS".to_owned());
        }
        match self.peers.read_route(url, path, limit).await {
            // A failed TLS handshake has this error kind.
            Err(why) if why.kind() == ErrorKind::InvalidData => {
                // The roster does not know the keys of a node that was restored on a new machine.
                let tls = Pki::open(&self.paths.pki_dir).and_then(|pki| pki.load_tls());
                match http_get(tls.map_err(|why| why.what)?.others, url, path).await {
                    None => Ok(self.query_join_port(url, path).await),
                    body => Ok(body),
                }
            }
            answer => answer.map_err(|why| why.to_string()),
        }
    }
}

async fn http_get(tls: ClientTls, url: &str, path: &str) -> Option<Bytes> {
    let (status, body) =
        AgentClient::new(tls).ask(url, path, None, MEMBER_RESPONSE_TIMEOUT).await.ok()?;
    status.is_success().then_some(body)
}

/// Whether only a node of this cluster's CA, or a process of this machine, can serve a URL.
fn is_tls_or_loopback(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    url.scheme_str() == Some("https")
        || host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_from_another_machine_is_not_believed() {
        for url in ["https://192.0.2.1:2380", "http://127.0.0.1:2380", "http://[::1]:2380"] {
            assert!(is_tls_or_loopback(url), "{url}");
        }
        for url in ["http://192.0.2.1:2380", "http://localhost.example:2380", ""] {
            assert!(!is_tls_or_loopback(url), "{url}");
        }
    }
}
