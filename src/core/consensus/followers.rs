//! [`Followers`]: which members answer a raft leader, and how much of the log it keeps for them.

use raft::{Progress, ProgressState, Raft, StateRole, eraftpb};

use super::log::Log;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// Which members still answer.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// Those that answered in the election timeout before the current one.
    answered: Vec<u64>,
    /// Those to which a message was lost, and that have sent nothing since.
    unreachable: Vec<u64>,
    /// Those whose last heartbeat response said that their work pauses (`stalls.rs`).
    slow: Vec<u64>,
}

impl Followers {
    /// A message to a member was lost.
    pub(super) fn on_unreachable(&mut self, raft: &Raft<Log>, member: u64) {
        self.unreachable.retain(|id| *id != member && raft.prs().get(*id).is_some());
        self.unreachable.push(member);
    }

    /// A member has sent a message.
    pub(super) fn on_message(&mut self, raft: &Raft<Log>, message: &Message) {
        let from = message.from;
        self.unreachable.retain(|id| *id != from);
        if message.r#type() == MessageType::MsgHeartbeatResponse {
            self.slow.retain(|id| *id != from && raft.prs().get(*id).is_some());
            self.slow.extend(message.reject.then_some(from));
        }
    }

    /// Whether a member is reachable, and has not said that its work pauses.
    pub(super) fn is_well(&self, member: u64) -> bool {
        self.is_reachable(member) && !self.slow.contains(&member)
    }

    /// Whether no message to a member is known to be lost since its last one.
    pub(super) fn is_reachable(&self, member: u64) -> bool {
        !self.unreachable.contains(&member)
    }

    /// Whether a member has answered in this election timeout or in the one before.
    pub(super) fn has_answered(&self, member: u64, progress: &Progress) -> bool {
        progress.recent_active || self.answered.contains(&member)
    }

    /// Remembers who has answered, before a tick makes raft forget it. raft does so once in an
    /// election timeout, and a member that answers would seem to be gone until it has answered
    /// again.
    pub(super) fn before_tick(&mut self, raft: &Raft<Log>) {
        if raft.state != StateRole::Leader {
            self.answered.clear();
            self.slow.clear();
        } else if raft.election_elapsed + 1 >= raft.election_timeout() {
            let answered = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
            self.answered = answered.map(|(id, _)| *id).collect();
        }
    }

    /// What the slowest member has that still answers a leader, or will have with the store
    /// that it receives. A follower knows of none.
    pub(super) fn slowest(&self, raft: &Raft<Log>) -> u64 {
        if raft.state != StateRole::Leader {
            return u64::MAX;
        }
        // A member to which messages are lost is probed.
        let active = raft.prs().iter().filter(|(id, progress)| {
            self.has_answered(**id, progress) || progress.state != ProgressState::Probe
        });
        let has = |progress: &Progress| progress.matched.max(progress.pending_snapshot);
        active.map(|(_, progress)| has(progress)).min().unwrap_or(u64::MAX)
    }
}

/// The members that receive a store which ends before a cut: they could not go on from there.
pub(super) fn stranded(raft: &Raft<Log>, cut: u64) -> Vec<MemberId> {
    let stranded = raft.prs().iter().filter(|(_, progress)| {
        progress.state == ProgressState::Snapshot && progress.pending_snapshot < cut
    });
    stranded.map(|(id, _)| MemberId(*id)).collect()
}

/// Whether a member receives the whole store.
pub(super) fn receives_store(raft: &Raft<Log>) -> bool {
    raft.prs().iter().any(|(_, progress)| progress.state == ProgressState::Snapshot)
}

/// Whether a follower refused entries that it has accepted since. raft would go
/// back behind them, perhaps to where the log is cut, and send a snapshot.
pub(super) fn is_late(raft: &Raft<Log>, message: &eraftpb::Message) -> bool {
    let is_refusal = message.msg_type == eraftpb::MessageType::MsgAppendResponse && message.reject;
    let progress = raft.prs().get(message.from);
    is_refusal && progress.is_some_and(|progress| message.index <= progress.matched)
}
