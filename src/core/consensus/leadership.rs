//! The calls of [`Core`] that choose a successor, and transfer leadership to it.

use raft::StateRole;

use super::core::Core;
use super::stalls::StallLevel;
use super::succession::responsive_voters;
use kat_proto::ids::MemberId;

/// The consequences of the distances between the voters. The default is for voters that are near.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    /// The voters that a transfer prefers, if they keep up with the log.
    pub(crate) best_successors: Vec<MemberId>,
    /// Whether this member campaigns late, because others would commit clearly sooner.
    pub(crate) is_distant: bool,
}

impl Core {
    /// Sets the consequences of the distances between the voters.
    pub(crate) fn set_placement(&mut self, placement: Placement) {
        self.followers.preferred = placement.best_successors;
        self.stalls.is_distant = placement.is_distant;
    }

    /// Returns the best target for a leadership transfer: a responding voter, preferably a healthy
    /// and well-placed one, with the highest match index. `None` unless this member is the leader.
    ///
    /// Reachability and health rank first, because a member that stopped a moment ago has also
    /// responded recently, and may have the whole log.
    pub fn successor(&self) -> Option<MemberId> {
        self.responsive_voters().pop()
    }

    /// Returns the other voters that respond to this member; none unless it is the leader.
    pub(crate) fn responsive_voters(&self) -> Vec<MemberId> {
        if self.node.raft.state != StateRole::Leader {
            return Vec::new();
        }
        responsive_voters(&self.node.raft, &self.followers).into_iter().map(MemberId).collect()
    }

    /// Returns all voters, in ascending order.
    pub(crate) fn voters(&self) -> Vec<MemberId> {
        let voters = self.node.raft.prs().conf().voters().ids();
        let mut voters: Vec<_> = voters.iter().map(MemberId).collect();
        voters.sort_unstable();
        voters
    }

    /// Whether a follower of this leader is healthy, and keeps up with the log.
    pub(crate) fn keeps_up(&self, member: MemberId) -> bool {
        let progress = self.node.raft.prs().get(member.0);
        progress.is_some_and(|progress| self.followers.keeps_up(member.0, progress))
    }

    /// Starts a leadership transfer to the voter `to`.
    pub fn transfer_leader(&mut self, to: MemberId) {
        self.node.transfer_leader(to.0);
    }

    /// Whether a leadership transfer is in progress. raft drops proposals meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Returns the target of the transfer in progress, unless this leader is stuck.
    pub(crate) fn orderly_transferee(&self) -> Option<MemberId> {
        if self.stalls.condition == StallLevel::Stuck {
            return None;
        }
        self.node.raft.lead_transferee.map(MemberId)
    }
}
