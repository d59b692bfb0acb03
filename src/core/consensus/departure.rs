//! [`Departure`]: what a raft leader does after its own removal was committed.
//!
//! It leads no more, but the others may not know yet that the entry is committed. Each of
//! them could wait for its vote for ever, if it is the last member of a majority that still
//! runs. So it goes on to tell them, for as long as it runs and no other leader is known.

use super::turn::Role;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::{Message, MessageType};

/// The members that do not know yet. Those that lack the entry learn of it from the next
/// leader, and must not take this one for theirs.
#[derive(Debug)]
pub(super) struct Departure {
    member: MemberId,
    term: Term,
    commit: LogIndex,
    unaware: Vec<MemberId>,
}

impl Departure {
    /// A member that led as `role` says is removed; `left` are the others, and what they
    /// have of its log.
    pub(super) fn new(member: MemberId, role: Role, left: &[(MemberId, LogIndex)]) -> Departure {
        let able = left.iter().filter(|(_, matched)| *matched >= role.commit);
        let unaware = able.map(|(member, _)| *member).collect();
        Departure { member, term: role.term, commit: role.commit, unaware }
    }

    /// What to tell them with a tick, unless there is another leader.
    pub(super) fn messages(&self, role: Role) -> Vec<Message> {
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

    /// Learns from an answer that a member knows.
    pub(super) fn on_message(&mut self, message: &Message) {
        let knows = message.commit >= self.commit.0;
        if knows && message.r#type() == MessageType::MsgHeartbeatResponse {
            self.unaware.retain(|member| member.0 != message.from);
        }
    }
}
