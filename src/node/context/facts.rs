//! The status types that only nodes and commands use, and re-exports of those of every member.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use kat_server::member::status::facts::{
    Alarm, AuthorityFacts, Backup, Checks, DiskSpace, Fault, Health, KatLeader, LargePrefix,
    MemberState, NodeFacts, NodeStatus, Role,
};

/// A node's last raft log entry and store revision. Of two nodes, the one with the higher term has
/// the newer data; with equal terms, the one with the higher index (raft paper §5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogPosition {
    /// The term of the last entry of the raft log.
    pub term: u64,
    /// The index of the last entry of the raft log.
    pub index: u64,
    /// The revision of the store.
    pub revision: i64,
    /// When the node last wrote to its disk.
    pub last_write: Option<Timestamp>,
}
