//! [`Turn`] and [`Role`]: what raft leaves to do, and what state it is in.

use raft::{Raft, StateRole};

use super::committed::Committed;
use super::fetch::Fetch;
use super::log::Log;
use super::write::LogWrite;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// The answer to a read: everything acknowledged before it was asked for is at or
/// below `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The number that was given to [`super::Core::read_index`].
    pub round: u64,
    /// The index that must be applied before the read may run.
    pub index: LogIndex,
}

/// The member and the boot that asked, and the number of the round; `None` if the name is
/// not one of ours.
pub(super) fn parse_round(context: &[u8]) -> Option<((u64, u64), u64)> {
    let (words, rest) = context.as_chunks::<8>();
    if words.len() != 3 || !rest.is_empty() {
        return None;
    }
    let [member, boot, round] = [0, 1, 2].map(|at| u64::from_be_bytes(words[at]));
    Some(((member, boot), round))
}

/// What there is to do after a batch of inputs.
#[derive(Debug, Default)]
pub struct Turn {
    /// May leave at once.
    pub messages: Vec<peer::Message>,
    /// To the log's disk, in this order.
    pub writes: Vec<LogWrite>,
    /// To the store, in this order.
    pub committed: Vec<Committed>,
    /// Reads whose index is known.
    pub reads: Vec<ReadReady>,
    /// Entries to read from the log's disk, for [`super::Core::on_fetched`].
    pub fetches: Vec<Fetch>,
}

impl Turn {
    /// Adds what there is to do after it.
    pub fn append(&mut self, mut next: Turn) {
        self.messages.append(&mut next.messages);
        self.writes.append(&mut next.writes);
        self.committed.append(&mut next.committed);
        self.reads.append(&mut next.reads);
        self.fetches.append(&mut next.fetches);
    }
}

/// The raft state of this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The term it is in.
    pub term: Term,
    /// The raft leader that it knows.
    pub leader: Option<MemberId>,
    /// Whether that is itself.
    pub is_leader: bool,
    /// Whether it leads and has committed an entry of its own term.
    pub commits_own_term: bool,
    /// What it knows to be committed.
    pub commit: LogIndex,
    /// The last entry of its log.
    pub last: LogIndex,
}

impl Role {
    /// What a raft node says about itself.
    pub(super) fn of(raft: &Raft<Log>) -> Role {
        let is_leader = raft.state == StateRole::Leader;
        Role {
            term: Term(raft.term),
            leader: Some(raft.leader_id).filter(|id| *id != 0).map(MemberId),
            is_leader,
            commits_own_term: is_leader && raft.commit_to_current_term(),
            commit: LogIndex(raft.raft_log.committed),
            last: LogIndex(raft.raft_log.last_index()),
        }
    }
}
