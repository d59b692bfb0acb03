//! Finds the voters that run and still cannot be part of a quorum, for changes of the members.

use super::monitor::status;
use crate::context::facts::{Fault, NodeStatus};
use crate::context::node::NodeContext;

/// Returns the ids, in hex, of the voters that are behind or partitioned in two checks in a row.
/// Without a quorum no voter replicates, and none is named.
pub(crate) async fn stuck_voters(local: &NodeContext) -> Vec<String> {
    let mut stuck = check(local).await;
    if !stuck.is_empty() {
        let again = check(local).await;
        stuck.retain(|member| again.contains(member));
    }
    stuck
}

async fn check(local: &NodeContext) -> Vec<String> {
    let is_stuck =
        |node: &NodeStatus| matches!(node.fault, Some(Fault::Behind | Fault::Partitioned));
    let status = status(local).await.ok().map(|verdict| verdict.status);
    let status = status.filter(|status| status.has_quorum);
    let nodes = status.into_iter().flat_map(|status| status.nodes);
    nodes.filter(is_stuck).map(|node| node.member).collect()
}
