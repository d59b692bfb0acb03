//! Ranks the voters for a leadership transfer ([`responsive_voters`]), and shortens the
//! election timeout when the leader's process has exited ([`expedite_election`]) or a member starts
//! ([`shorten_first_election_timeout`]).
//!
//! raft waits for an election timeout because a silent leader may only be slow. But when a process
//! has exited, its operating system refuses connections at once.

use raft::{Raft, StateRole};

use super::followers::FollowerHealth;
use super::log::Log;
use kat_proto::ids::MemberId;

/// The minimum number of ticks without a message from the leader before a voter campaigns. A live
/// leader sends a heartbeat at every tick.
const LEADER_SILENCE_TICKS_MIN: usize = 2;

/// Counts most of an election timeout as passed, for a member that has just started. If the
/// cluster has a leader, the other voters refuse the pre-vote, and nothing changes.
pub(super) fn shorten_first_election_timeout(raft: &mut Raft<Log>) {
    raft.election_elapsed = raft.election_timeout().saturating_sub(LEADER_SILENCE_TICKS_MIN);
}

/// Shortens the election timeout if `gone`, a member whose process has exited, was the leader.
/// Returns whether it was the leader.
///
/// - Normally the voters campaign one after the other, to avoid a split vote. A voter with a short
///   randomized timeout campaigns sooner, at its next tick at the earliest.
/// - If the leader is alive after all, its next heartbeat resets the timeout.
pub(super) fn expedite_election(raft: &mut Raft<Log>, gone: MemberId) -> bool {
    if raft.leader_id != gone.0 || raft.state == StateRole::Leader {
        return false;
    }
    let voters = raft.prs().conf().voters().ids();
    let before = voters.iter().filter(|id| *id < raft.id && *id != gone.0).count();
    let due = raft.randomized_election_timeout().saturating_sub(LEADER_SILENCE_TICKS_MIN + before);
    // Until the minimum election timeout has elapsed, a follower refuses to vote.
    raft.election_elapsed = due.max(raft.election_timeout()).max(raft.election_elapsed);
    true
}

/// Returns the other voters that respond to this leader and are healthy, the best successor last.
pub(super) fn healthy_voters(raft: &Raft<Log>, followers: &FollowerHealth) -> Vec<u64> {
    responsive_voters(raft, followers).into_iter().filter(|id| followers.is_healthy(*id)).collect()
}

/// Returns the other voters that respond to this leader, the best successor last.
pub(super) fn responsive_voters(raft: &Raft<Log>, followers: &FollowerHealth) -> Vec<u64> {
    let voters = raft.prs().conf().voters();
    let able = raft.prs().iter().filter(|(id, progress)| {
        **id != raft.id && voters.contains(**id) && followers.has_responded_recently(**id, progress)
    });
    let mut able: Vec<_> = able.collect();
    able.sort_by_key(|(id, progress)| {
        let state = (followers.is_reachable(**id), followers.is_healthy(**id));
        let is_preferred =
            followers.preferred.contains(&MemberId(**id)) && followers.keeps_up(**id, progress);
        (state, is_preferred, progress.recent_active, progress.matched, **id)
    });
    able.into_iter().map(|(id, _)| *id).collect()
}
