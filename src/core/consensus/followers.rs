//! [`FollowerHealth`]: which members answer a raft leader, and how much of the log it keeps for
//! them.

use raft::{Progress, ProgressState, Raft, StateRole, eraftpb};

use super::log::Log;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// A leader's view of which followers respond, are unreachable, or are slow.
#[derive(Debug, Default)]
pub(super) struct FollowerHealth {
    /// The members that responded during the previous election timeout.
    answered: Vec<u64>,
    /// The members to which a message was lost, and that have sent nothing since.
    unreachable: Vec<u64>,
    /// The members whose last heartbeat response reported a stall (`stalls.rs`).
    slow: Vec<u64>,
    /// The commit index at the end of the last two election timeouts, the older one first.
    past_commits: [u64; 2],
    /// The voters that would be the best leaders by their distances; empty if all are near.
    pub(super) preferred: Vec<MemberId>,
}

impl FollowerHealth {
    /// Marks a member as unreachable, because a message to it was lost.
    pub(super) fn on_unreachable(&mut self, raft: &Raft<Log>, member: u64) {
        self.unreachable.retain(|id| *id != member && raft.prs().get(*id).is_some());
        self.unreachable.push(member);
    }

    /// Marks the sender as reachable, and records whether its heartbeat response reports a stall.
    pub(super) fn on_message(&mut self, raft: &Raft<Log>, message: &Message) {
        let from = message.from;
        self.unreachable.retain(|id| *id != from);
        if message.r#type() == MessageType::MsgHeartbeatResponse {
            self.slow.retain(|id| *id != from && raft.prs().get(*id).is_some());
            if message.reject {
                self.slow.push(from);
            }
        }
    }

    /// Whether a member is reachable and has not reported a stall.
    pub(super) fn is_healthy(&self, member: u64) -> bool {
        self.is_reachable(member) && !self.slow.contains(&member)
    }

    /// Whether a member counts as reachable: no message to it was reported lost since its last
    /// message arrived.
    pub(super) fn is_reachable(&self, member: u64) -> bool {
        !self.unreachable.contains(&member)
    }

    /// Whether a member has responded during the current or the previous election timeout.
    pub(super) fn has_responded_recently(&self, member: u64, progress: &Progress) -> bool {
        progress.recent_active || self.answered.contains(&member)
    }

    /// Whether a member is healthy, and has the entries that were committed two election timeouts
    /// ago. raft's state for it says nothing: a restarted member is probed until the next write.
    pub(super) fn keeps_up(&self, member: u64, progress: &Progress) -> bool {
        self.is_healthy(member) && progress.matched >= self.past_commits[0]
    }

    /// Saves which members have responded, before a tick resets raft's `recent_active` flags. raft
    /// resets them once per election timeout, and a live member would then look dead until its next
    /// response.
    pub(super) fn save_recent_activity(&mut self, raft: &Raft<Log>) {
        if raft.state != StateRole::Leader {
            self.answered.clear();
            self.slow.clear();
            self.past_commits = [raft.raft_log.committed; 2];
        } else if raft.election_elapsed + 1 >= raft.election_timeout() {
            let answered = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
            self.answered = answered.map(|(id, _)| *id).collect();
            self.past_commits = [self.past_commits[1], raft.raft_log.committed];
        }
    }

    /// Returns the lowest match index among the members that still respond, counting a snapshot in
    /// flight as received. Returns `u64::MAX` unless this member is the leader.
    pub(super) fn lowest_match_index(&self, raft: &Raft<Log>) -> u64 {
        if raft.state != StateRole::Leader {
            return u64::MAX;
        }
        // raft puts a member into the probe state when messages to it are lost.
        let active = raft.prs().iter().filter(|(id, progress)| {
            self.has_responded_recently(**id, progress) || progress.state != ProgressState::Probe
        });
        let has = |progress: &Progress| progress.matched.max(progress.pending_snapshot);
        active.map(|(_, progress)| has(progress)).min().unwrap_or(u64::MAX)
    }
}

/// Returns the members that are receiving a snapshot older than the truncation index `cut`. They
/// could not continue from the log after that snapshot.
pub(super) fn stale_snapshot_receivers(raft: &Raft<Log>, cut: u64) -> Vec<MemberId> {
    let stranded = raft.prs().iter().filter(|(_, progress)| {
        progress.state == ProgressState::Snapshot && progress.pending_snapshot < cut
    });
    stranded.map(|(id, _)| MemberId(*id)).collect()
}

/// Whether this leader is sending a snapshot to any member.
pub(super) fn is_sending_snapshot(raft: &Raft<Log>) -> bool {
    raft.prs().iter().any(|(_, progress)| progress.state == ProgressState::Snapshot)
}

/// Whether a message is a stale rejection of entries that the follower has accepted since. raft
/// would move `next_idx` back before them, perhaps into the truncated log, and send a snapshot.
pub(super) fn is_stale_rejection(raft: &Raft<Log>, message: &eraftpb::Message) -> bool {
    let is_refusal = message.msg_type == eraftpb::MessageType::MsgAppendResponse && message.reject;
    let progress = raft.prs().get(message.from);
    is_refusal && progress.is_some_and(|progress| message.index <= progress.matched)
}
