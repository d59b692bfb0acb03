//! Delays serving clients until a node's store holds the data of its cluster.
//!
//! A node serves clients before it has a quorum. An empty store would answer their serializable
//! reads with no keys, and without authentication.

use std::time::Duration;

use super::standby;
use crate::context::node::NodeContext;
use crate::data_dir::state_file::{NodeRecord, NodeState};
use kat_server::member::Lifecycle;
use kat_server::process::StopSignal;
use kat_upkeep::old_cluster::is_called;
use kat_wire::api::Listener;

/// Starts serving clients once the node has its cluster's store, unless the node is about to stop.
pub(super) async fn serve_when_ready(
    lifecycle: &Lifecycle,
    local: &NodeContext,
    clients: Vec<Listener>,
    node: &NodeRecord,
    stop: &StopSignal,
) {
    // `MemberList` gives this URL to clients without TLS, which cannot use the others.
    if let Some(url) = local.config.client_urls().iter().find(|url| !url.is_secure) {
        local.api.list_to_plaintext_clients(url.to_string());
    }

    let member = &lifecycle.member;
    let is_fit = match node.state {
        // A new member must not serve if a cluster to which it belonged earlier contacts it.
        NodeState::InitInProgress => {
            !is_called(member.peers(), member.replica(), Duration::ZERO).await
        }
        // A node that has replaced itself waits for its snapshot.
        NodeState::Initialised | NodeState::Joined => tokio::select! {
            biased;
            _ = member.replica().members_changed(&[]) => true,
            _ = member.removed() => false,
            () = stop.token.cancelled() => false,
            never = Box::pin(standby::serve_repair_status(&lifecycle.repairs)) => never,
        },
        _ => true,
    };

    if is_fit {
        lifecycle.serve_clients(clients);
    }
}
