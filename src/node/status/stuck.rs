//! Finds the voters that cannot be part of a quorum, for the safety checks of membership changes.

use super::monitor::compute_cluster_status;
use crate::context::node::NodeContext;
use kat_server::member::status::Row;
use kat_server::member::status::facts::Fault;

/// Returns the hex ids of the members that are down, behind or partitioned in two consecutive
/// status checks. A check without a quorum is ignored, because no voter replicates then; `None` if
/// neither check found a quorum.
pub(crate) async fn stuck_member_ids(local: &NodeContext) -> Option<Vec<String>> {
    let first = check_stuck_once(local).await;
    if first.as_ref().is_some_and(Vec::is_empty) {
        return first;
    }
    intersect_checks(first, check_stuck_once(local).await)
}

fn intersect_checks(
    first: Option<Vec<String>>,
    second: Option<Vec<String>>,
) -> Option<Vec<String>> {
    match (first, second) {
        (Some(first), Some(second)) => {
            Some(first.into_iter().filter(|member| second.contains(member)).collect())
        }
        (first, second) => first.or(second),
    }
}

async fn check_stuck_once(local: &NodeContext) -> Option<Vec<String>> {
    // A member whose disk hangs can keep its connections, and still fail to respond in time.
    let is_stuck = |node: &Row| {
        !node.is_up() || matches!(node.fault, Some(Fault::Behind | Fault::Partitioned))
    };
    let status = compute_cluster_status(local).await.ok()?;
    if !status.has_quorum {
        return None;
    }
    Some(status.nodes.into_iter().filter(is_stuck).map(|row| row.node.member).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_check_with_a_quorum_clears_a_voter() {
        let found = |ids: &[&str]| Some(ids.iter().map(|&id| id.to_owned()).collect::<Vec<_>>());
        assert_eq!(intersect_checks(found(&["b", "c"]), found(&["c"])), found(&["c"]));
        assert_eq!(intersect_checks(found(&["c"]), None), found(&["c"]));
        assert_eq!(intersect_checks(None, found(&["c"])), found(&["c"]));
        assert_eq!(intersect_checks(None, None), None);
    }
}
