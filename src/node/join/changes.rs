//! Proposes membership changes, and checks whether the cluster would keep its quorum.

use crate::context::node::NodeContext;
use crate::status::stuck_member_ids;
use kat_core::replica::Replica;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::MemberRemove;
use kat_server::errors::{Kind, Report};
use kat_server::member::{await_member_change, no_quorum_error};
use kat_wire::api::Transport;

/// Proposes a membership change as the agent, so the store's users and roles do not apply.
pub(crate) async fn propose_member_change(
    replica: &Replica,
    request: Request,
) -> Result<(), Report> {
    await_member_change(replica.change_members(&Caller::agent(), request)).await
}

/// Removes a member, unless the voters have changed from `seen`, the member list on which the
/// caller checked the quorum.
pub(super) async fn remove_member(
    replica: &Replica,
    member: u64,
    seen: &[Member],
) -> Result<(), Report> {
    let request = Request::MemberRemove(MemberRemove { member });
    await_member_change(replica.change_members_from(&Caller::agent(), request, seen)).await
}

/// Removes a learner, unless it has become a voter.
pub(super) async fn remove_if_learner(replica: &Replica, member: u64) -> Result<(), Report> {
    let request = Request::MemberRemove(MemberRemove { member });
    let has_no_vote =
        move |all: &[Member]| all.iter().all(|other| other.id != member || other.is_learner);
    await_member_change(replica.change_members_if(&Caller::agent(), request, has_no_vote)).await
}

/// The voters that this member cannot reach.
pub(crate) fn unreachable_voters(replica: &Replica, peers: &Transport) -> Vec<Member> {
    let members = replica.reader().members().into_iter().filter(|member| !member.is_learner);
    members.filter(|member| !is_reachable(replica, peers, member.id)).collect()
}

/// Returns the voters that are down, lagging or partitioned according to the cluster status, except
/// those in `known`. This includes a voter that disconnects during the checks.
pub(super) async fn find_stuck_voters(
    local: &NodeContext,
    known: &[Member],
) -> Result<Vec<Member>, Report> {
    let stuck = stuck_member_ids(local)
        .await
        .ok_or_else(|| no_quorum_error(&"too few voters replicate"))?;

    let mut members = local.replica.reader().members();
    members.retain(|member| {
        let is_known = known.iter().any(|other| other.id == member.id);
        !member.is_learner && !is_known && stuck.contains(&format!("{:x}", member.id))
    });
    Ok(members)
}

/// Returns the error that refuses a membership change because the voter `stuck` is lagging or
/// partitioned. `change` describes the risk, and `otherwise` is appended to the fix.
pub(super) fn stuck_voter_error(change: &str, stuck: &Member, otherwise: &str) -> Report {
    let what = format!("{change}: {} runs, but is behind or partitioned", display_name(stuck));
    let fix = format!("correct the cause first: kat-agent status   names it{otherwise}");
    Kind::UNSAFE.report(what, fix).because("the members were not changed")
}

/// Returns whether the member `id` is this member, or is connected to it.
pub(super) fn is_reachable(replica: &Replica, peers: &Transport, id: u64) -> bool {
    id == replica.identity().member.0 || peers.active_since(MemberId(id)).is_some()
}

/// Returns a member's name for messages, or its id if it has no name.
pub(super) fn display_name(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("member {:x}", member.id),
        name => name.to_owned(),
    }
}

/// The number of voters in a cluster, and how many of them are up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VoterCounts {
    pub(super) total: usize,
    pub(super) up: usize,
}

impl VoterCounts {
    /// Counts the cluster's current voters, and those that this member can reach.
    pub(super) fn count(replica: &Replica, peers: &Transport) -> VoterCounts {
        let total = replica.reader().voters().len();
        VoterCounts { total, up: total - unreachable_voters(replica, peers).len().min(total) }
    }

    /// How many further voters may fail; `None` if there is no quorum.
    pub(super) fn tolerated_failures(self) -> Option<usize> {
        self.up.checked_sub(self.total / 2 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tolerance_is_what_a_majority_can_spare() {
        let tolerance = |total, up| VoterCounts { total, up }.tolerated_failures();
        assert_eq!([1, 2, 3, 4, 5].map(|n| tolerance(n, n)), [0, 0, 1, 1, 2].map(Some));
        assert_eq!((tolerance(3, 2), tolerance(3, 1), tolerance(2, 1)), (Some(0), None, None));
    }
}
