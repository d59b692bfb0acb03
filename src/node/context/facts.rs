//! The status types that only nodes and commands use, and re-exports of those of every member.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use kat_server::member::status::facts::{
    Alarm, AuthorityFacts, Backup, Checks, DiskSpace, Fault, Health, KatLeader, LargePrefix,
    MemberState, NodeFacts, NodeStatus, Problem, Role,
};

/// The state of a cluster, as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's UID.
    pub uid: String,
    /// The cluster's overall health, which is that of its worst problem.
    pub health: Health,
    /// A one-line description of the cluster's health.
    pub summary: String,
    /// The name of the node that produced this status.
    pub seen_by: String,
    /// When this status was taken.
    pub now: Timestamp,
    /// The number of voters.
    pub voters: usize,
    /// The number of voters that respond, replicate, and can all connect to one another.
    pub voters_up: usize,
    /// How many further voters can fail before the store refuses writes.
    pub tolerates: usize,
    /// Whether a majority of the voters replicates, or is electing a raft leader.
    pub has_quorum: bool,
    /// The raft term.
    pub term: u64,
    /// The name of the raft leader, if there is one.
    pub raft_leader: Option<String>,
    /// The KAT Leader (the winner of the agents' election, not the raft leader), if there is one.
    pub kat_leader: Option<KatLeader>,
    /// The status of each member.
    pub nodes: Vec<NodeStatus>,
    /// The cluster's problems, the worst first.
    pub problems: Vec<Problem>,
}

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
