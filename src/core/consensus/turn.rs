//! [`Turn`] and [`Role`]: raft's output after a batch of inputs, and its current state.

use raft::{Raft, StateRole};

use super::committed::CommittedEntry;
use super::fetch::Fetch;
use super::log::Log;
use super::write::LogWrite;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// The result of a ReadIndex request. Every write that was acknowledged before the request is at or
/// below `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The id of the ReadIndex request, as given to [`super::Core::read_index`].
    pub round: u64,
    /// The index that must be applied before the read may run.
    pub index: LogIndex,
}

/// Parses a ReadIndex context into `((member id, boot number), request id)`; `None` if the context
/// is not in kat's format.
pub(super) fn parse_read_index_context(context: &[u8]) -> Option<((u64, u64), u64)> {
    let (words, rest) = context.as_chunks::<8>();
    if words.len() != 3 || !rest.is_empty() {
        return None;
    }
    let [member, boot, round] = [0, 1, 2].map(|at| u64::from_be_bytes(words[at]));
    Some(((member, boot), round))
}

/// raft's output after a batch of inputs: the work that the caller has to do.
#[derive(Debug, Default)]
pub struct Turn {
    /// Messages that may be sent at once, without waiting for a write.
    pub messages: Vec<peer::Message>,
    /// Writes for the log on disk, in order.
    pub writes: Vec<LogWrite>,
    /// Committed entries for the store to apply, in order.
    pub committed: Vec<CommittedEntry>,
    /// The results of ReadIndex requests.
    pub reads: Vec<ReadReady>,
    /// Entries to read from the log's disk, for [`super::Core::on_fetched`].
    pub fetches: Vec<Fetch>,
}

impl Turn {
    /// Appends a later batch of raft's output to this one.
    pub fn append(&mut self, mut next: Turn) {
        self.messages.append(&mut next.messages);
        self.writes.append(&mut next.writes);
        self.committed.append(&mut next.committed);
        self.reads.append(&mut next.reads);
        self.fetches.append(&mut next.fetches);
    }
}

/// This member's raft state at one moment: term, leader, commit index and last index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The current raft term.
    pub term: Term,
    /// The leader that this member knows of, if any.
    pub leader: Option<MemberId>,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// Whether this member is the leader and has committed an entry of its own term.
    pub commits_own_term: bool,
    /// The commit index that this member knows.
    pub commit: LogIndex,
    /// The index of the last entry in this member's log.
    pub last: LogIndex,
}

impl Role {
    /// Reads the current state of a raft node.
    pub(super) fn from_raft(raft: &Raft<Log>) -> Role {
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
