//! [`RemovedLeader`]: what a raft leader does after its own removal was committed.
//!
//! The removed member has stepped down, but the other members may not know yet that its removal is
//! committed. They could wait for its vote forever, if they need it for a majority. So the removed
//! member keeps sending them the commit index, until it exits or another leader is known.

use super::turn::Role;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::{Message, MessageType};

/// A removed leader, with the members that it must still notify that its removal is committed.
/// Members that lack the removal entry are left out: they get it from the next leader, and must not
/// follow the removed one.
#[derive(Debug)]
pub(super) struct RemovedLeader {
    member: MemberId,
    term: Term,
    commit: LogIndex,
    unaware: Vec<MemberId>,
}

impl RemovedLeader {
    /// Records that the leader `member`, in the state `role`, was removed. `left` has the remaining
    /// members with their match indexes.
    pub(super) fn new(
        member: MemberId,
        role: Role,
        left: &[(MemberId, LogIndex)],
    ) -> RemovedLeader {
        let able = left.iter().filter(|(_, matched)| *matched >= role.commit);
        let unaware = able.map(|(member, _)| *member).collect();
        RemovedLeader { member, term: role.term, commit: role.commit, unaware }
    }

    /// Returns the heartbeats that send the commit index to the members which lack it. Returns none
    /// once `role`, this member's current raft state, has a new term or another leader.
    pub(super) fn commit_heartbeats(&self, role: Role) -> Vec<Message> {
        if role.term != self.term || role.leader.is_some() {
            return Vec::new();
        }
        let message = |to: &MemberId| Message {
            r#type: MessageType::MsgHeartbeat.into(),
            from: self.member.0,
            to: to.0,
            term: self.term.0,
            commit: self.commit.0,
            ..Message::default()
        };
        self.unaware.iter().map(message).collect()
    }

    /// Stops notifying a member whose heartbeat response shows that it has the commit index.
    pub(super) fn on_message(&mut self, message: &Message) {
        let knows = message.commit >= self.commit.0;
        if knows && message.r#type() == MessageType::MsgHeartbeatResponse {
            self.unaware.retain(|member| member.0 != message.from);
        }
    }
}
