//! Checks that enough members stay started and connected when one is added, removed or
//! promoted.
//!
//! This is etcd's strict check (`--strict-reconfig-check`). A member counts as started once
//! it has published its name, and as connected once the member that serves the request has
//! been connected to it for a while.

use crate::api::status::{self, Refusal};
use kat_proto::etcdserverpb::Member;

/// The state of the connection to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerConnectionState {
    /// There is no connection.
    Down,
    /// The connection is recent, and may be lost again.
    New,
    /// The connection has lasted long enough to count for the quorum.
    Stable,
}

/// Checks membership changes against the member list and the state of each member's connection.
pub(crate) struct QuorumCheck<'a> {
    members: &'a [Member],
    connection: &'a dyn Fn(u64) -> PeerConnectionState,
}

impl<'a> QuorumCheck<'a> {
    /// Creates the check for a member list. `connection` returns the state of the connection to a
    /// member ID, and must return `Stable` for the local member.
    pub(crate) fn new(
        members: &'a [Member],
        connection: &'a dyn Fn(u64) -> PeerConnectionState,
    ) -> QuorumCheck<'a> {
        QuorumCheck { members, connection }
    }

    /// Refuses to add a member if quorum could be lost.
    pub(crate) fn may_add(&self, is_learner: bool) -> Result<(), Refusal> {
        let (voters, started) = self.count_voters_without(0);
        // A second member can only start after it was added, so a single voter may always add it.
        let is_second = voters == 1 && started == 1;
        if !is_learner && !is_second && started < majority(voters + 1) {
            return Err(status::NOT_ENOUGH_STARTED);
        }
        if voters > 1 && self.connected_voter_count() < majority(voters + 1) {
            return Err(status::UNHEALTHY);
        }
        Ok(())
    }

    /// Refuses to remove a member if quorum could be lost; `me` is this member.
    pub(crate) fn may_remove(&self, id: u64, me: u64) -> Result<(), Refusal> {
        if self.members.iter().any(|member| member.id == id && member.is_learner) {
            return Ok(());
        }

        let (left, started) = self.count_voters_without(id);
        if left == 0 || started < majority(left) {
            return Err(status::NOT_ENOUGH_STARTED);
        }

        // Removing a member that is down does not reduce the number of connected members.
        if id != me && (self.connection)(id) == PeerConnectionState::Down {
            return Ok(());
        }

        // No member has the ID 0, so this counts all voters.
        let (voters, _) = self.count_voters_without(0);
        // The removed member is assumed to be one of the connected voters.
        if self.connected_voter_count().saturating_sub(1) < majority(voters - 1) {
            return Err(status::UNHEALTHY);
        }
        Ok(())
    }

    /// Refuses to promote a learner if quorum could be lost. The learner counts as started,
    /// because it is up to date.
    pub(crate) fn may_promote(&self, id: u64) -> Result<(), Refusal> {
        let (others, started) = self.count_voters_without(id);
        if started + 1 < majority(others + 1) {
            return Err(status::NOT_ENOUGH_STARTED);
        }

        // A learner that has died still looks up to date until the log has grown.
        let is_learner = self.members.iter().any(|member| member.id == id && member.is_learner);
        let is_down = is_learner && (self.connection)(id) == PeerConnectionState::Down;
        if is_down && self.connected_voter_count() < majority(others + 1) {
            return Err(status::LEARNER_NOT_READY);
        }
        Ok(())
    }

    /// Returns the number of voters other than `id`, and how many of those have started.
    fn count_voters_without(&self, id: u64) -> (usize, usize) {
        let voters = || self.members.iter().filter(|member| !member.is_learner && member.id != id);
        (voters().count(), voters().filter(|member| !member.name.is_empty()).count())
    }

    fn connected_voter_count(&self) -> usize {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        voters.filter(|member| (self.connection)(member.id) == PeerConnectionState::Stable).count()
    }
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members 1, 2, 3 …: `V` is a voter, `v` one that never started, `l` a learner.
    fn members(kinds: &str) -> Vec<Member> {
        let member = |(id, kind): (u64, char)| Member {
            id,
            name: if kind == 'V' { format!("m{id}") } else { String::new() },
            is_learner: kind == 'l',
            ..Member::default()
        };
        (1..).zip(kinds.chars()).map(member).collect()
    }

    /// Members up to `up` are connected, the others are not.
    fn up_to(up: u64) -> impl Fn(u64) -> PeerConnectionState {
        move |id| if id <= up { PeerConnectionState::Stable } else { PeerConnectionState::Down }
    }

    #[test]
    fn a_voter_is_added_only_if_quorum_is_kept() {
        let add = |kinds: &str, up: u64, is_learner| {
            QuorumCheck::new(&members(kinds), &up_to(up)).may_add(is_learner)
        };
        assert_eq!(add("V", 1, false), Ok(()));
        assert_eq!(add("V", 1, true), Ok(()));
        assert_eq!(add("Vl", 1, false), Ok(()));
        assert_eq!(add("Vv", 1, false), Err(status::NOT_ENOUGH_STARTED));
        assert_eq!(add("Vv", 1, true), Err(status::UNHEALTHY));
        assert_eq!(add("VVV", 3, false), Ok(()));
        assert_eq!(add("VVV", 2, false), Err(status::UNHEALTHY));
        assert_eq!(add("VVVVV", 4, true), Ok(()));
        assert_eq!(add("VVVVV", 3, true), Err(status::UNHEALTHY));
    }

    #[test]
    fn a_voter_is_removed_only_if_quorum_is_kept() {
        let remove = |kinds: &str, up: u64, id| {
            QuorumCheck::new(&members(kinds), &up_to(up)).may_remove(id, 1)
        };
        assert_eq!(remove("V", 1, 1), Err(status::NOT_ENOUGH_STARTED));
        assert_eq!(remove("Vl", 1, 1), Err(status::NOT_ENOUGH_STARTED));
        assert_eq!(remove("Vl", 1, 2), Ok(()));
        assert_eq!(remove("Vv", 1, 2), Ok(()));
        assert_eq!(remove("Vv", 1, 1), Err(status::NOT_ENOUGH_STARTED));
        assert_eq!(remove("VVV", 2, 3), Ok(()), "it is down");
        assert_eq!(remove("VVV", 2, 2), Err(status::UNHEALTHY));
        assert_eq!(remove("VVV", 3, 2), Ok(()));
        assert_eq!(remove("V", 1, 9), Ok(()), "a missing member is refused elsewhere");
        let new = |id| if id == 1 { PeerConnectionState::Stable } else { PeerConnectionState::New };
        let refused = QuorumCheck::new(&members("VVV"), &new).may_remove(3, 1);
        assert_eq!(refused, Err(status::UNHEALTHY), "it is up, and not for long");
    }

    #[test]
    fn a_dead_learner_is_promoted_only_if_quorum_is_kept() {
        let promote =
            |kinds: &str, up, id| QuorumCheck::new(&members(kinds), &up_to(up)).may_promote(id);
        assert_eq!(promote("Vl", 1, 2), Err(status::LEARNER_NOT_READY));
        assert_eq!(promote("VVVl", 2, 4), Err(status::LEARNER_NOT_READY));
        assert_eq!(promote("VVVl", 3, 4), Ok(()));
    }

    #[test]
    fn a_promoted_learner_counts_as_started() {
        let promote =
            |kinds: &str, id| QuorumCheck::new(&members(kinds), &up_to(9)).may_promote(id);
        assert_eq!(promote("Vl", 2), Ok(()));
        assert_eq!(promote("Vvl", 3), Ok(()));
        assert_eq!(promote("Vvvl", 4), Err(status::NOT_ENOUGH_STARTED));
    }
}
