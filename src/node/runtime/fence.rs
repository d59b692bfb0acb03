//! Stops a node permanently once it learns that `recover` or `snapshot restore` has replaced its
//! cluster. Otherwise a majority of the old nodes would take writes beside the new cluster.
//!
//! A node asks the members to which it has no connection. It believes only a response
//!
//! - from a peer URL in its own list of members, never a request that was sent to it;
//! - over TLS, which takes a node certificate of the cluster's CA, or over loopback;
//! - that names this cluster or that member as replaced (`survivors.rs`). A node of another cluster
//!   at the address, or a copy that was restored elsewhere, stops nothing.
//!
//! A node whose certificate is revoked can still ask. After a CA rotation in the new cluster, no
//! handshake on the peer port succeeds; the node then asks on the same host's join port, and trusts
//! the CAs that descend from its own.
//!
//! The node disconnects from raft at once, but answers on its peer port a little longer: old nodes
//! that cannot reach the new cluster learn it from there.
//!
//! This protection fails if the new cluster has another address or an unrelated CA, or if the old
//! nodes cannot reach it. After a rotation, the new node must use their `apiPort`.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::Uri;
use tokio::time::sleep;

use crate::access::CA_SUCCESSORS_ROUTE;
use crate::context::node::NodeContext;
use crate::data_dir::lineage::mark_cluster_replaced;
use crate::data_dir::paths::Paths;
use crate::data_dir::refusals::cluster_replaced_error;
use crate::pki::{NODE_DNS_NAME, Pki, endorsed_cas_pem};
use crate::survivors::{JOIN_POSITION_ROUTE, POSITION_ROUTE, PositionResponse};
use kat_core::replica::Identity;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_server::config::Config;
use kat_server::errors::Report;
use kat_wire::api::{AgentClient, ClientTls, Transport};

/// The delay between two rounds of checks for a replaced cluster; shorter than an election timeout.
const REPLACEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a member has to respond.
const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replaced node keeps serving its peer port, so that the other old nodes learn of the
/// replacement. This is longer than one of their rounds.
const LINGER_AFTER_REPLACEMENT: Duration = Duration::from_secs(4);

/// Runs the future `node` to its end, or fails as soon as the node learns that a recovery or a
/// restore has replaced its cluster.
pub(crate) async fn run_until_replaced<T>(
    local: NodeContext,
    node: impl Future<Output = Result<T, Report>>,
) -> Result<T, Report> {
    tokio::select! {
        outcome = node => outcome,
        report = fence_when_replaced(local) => Err(report),
    }
}

/// Waits until the node learns that its cluster was replaced. Then disconnects the member from
/// raft, and returns the error to exit with.
async fn fence_when_replaced(local: NodeContext) -> Report {
    // `by` is the name of the node on which the cluster was recovered or restored.
    let by = loop {
        match query_disconnected_members(&local).await {
            Some(by) => break by,
            None => sleep(REPLACEMENT_CHECK_INTERVAL).await,
        }
    };

    let data_dir = &local.paths.data_dir;
    // Write the file first: a signal may end this task at any later point.
    let recorded = mark_cluster_replaced(data_dir, &by);
    local.memory.update(|findings| findings.replaced_by = Some(by.clone()));
    local.peers.stop().await;

    let report = cluster_replaced_error(&by, data_dir);
    tracing::error!(event = "cluster_replaced", by, hint = report.fix, "{}", report.what);
    if let Err(Report { what, why, .. }) = recorded {
        let text = "this node will not remember that its cluster was replaced: do not start it";
        tracing::error!(event = "replacement_not_recorded", what, why, "{text}");
    }

    // In a cluster of two, no other old node is left to learn of the replacement.
    if local.replica.reader().members().len() > 2 {
        sleep(LINGER_AFTER_REPLACEMENT).await;
    }
    report
}

/// Queries the disconnected members. Returns the name of the node on which the cluster was
/// replaced, if a response proves that.
async fn query_disconnected_members(local: &NodeContext) -> Option<String> {
    let me = local.replica.identity().member.0;
    let mut members = local.replica.reader().members();
    members
        .retain(|other| other.id != me && local.peers.active_since(MemberId(other.id)).is_none());
    let asker = FenceClient { peers: &local.peers, config: &local.config, paths: &local.paths };
    asker.find_replacing_node(local.replica.identity(), &members).await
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
    /// Asks `members` whether a recovery or a restore has replaced the cluster of `own`, this
    /// member. Returns the name of the node that has replaced it, as soon as a response proves
    /// that.
    pub(super) async fn find_replacing_node(
        self,
        own: Identity,
        members: &[Member],
    ) -> Option<String> {
        let mut requests = FuturesUnordered::new();
        for member in members {
            for url in member.peer_ur_ls.iter().filter(|url| is_tls_or_loopback(url)) {
                requests.push(self.query_peer_port(own, member, url));
            }
        }

        while let Some(answer) = requests.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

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

    async fn query_peer_port(self, own: Identity, member: &Member, url: &str) -> Option<String> {
        let path = format!("{POSITION_ROUTE}{}?{}", own.cluster, own.member);
        let body = match self.peers.read_route(url, &path, MEMBER_RESPONSE_TIMEOUT).await {
            // A failed TLS handshake has this error kind.
            Err(why) if why.kind() == ErrorKind::InvalidData => {
                // The roster does not know the keys of a node that was restored on a new machine.
                let tls = Pki::open(&self.paths.pki_dir).and_then(|pki| pki.load_tls()).ok()?;
                match http_get(tls.others, url, &path).await {
                    None => self.query_join_port(own, url).await,
                    body => body,
                }
            }
            answer => answer.ok()?,
        };
        PositionResponse::parse(&body?, member).ok()?.replacing_node(member)
    }

    /// Sends the log position request to the join port on the host of `peer_url`, after a CA
    /// rotation has broken the peer port handshake. Returns the response only if that node's CA
    /// descends from a CA that this node trusts.
    async fn query_join_port(self, own: Identity, peer_url: &str) -> Option<Bytes> {
        let url = self.config.api_url_beside(peer_url)?.to_string();
        // This request does not verify the server. That is safe, because `endorsed_cas_pem` keeps
        // only the CAs that descend from a trusted one.
        let successors =
            http_get(ClientTls::anonymous(None).ok()?, &url, CA_SUCCESSORS_ROUTE).await?;

        let trusted = Pki::open(&self.paths.pki_dir).and_then(|pki| pki.trusted_cas()).ok()?;
        let later = endorsed_cas_pem(trusted, &serde_json::from_slice(&successors).ok()?);
        let tls = ClientTls::anonymous(Some(later.as_bytes())).ok()?.for_name(NODE_DNS_NAME);

        http_get(tls, &url, &format!("{JOIN_POSITION_ROUTE}{}", own.cluster)).await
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
