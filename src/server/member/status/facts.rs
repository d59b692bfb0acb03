//! The data types of the status, as nodes exchange them and as `kat-agent status -o json` prints
//! them.
//!
//! Nodes of different versions exchange these types: a missing field has its default, and an
//! unknown field is ignored. IDs are hexadecimal text, because JSON's numbers are too short for
//! them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeFacts {
    /// The node's name.
    pub name: String,
    /// The ID of the node's member, in hexadecimal.
    pub member: String,
    /// Whether the node is a voter or a learner.
    pub role: Role,
    /// Whether the node is still a learner because its `join` was interrupted and has not resumed.
    pub has_unfinished_join: bool,
    /// The kat version that the node runs.
    pub version: String,
    /// The node's wall-clock time when it made the report.
    pub now: Timestamp,
    /// The node's uptime, in seconds.
    pub up_seconds: u64,
    /// The node's current raft term.
    pub term: u64,
    /// The member ID of the raft leader, if the node knows one.
    pub raft_leader: Option<String>,
    /// The seconds since the node last knew a raft leader; `None` while it knows one.
    pub leaderless_seconds: Option<u64>,
    /// The node's raft commit index.
    pub log_index: u64,
    /// The index of the last raft entry that the node's store has applied.
    pub applied_index: u64,
    /// The raft match index of each member, by member ID. Only the raft leader reports it.
    pub matched: BTreeMap<String, u64>,
    /// The revision of the store.
    pub revision: i64,
    /// The 99th percentile of the raft log's recent fsync times, in milliseconds.
    pub sync_p99_millis: Option<f64>,
    /// The raft heartbeat interval, in milliseconds. A slower fsync delays the heartbeats.
    pub heartbeat_millis: u32,
    /// The raft election timeout, in milliseconds.
    pub election_millis: Option<u32>,
    /// The round-trip times to the members that answer the node, in milliseconds, by member ID.
    pub round_trip_millis: BTreeMap<String, f64>,
    /// The most seconds by which learners are behind, by member ID. A learner reports its own lag,
    /// and the raft leader that of all learners.
    pub learner_lag_seconds: BTreeMap<String, u64>,
    /// The size of the store as the quota counts it, in bytes.
    pub store_bytes: i64,
    /// The store's quota, in bytes.
    pub quota_bytes: i64,
    /// The free space of the disk that holds the store.
    pub disk: Option<DiskSpace>,
    /// The size of the node's store as a snapshot for another member, in bytes; 0 if not reported.
    pub snapshot_bytes: u64,
    /// The size of the largest snapshot that fits on the node's disk once old backups are deleted,
    /// in bytes.
    pub snapshot_room_bytes: Option<u64>,
    /// The active alarms of all members.
    pub alarms: Vec<Alarm>,
    /// The prefixes whose live keys use the most space. Reported only while the store is nearly
    /// full or has an alarm.
    pub large_prefixes: Vec<LargePrefix>,
    /// The total size of old revisions, and the prefix that has most of them, or an empty prefix if
    /// none stands out. Reported only together with `large_prefixes`.
    pub history: Option<LargePrefix>,
    /// When the node's certificate expires, if it has one.
    pub certificate_ends: Option<Timestamp>,
    /// The lifetime of new certificates, in days; 0 if the node does not report it.
    #[serde(default)]
    pub certificate_days: u32,
    /// The state of the node's CA.
    pub authority: AuthorityFacts,
    /// The newest backup that this node has made.
    pub backup: Option<Backup>,
    /// The last time at which a backup had all of the store's writes. A store that does not change
    /// needs no newer backup.
    pub backed_up: Option<Timestamp>,
    /// The minutes between the node's scheduled backups; `None` if it makes none.
    pub backup_interval_minutes: Option<u32>,
    /// The KAT Leader, the agent that holds the election key, if there is one.
    pub kat_leader: Option<KatLeader>,
    /// The node's current peer URLs. The member list is updated to them once there is a quorum.
    pub peer_urls: Vec<String>,
    /// The IP address on which the node listens for other nodes.
    pub listen_address: Option<IpAddr>,
    /// The IP address of the node's peer listener, if its machine no longer has that address.
    pub lost_address: Option<IpAddr>,
    /// Whether all nodes that this node reaches report that they cannot connect to it.
    pub is_unreached: bool,
    /// The results of the node's status checks, if it has run them for this report.
    pub checks: Option<Checks>,
}

/// The results of the checks that a node runs for a status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Checks {
    /// Whether a linearizable read has succeeded, so the node has applied all committed entries.
    pub is_current: bool,
    /// The seconds for which linearizable reads have been failing.
    pub stalled_seconds: Option<u64>,
    /// Whether the node is receiving a snapshot.
    pub is_importing: bool,
    /// The IDs of the other voters to which the node has connected.
    pub reached: Vec<String>,
    /// The voters to which the node cannot connect, by ID, with the reason.
    pub unreached: BTreeMap<String, String>,
}

/// The role of a member in raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The member votes, and counts for the quorum.
    #[default]
    Voter,
    /// The member receives the log, and has no vote.
    Learner,
}

/// The free space of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskSpace {
    /// Bytes that the node can still write.
    pub free_bytes: u64,
    /// Whether the disk is so full that only deletions should be written.
    pub is_short: bool,
}

/// An active alarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The alarm's name in etcd: `NOSPACE` or `CORRUPT`.
    pub kind: String,
    /// The ID of the member that has raised the alarm.
    pub member: String,
}

/// A key prefix and the space that its keys use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LargePrefix {
    /// The key prefix, as text.
    pub prefix: String,
    /// The size of the prefix's keys and values, in bytes.
    pub bytes: u64,
}

/// The time, size and revision of a backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The time at which the backup was made.
    pub made: Timestamp,
    /// The size of the backup file, in bytes.
    pub bytes: u64,
    /// The store revision in the backup, if known.
    pub revision: Option<i64>,
}

/// The agent that holds the election key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KatLeader {
    /// The node's name.
    pub name: String,
    /// The time of the election. Only the KAT Leader itself reports it.
    pub since: Option<Timestamp>,
}

/// The health of a cluster, or the severity of a problem. The order is that of the exit codes of
/// `status --check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The cluster is healthy: the operator need not act.
    Ok,
    /// The store serves all requests; another failure may change that.
    Degraded,
    /// The store does not serve all requests, or soon will not.
    Critical,
}

/// The status of one member, as the queried node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The member's name; empty if it has never started.
    pub name: String,
    /// The member's ID, in hexadecimal.
    pub member: String,
    /// Whether the member is a voter or a learner.
    pub role: Role,
    /// Whether the member is the queried node itself.
    pub is_this: bool,
    /// Whether the member responds.
    pub state: MemberState,
    /// The reason why the member does not count as healthy, if any.
    #[serde(default)]
    pub fault: Option<Fault>,
    /// The seconds for which the member has not responded, if the queried node knows.
    pub down_seconds: Option<u64>,
    /// The reason why the member does not respond; or, if it responds, a description of its part
    /// that makes no progress.
    pub reason: Option<String>,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// The member's kat version, or its etcd version if it runs stock etcd.
    pub version: Option<String>,
    /// The index of the member's last raft entry, as far as known.
    pub log_index: Option<u64>,
    /// The number of entries by which the member lags behind the raft leader.
    pub lag: Option<u64>,
    /// The age of the oldest write that a learner may lack, in seconds.
    #[serde(default)]
    pub lag_seconds: Option<u64>,
    /// The milliseconds by which the member's clock is ahead of the queried node's.
    pub clock_ahead_millis: Option<i64>,
    /// The member's own report; its last known report if it does not respond.
    pub facts: Option<NodeFacts>,
}

/// Whether a member responds to a status request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The member responds.
    Up,
    /// The member does not respond.
    Down,
}

/// The reason why a member does not count as healthy in the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// The member's peer port refuses connections.
    Refused,
    /// The member's peer port does not respond.
    Unreachable,
    /// The member is starting or stopping.
    Starting,
    /// The TLS handshake with the member fails.
    Untrusted,
    /// A node of another cluster, or another program, has the member's address.
    OtherCluster,
    /// Another member of this cluster has the member's address.
    OtherMember,
    /// The member responds, but has not applied all committed entries.
    Behind,
    /// The member responds, but a connection between it and another voter fails in at least one
    /// direction.
    Partitioned,
}

/// The state of a node's certificate authority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AuthorityFacts {
    /// When the CA expires.
    pub ends: Option<Timestamp>,
    /// Whether the node had to renew the CA, because it had expired or was not yet valid.
    pub is_renewed: bool,
    /// Whether a CA rotation is in progress, so that the old CA is still trusted.
    pub is_rotating: bool,
    /// Whether the node admits every certificate of the CA, because those of 0.7.0 are in use.
    pub admits_unchecked: bool,
    /// When the last certificate of 0.7.0 expires; `None` while a node still runs that release.
    pub unchecked_until: Option<Timestamp>,
    /// Whether nodes that a restore has left behind can still issue certificates.
    pub trusts_former_nodes: bool,
    /// The reason why the node cannot use or renew its certificates, and the fix.
    pub failure: Option<(String, String)>,
}
