//! The forms of the status that only nodes and commands use, beside those of every member.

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
    /// The worst of all that follows.
    pub health: Health,
    /// The same as a sentence.
    pub summary: String,
    /// The name of the node that was asked.
    pub seen_by: String,
    /// When it was asked.
    pub now: Timestamp,
    /// The voters.
    pub voters: usize,
    /// The voters that answer, replicate, and can all connect to one another.
    pub voters_up: usize,
    /// How many further voters can fail before the store refuses writes.
    pub tolerates: usize,
    /// Whether a majority of the voters replicates, or is electing a raft leader.
    pub has_quorum: bool,
    /// The raft term.
    pub term: u64,
    /// The name of the raft leader, if there is one.
    pub raft_leader: Option<String>,
    /// The KAT Leader, if there is one.
    pub kat_leader: Option<KatLeader>,
    /// All members.
    pub nodes: Vec<NodeStatus>,
    /// What is wrong, the worst first.
    pub problems: Vec<Problem>,
}

/// How far the store of a node has come. Of two nodes, the one with the higher term has the newer
/// data; with equal terms, the one with the higher index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Position {
    /// The term of the last entry of the raft log.
    pub term: u64,
    /// Its index.
    pub index: u64,
    /// The revision of the store.
    pub revision: i64,
    /// When the node last wrote to its disk.
    pub last_write: Option<Timestamp>,
}
