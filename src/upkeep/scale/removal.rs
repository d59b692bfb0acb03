//! Finds out that the member of a pod was removed, and records that for its next start.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::host::MemberPath;
use crate::messages::Decision;
use crate::network::Network;
use crate::repair::Repairer;
use crate::replacement;
use crate::statefulset::StatefulSet;
use crate::states::{PeerRepairState, query_repair_states};
use crate::succession::{Claim, succeeds};
use kat_core::replica::{Identity, Replica};
use kat_proto::ids::MemberId;
use kat_proto::report::{Kind, Report};

/// How often the raft leader reads the replica count, and a follower checks that it is still a
/// member.
pub(super) const SCALE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The IDs of a pod's removed member, as saved in the file [`MemberPath::Removed`]. Every later
/// release must be able to read them.
#[derive(Serialize, Deserialize)]
pub(super) struct RemovalRecord {
    pub(super) cluster: u64,
    pub(super) member: u64,
}

/// Records on disk that this pod's member was removed, and returns the report with which it stops.
pub fn on_removed(repairer: &Repairer, Identity { cluster, member }: Identity) -> Report {
    tracing::info!(event = "member_left", %member, "the cluster has removed this pod's member");
    let removed = RemovalRecord { cluster: cluster.0, member: member.0 };
    match repairer.host().write_json(MemberPath::Removed, &removed) {
        Ok(()) => member_removed_report(),
        Err(report) => report,
    }
}

/// Returns the report for a pod whose member could not start. If its repair was declined because
/// the member was removed, records that with `on_removed`. Otherwise returns `refusal` unchanged.
pub fn on_refused(repairer: &Repairer, refusal: Report) -> Report {
    match repairer.recorded() {
        Some((identity, _)) if repairer.is_removed() => on_removed(repairer, identity),
        _ => refusal,
    }
}

pub(super) fn member_removed_report() -> Report {
    let fix = "start it again: it joins as a new member; a pod, if the size includes it";
    Kind::REPAIR_DUE.report("the member was removed from its cluster", fix)
}

/// Returns whether a raft leader has applied this member's removal. The pods with ordinals below
/// `size` and the members at `urls` are queried. The member's own store is no evidence: until a
/// leader has applied the removal, the others may need this member's vote.
pub async fn is_removed(
    set: &StatefulSet,
    network: &dyn Network,
    own: Identity,
    (size, urls): (usize, Vec<String>),
) -> bool {
    let urls = Vec::from_iter(BTreeSet::from_iter(set.other_urls(size).into_iter().chain(urls)));
    let others = query_repair_states(network, own, None, &urls).await;

    // `Some(false)` means that the leader has a member list, and this member is not in it.
    let lacks = |other: &&PeerRepairState| {
        is_leader(other) && is_in_any_member_list([*other], own.member) == Some(false)
    };
    let Some(leader) = others.iter().find(lacks) else { return false };

    // A successor's ID is derived from this member's, so the leader has known this member.
    if leader.members.iter().any(|member| succeeds(MemberId(member.id), own.member)) {
        return true;
    }

    // A leader whose disk was rolled back has never known the member.
    let claim = Claim { name: set.pod(set.own), peer_urls: Vec::new(), old: Some(own.member) };
    let leader = std::slice::from_ref(&leader.url);
    replacement::request_new_member_id(network, &claim, Some(own.cluster), leader).await
        == Decision::Removed
}

/// Calls `is_removed` for a running member, with the peer URLs from its member list.
pub(super) async fn is_replica_removed(
    set: &StatefulSet,
    size: Option<usize>,
    network: &dyn Network,
    replica: &Replica,
) -> bool {
    let peers = (size.unwrap_or(0), other_members_peer_urls(replica));
    Box::pin(is_removed(set, network, replica.identity(), peers)).await
}

/// Waits until a raft leader confirms this member's removal, even if this member sees a quorum. The
/// members that `--force-new-cluster` has removed together have a quorum among themselves.
pub async fn await_removal(set: &StatefulSet, network: &dyn Network, replica: &Replica) {
    while !is_replica_removed(set, set.size().await.ok(), network, replica).await {
        network.clock().sleep(SCALE_CHECK_INTERVAL).await;
    }
}

pub(super) fn other_members_peer_urls(replica: &Replica) -> Vec<String> {
    let own = replica.identity().member.0;
    let others = replica.reader().members().into_iter().filter(|member| member.id != own);
    others.flat_map(|member| member.peer_ur_ls).collect()
}

pub(super) fn is_leader(other: &PeerRepairState) -> bool {
    other.peer.leader == Some(other.peer.id)
}

/// Returns whether any of `others` has `member` in its member list, or `None` if none has a list.
pub(super) fn is_in_any_member_list<'a>(
    others: impl IntoIterator<Item = &'a PeerRepairState>,
    member: MemberId,
) -> Option<bool> {
    let lists = others.into_iter().map(|other| &other.members).filter(|list| !list.is_empty());
    lists.map(|list| list.iter().any(|listed| listed.id == member.0)).max()
}
