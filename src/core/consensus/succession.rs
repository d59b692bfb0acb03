//! Who leads next, when a raft leader hands over ([`successor`]), when its process has ended
//! ([`hurry`]), and when a member starts ([`advance`]).
//!
//! raft waits for an election timeout because a leader that is silent may only be slow. But the
//! system that a process ran on refuses connections as soon as it has ended.

use raft::{Raft, StateRole};

use super::followers::Followers;
use super::log::Log;
use kat_proto::ids::MemberId;

/// The fewest ticks without a message of a leader before a voter campaigns. A leader that lives
/// sends a heartbeat with each of its ticks.
const SILENT_TICKS: usize = 2;

/// Counts most of an election timeout as passed, for a member that has just started. If the
/// cluster has a leader, the other voters refuse the pre-vote, and nothing changes.
pub(super) fn advance(raft: &mut Raft<Log>) {
    raft.election_elapsed = raft.election_timeout().saturating_sub(SILENT_TICKS);
}

/// Ends the election timeout early if `gone` led, and returns whether it did.
///
/// - As a rule the voters campaign one after the other, so that none takes votes from another.
///   One that has drawn a short timeout campaigns sooner, with its next tick at the earliest.
/// - If the leader lives after all, the timeout begins anew with its next heartbeat.
pub(super) fn hurry(raft: &mut Raft<Log>, gone: MemberId) -> bool {
    if raft.leader_id != gone.0 || raft.state == StateRole::Leader {
        return false;
    }
    let voters = raft.prs().conf().voters().ids();
    let before = voters.iter().filter(|id| *id < raft.id && *id != gone.0).count();
    let due = raft.randomized_election_timeout().saturating_sub(SILENT_TICKS + before);
    // Before this time is over, a follower votes for no other member.
    raft.election_elapsed = due.max(raft.election_timeout()).max(raft.election_elapsed);
    true
}

/// The voter that can lead next without a delay: of those that answer and are well, the one that
/// has most of the log. `None` where this member does not lead.
///
/// A member that was stopped a moment ago has answered, too, and may have the whole log.
pub(super) fn successor(raft: &Raft<Log>, followers: &Followers) -> Option<MemberId> {
    if raft.state != StateRole::Leader {
        return None;
    }
    answering_voters(raft, followers).pop().map(MemberId)
}

/// The other voters that answer a leader and are well. The best successor is the last.
pub(super) fn well_voters(raft: &Raft<Log>, followers: &Followers) -> Vec<u64> {
    answering_voters(raft, followers).into_iter().filter(|id| followers.is_well(*id)).collect()
}

/// The other voters that answer a leader. The best successor is the last.
fn answering_voters(raft: &Raft<Log>, followers: &Followers) -> Vec<u64> {
    let voters = raft.prs().conf().voters();
    let able = raft.prs().iter().filter(|(id, progress)| {
        **id != raft.id && voters.contains(**id) && followers.has_answered(**id, progress)
    });
    let mut able: Vec<_> = able.collect();
    able.sort_by_key(|(id, progress)| {
        let state = (followers.is_reachable(**id), followers.is_well(**id));
        (state, progress.recent_active, progress.matched, **id)
    });
    able.into_iter().map(|(id, _)| *id).collect()
}
