//! [`Status`]: the raft state of this member, as the driver publishes it.

use kat_proto::ids::{LogIndex, MemberId, Term};

/// The raft state of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The term.
    pub term: Term,
    /// The raft leader it knows.
    pub leader: Option<MemberId>,
    /// Whether that is itself.
    pub is_leader: bool,
    /// The last entry of its log.
    pub last: LogIndex,
    /// What it knows to be committed.
    pub commit: LogIndex,
    /// What its store has applied.
    pub applied: LogIndex,
}
