//! The forms of the status, as nodes exchange them and as `kat-agent status -o json` prints
//! them.
//!
//! Nodes of different versions exchange them: a field that is missing has its default, and one
//! that is not known is ignored. Ids are text, because JSON's numbers are too short for them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// What a node knows about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeFacts {
    /// The node's name.
    pub name: String,
    /// The id of its member.
    pub member: String,
    /// Whether it has a vote.
    pub role: Role,
    /// Whether it has none because its `join` was interrupted, and does not go on.
    pub has_unfinished_join: bool,
    /// The version of kat.
    pub version: String,
    /// Its clock.
    pub now: Timestamp,
    /// For how many seconds it has run.
    pub up_seconds: u64,
    /// The raft term.
    pub term: u64,
    /// The id of the raft leader, if it knows one.
    pub raft_leader: Option<String>,
    /// For how many seconds it has known none.
    pub leaderless_seconds: Option<u64>,
    /// The last entry of the raft log that it knows to be committed.
    pub log_index: u64,
    /// The last entry that its store has applied.
    pub applied_index: u64,
    /// How much of the log each member has, by id; only the raft leader knows it.
    pub matched: BTreeMap<String, u64>,
    /// The revision of the store.
    pub revision: i64,
    /// 99 of 100 syncs of the raft log took at most so many milliseconds, lately.
    pub sync_p99_millis: Option<f64>,
    /// A sync that takes longer delays the heartbeats of raft.
    pub heartbeat_millis: u32,
    /// The size of the store.
    pub store_bytes: i64,
    /// How large the store may be.
    pub quota_bytes: i64,
    /// What is left of the disk that holds the store.
    pub disk: Option<DiskSpace>,
    /// The size of its store as a snapshot for another member; 0 if the node does not say it.
    pub snapshot_bytes: u64,
    /// The size of the largest snapshot for which its disk has space, once old backups are deleted.
    pub snapshot_room_bytes: Option<u64>,
    /// The active alarms of all members.
    pub alarms: Vec<Alarm>,
    /// The live keys that take the most space, while the store is nearly full.
    pub large_prefixes: Vec<LargePrefix>,
    /// What all old revisions take then, with the prefix that has most of them, or an empty one.
    pub history: Option<LargePrefix>,
    /// When the node's certificate expires, if it has one.
    pub certificate_ends: Option<Timestamp>,
    /// For how many days new certificates are valid; 0 if the node does not say it.
    #[serde(default)]
    pub certificate_days: u32,
    /// The state of its CA.
    pub authority: AuthorityFacts,
    /// The newest backup that this node has made.
    pub backup: Option<Backup>,
    /// When a backup last had all that the store has. A store that does not change needs no newer
    /// file.
    pub backed_up: Option<Timestamp>,
    /// How often it makes one; `None` if it does not.
    pub backup_interval_minutes: Option<u32>,
    /// The KAT Leader, if there is one.
    pub kat_leader: Option<KatLeader>,
    /// The peer URLs that it has now. The list of members gets them once there is a quorum.
    pub peer_urls: Vec<String>,
    /// The address on which it listens for other nodes.
    pub listen_address: Option<IpAddr>,
    /// The address of its peer listener, if its machine does not have it.
    pub lost_address: Option<IpAddr>,
    /// Whether the nodes that it reaches all say that they cannot connect to it.
    pub is_unreached: bool,
    /// The results of its checks; older versions run none.
    pub checks: Option<Checks>,
}

/// The results of the checks that a node runs for a status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Checks {
    /// Whether a linearizable read has succeeded: it has applied all that is committed.
    pub is_current: bool,
    /// For how many seconds such reads have failed.
    pub stalled_seconds: Option<u64>,
    /// Whether it is receiving a snapshot.
    pub is_importing: bool,
    /// The ids of the other voters to which it has connected.
    pub reached: Vec<String>,
    /// The voters to which it cannot connect, by id, with the reason.
    pub unreached: BTreeMap<String, String>,
}

/// The role of a member in raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It has a vote.
    #[default]
    Voter,
    /// It receives the log, and has no vote.
    Learner,
}

/// What is left of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskSpace {
    /// Bytes that the node can still write.
    pub free_bytes: u64,
    /// Whether only deletions should be written.
    pub is_short: bool,
}

/// An active alarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// Its name in etcd: `NOSPACE` or `CORRUPT`.
    pub kind: String,
    /// The id of the member that has raised it.
    pub member: String,
}

/// Keys that begin alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LargePrefix {
    /// How they begin.
    pub prefix: String,
    /// What they take.
    pub bytes: u64,
}

/// A backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// When it was made.
    pub made: Timestamp,
    /// The size of the file.
    pub bytes: u64,
    /// The revision of the store in it, if known.
    pub revision: Option<i64>,
}

/// The agent that holds the election key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KatLeader {
    /// The node's name.
    pub name: String,
    /// When it was elected; only the node itself knows it.
    pub since: Option<Timestamp>,
}

/// How serious a state is. The order is that of the exit codes of `status --check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Nothing has to be done.
    Ok,
    /// The store serves all requests; another failure may change that.
    Degraded,
    /// The store does not serve all requests, or soon will not.
    Critical,
}

/// A member, as the node that was asked sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Its name; empty if it has never started.
    pub name: String,
    /// Its id.
    pub member: String,
    /// Whether it has a vote.
    pub role: Role,
    /// Whether it is the node that was asked.
    pub is_this: bool,
    /// Whether it answers.
    pub state: MemberState,
    /// The reason for which it does not count, if it does not.
    #[serde(default)]
    pub fault: Option<Fault>,
    /// For how many seconds it has not answered, if the node that was asked knows.
    pub down_seconds: Option<u64>,
    /// Why it does not answer, or which part of a member that answers is stuck.
    pub reason: Option<String>,
    /// Where other members connect to it.
    pub peer_urls: Vec<String>,
    /// Its version; that of etcd if it is no agent.
    pub version: Option<String>,
    /// The last entry of the raft log that it has, as far as known.
    pub log_index: Option<u64>,
    /// How many entries it is behind the raft leader.
    pub lag: Option<u64>,
    /// How far its clock is ahead of that of the node that was asked.
    pub clock_ahead_millis: Option<i64>,
    /// What it said about itself; if it does not answer, what it said last.
    pub facts: Option<NodeFacts>,
}

/// Whether a member answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It does.
    Up,
    /// It does not.
    Down,
}

/// The reason for which a member does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// Its peer port is closed.
    Refused,
    /// Its peer port does not answer.
    Unreachable,
    /// It is starting or stopping.
    Starting,
    /// The TLS handshake with it fails.
    Untrusted,
    /// A node of another cluster, or another program, has its address.
    OtherCluster,
    /// Another member has its address.
    OtherMember,
    /// It answers, but has not applied all that is committed.
    Behind,
    /// It answers, but it and another voter cannot both connect to each other.
    Partitioned,
}

/// Something that the operator should know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// How serious it is.
    pub health: Health,
    /// What is wrong.
    pub text: String,
    /// What to do, with a command.
    pub fix: String,
}

impl Problem {
    /// Makes a problem.
    #[doc(hidden)]
    pub fn new(health: Health, text: impl Into<String>, fix: impl Into<String>) -> Problem {
        Problem { health, text: text.into(), fix: fix.into() }
    }
}

/// What a node knows about its CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AuthorityFacts {
    /// When the CA expires.
    pub ends: Option<Timestamp>,
    /// Whether the node had to renew the CA, because it had expired or was not yet valid.
    pub is_renewed: bool,
    /// Whether a rotation has begun, and the old CA is still trusted.
    pub is_rotating: bool,
    /// Why the node cannot use or renew its certificates, and what to do.
    pub failure: Option<(String, String)>,
}
