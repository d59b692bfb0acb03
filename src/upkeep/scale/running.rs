//! The task of a running member of a StatefulSet.

use std::collections::BTreeSet;
use std::time::Duration;

use super::removal::{
    SCALE_CHECK_INTERVAL, is_replica_removed, on_removed, other_members_peer_urls,
};
use crate::network::Network;
use crate::repair::Repairer;
use crate::replacement::{FOLLOWER_CATCH_UP_WAIT, is_pod_empty};
use crate::sizing::{Change, View};
use crate::statefulset::{FIRST_PODS, KubernetesError, StatefulSet, WaitReason};
use crate::states::{PeerRepairState, query_repair_states};
use crate::turns::State;
use kat_core::replica::Replica;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::{AlarmType, Member};
use kat_proto::ids::MemberId;
use kat_proto::kat::log::{MemberPromote, MemberRemove};
use kat_proto::report::{Kind, Report};

/// The timeout for a membership change to be applied. The health checks are too old after that.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Follows the StatefulSet's replica count, until the member is removed or its volume proves
/// outdated. The caller then stops the member.
pub async fn run(
    set: &StatefulSet,
    repairer: &Repairer,
    network: &dyn Network,
    replica: &Replica,
) -> Report {
    let clock = network.clock();
    let own = replica.identity();
    loop {
        let is_member = !replica.reader().was_removed(own.member);
        let outcome = if is_member && replica.status().is_leader {
            let size = set.size().await;
            let checked = check_volume_not_outdated(set, size.clone().ok(), network, replica);
            if let Err(report) = Box::pin(checked).await {
                return report;
            }
            Box::pin(scale_membership(set, size, network, replica)).await
        } else if is_member
            && clock.timeout(SCALE_CHECK_INTERVAL, replica.probe_read()).await == Some(true)
        {
            Ok(())
        } else {
            // The member is removed or reaches no leader. Only a leader can confirm a removal.
            let size = set.size().await.ok();
            if is_replica_removed(set, size, network, replica).await {
                return on_removed(repairer, own);
            }
            check_size_allows_quorum(set, replica, size.filter(|size| set.own < *size)).await
        };

        let listed = set.check_listed(own.member, &replica.reader().members());
        set.report(clock, listed.and(outcome).err());
        maybe_promote_itself(set, network, replica).await;
        clock.sleep(SCALE_CHECK_INTERVAL).await;
    }
}

/// Checks that a lone voter's volume is not outdated, before it serves clients. [`run`] repeats the
/// check later.
///
/// # Errors
/// Fails if the other pods run a cluster whose majority this volume has never known.
pub async fn check_start(
    set: &StatefulSet,
    network: &dyn Network,
    replica: &Replica,
) -> Result<(), Report> {
    if replica.reader().voters() != [replica.identity().member] {
        return Ok(());
    }
    Box::pin(check_volume_not_outdated(set, set.size().await.ok(), network, replica)).await
}

/// Makes all membership changes towards the replica count that are safe now, as the raft leader.
async fn scale_membership(
    set: &StatefulSet,
    size: Result<usize, KubernetesError>,
    network: &dyn Network,
    replica: &Replica,
) -> Result<(), WaitReason> {
    let size = size?;

    // `has_work` ignores health, so the list of healthy members is empty here.
    while sizing_view(set, size, replica, &replica.reader().members(), &[]).has_work() {
        // The leader handles one scaling step or replacement request at a time.
        let _turn = network.beacon().claims.acquire().await;
        if replica.linearize().await.is_err() || !replica.status().is_leader {
            return Ok(());
        }

        let mut healthy = find_healthy_members(network, replica).await;

        // The replica count may have changed during the waits above.
        let size = set.size().await?;
        let members = replica.reader().members();
        // The answers are seconds old if another member or the API was slow.
        healthy.retain(|id| *id == replica.identity().member || network.is_connected(*id));

        let requests = match sizing_view(set, size, replica, &members, &healthy).decide()? {
            None => return Ok(()),
            Some(Change::HandOver(heir)) => {
                replica.transfer_leader(heir);
                return Ok(());
            }
            Some(Change::Remove(id)) => {
                tracing::info!(event = "removing_member", member = %id, size, "above the size");
                vec![Request::MemberRemove(MemberRemove { member: id.0 })]
            }
            Some(Change::Promote(ids)) => ids.into_iter().map(promotion_request).collect(),
        };

        for request in requests {
            if !replica.status().is_leader || !try_member_change(network, replica, request).await {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Returns the members that answer now, follow this leader, have reached its applied index, and are
/// not suspected of damage. Stock etcd does not report that, and never counts.
async fn find_healthy_members(network: &dyn Network, replica: &Replica) -> Vec<MemberId> {
    let own = replica.identity();
    let applied = replica.status().applied;
    network.clock().sleep(FOLLOWER_CATCH_UP_WAIT).await;
    let urls = other_members_peer_urls(replica);
    let others = query_repair_states(network, own, replica.history(), &urls).await;
    let healthy = others.iter().map(|other| other.peer).filter(|peer| {
        matches!(peer.state, State::Serving | State::Migrating)
            && peer.leader == Some(own.member)
            && applied <= peer.applied
    });

    let mut alarms = replica.reader().alarms();
    alarms.retain(|alarm| alarm.alarm() == AlarmType::Corrupt);
    // The id 0 stands for a member that the comparison could not single out.
    let is_corrupt =
        |id: &MemberId| alarms.iter().any(|alarm| [0, id.0].contains(&alarm.member_id));

    let mut healthy: Vec<_> = healthy.map(|peer| peer.id).collect();
    if !replica.is_suspect() {
        healthy.push(own.member);
    }
    healthy.retain(|id| !is_corrupt(id));
    healthy
}

/// Checks, as the raft leader, that the pods outside its member list do not run a cluster with the
/// same ID. They do if the leader's volume was rolled back to a time before they joined.
async fn check_volume_not_outdated(
    set: &StatefulSet,
    size: Option<usize>,
    network: &dyn Network,
    replica: &Replica,
) -> Result<(), Report> {
    let members = replica.reader().members();
    let reader = replica.reader();
    let is_member =
        |pod: &usize| members.iter().any(|member| set.pod_at(&member.peer_ur_ls) == Some(*pod));
    let pods = (0..size.unwrap_or(FIRST_PODS)).filter(|pod| !is_member(pod));
    let urls = Vec::from_iter(pods.flat_map(|pod| set.urls(pod)));
    let others = query_repair_states(network, replica.identity(), replica.history(), &urls).await;

    // The linearizable read makes the member list below at least as new as the answers.
    if others.is_empty() || replica.linearize().await.is_err() {
        return Ok(());
    }

    let ids = reader.members().into_iter().map(|member| MemberId(member.id));
    let known = BTreeSet::from_iter(ids.chain(reader.removed_members()));
    let has_unknown_quorum = |other: &&PeerRepairState| {
        let voters = other.members.iter().filter(|member| !member.is_learner);
        let unknown = voters.clone().filter(|voter| !known.contains(&MemberId(voter.id)));
        voters.count() / 2 < unknown.count()
    };
    let Some(other) = others.iter().find(has_unknown_quorum) else { return Ok(()) };

    let what = "this pod's volume is older than those of the other pods";
    let fix = "save what was written here since: `kat-agent snapshot save` reads its volume. Then \
               delete its claim and the pod, which joins the others again";
    let why = format!("{} lists a majority of voters that this member has never known", other.url);
    Err(Kind::EXCLUDED.report(what, fix).because(why))
}

/// Checks whether too low a replica count is the reason why this member reaches no raft leader.
async fn check_size_allows_quorum(
    set: &StatefulSet,
    replica: &Replica,
    size: Option<usize>,
) -> Result<(), WaitReason> {
    let Some(size) = size else { return Ok(()) };
    let members = replica.reader().members();
    if members.is_empty() && replica.status().leader.is_none() {
        return set.check_no_surplus_volumes(size).await;
    }
    sizing_view(set, size, replica, &members, &[]).check_size()
}

/// Promotes this learner once it has caught up, during a migration, when stock etcd may lead. etcd
/// allows one learner at a time, so a second voter waits until the third pod is ready to follow.
async fn maybe_promote_itself(set: &StatefulSet, network: &dyn Network, replica: &Replica) {
    let own = replica.identity().member;
    let reader = replica.reader();
    let is_ready = |member: &Member| {
        member.id == own.0 && member.is_learner && !member.client_ur_ls.is_empty()
    };
    if !reader.is_compatible() || !reader.members().iter().any(is_ready) {
        return;
    }

    let Ok(size) = set.size_with(set.own).await else { return };

    // The learner would be the second voter, unless another pod already waits to join.
    // `is_pod_empty` returns `None` for a pod that is not waiting.
    let mut is_alone = reader.members().len() == 2 && 3 <= size;
    for pod in (0..size).filter(|pod| *pod != set.own) {
        is_alone = is_alone && is_pod_empty(network, &set.urls(pod)).await.is_none();
    }

    if !is_alone && replica.linearize().await.is_ok() {
        try_member_change(network, replica, promotion_request(own)).await;
    }
}

fn promotion_request(member: MemberId) -> Request {
    tracing::info!(event = "promoting_member", %member, "a learner has caught up");
    Request::MemberPromote(MemberPromote { member: member.0 })
}

/// Proposes a membership change, which fails if another change of voters comes first. Returns
/// whether the change is known to have been applied.
async fn try_member_change(network: &dyn Network, replica: &Replica, request: Request) -> bool {
    let agent = Caller::agent();
    let seen = replica.reader().members();
    let changing = replica.change_members_from(&agent, request, &seen);
    matches!(network.clock().timeout(MEMBER_CHANGE_TIMEOUT, changing).await, Some(Ok(_)))
}

pub(super) fn sizing_view<'a>(
    set: &'a StatefulSet,
    size: usize,
    replica: &Replica,
    members: &'a [Member],
    healthy: &'a [MemberId],
) -> View<'a> {
    let leader = replica.identity().member;
    let is_compatible = replica.reader().is_compatible();
    View { set, size, members, leader, healthy, is_compatible }
}
