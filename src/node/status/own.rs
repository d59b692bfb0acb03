//! What a node knows about itself: [`NodeFacts`].

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::checks;
use crate::context::facts::{Alarm, KatLeader, NodeFacts, Role};
use crate::context::memory::Findings;
use crate::context::node::NodeContext;
use crate::data_dir::state_file::Record;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::{AlarmMember, RangeRequest, range_request};
use kat_server::member::alarm_name;
use kat_wire::state::LEADER_ELECTION;

/// How long the node waits for its own raft state.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long it waits for its store.
const KAT_LEADER_WITHIN: Duration = Duration::from_secs(2);

/// The report of a node to other members. An earlier release reads it as [`NodeFacts`].
#[derive(Serialize, Deserialize)]
pub(super) struct NodeReport {
    #[serde(flatten)]
    pub(super) facts: NodeFacts,
    /// The part of its member that stands still, in words.
    pub(super) stall: Option<String>,
}

impl NodeReport {
    pub(super) fn new(local: &NodeContext, facts: NodeFacts) -> NodeReport {
        NodeReport { facts, stall: local.replica.stall().map(|stall| stall.to_string()) }
    }
}

/// Collects them. They need no quorum, and no disk but that of the store.
pub(crate) async fn facts(local: &NodeContext) -> NodeFacts {
    let (replica, spec) = (&local.replica, &local.config.spec);
    let (reader, raft, me) = (replica.reader(), replica.status(), replica.identity().member);
    let matched = async { if raft.is_leader { replica.matched().await } else { None } };
    let matched = timeout(PATIENCE, matched).await.ok().flatten().unwrap_or_default();
    let kat_leader = read_kat_leader(local).await;
    let (sizes, is_voter) = (reader.sizes(), !reader.is_learner(me));
    let alarm =
        |it: &AlarmMember| Alarm { kind: alarm_name(it), member: format!("{:x}", it.member_id) };
    let Findings { disk, large_prefixes, backup, backed_up, certificate_ends, authority, .. } =
        local.memory.findings();
    NodeFacts {
        name: local.config.node_name.clone(),
        member: me.to_string(),
        role: if is_voter { Role::Voter } else { Role::Learner },
        has_unfinished_join: local.has_unfinished_join && !is_voter,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        now: Timestamp::now(),
        up_seconds: local.memory.up_seconds(),
        term: raft.term.0,
        raft_leader: raft.leader.map(|id| id.to_string()),
        leaderless_seconds: local.memory.leaderless_seconds(),
        log_index: raft.commit.0,
        applied_index: reader.applied().0,
        matched: matched.into_iter().map(|(id, index)| (id.to_string(), index.0)).collect(),
        revision: reader.revision(),
        sync_p99_millis: local.memory.sync_p99_millis(&replica.counters().log_sync_times()),
        heartbeat_millis: spec.store_profile.heartbeat_millis(),
        store_bytes: sizes.total,
        quota_bytes: sizes.quota,
        alarms: reader.alarms().iter().map(alarm).collect(),
        disk,
        snapshot_bytes: sizes.in_use.unsigned_abs(),
        snapshot_room_bytes: local.memory.findings().snapshot_room_bytes,
        large_prefixes,
        history: local.memory.findings().history,
        certificate_ends,
        authority,
        certificate_days: spec.cert_lifetime_days,
        backup,
        backed_up,
        backup_interval_minutes: Some(spec.backup_interval_minutes).filter(|_| is_voter),
        kat_leader,
        peer_urls: local.location.peer_urls(),
        listen_address: Some(local.location.config().address.ip),
        lost_address: local.location.lost(),
        is_unreached: local.location.is_unreached(),
        checks: None,
    }
}

/// Runs the checks of the node, and collects the facts after them.
pub(super) async fn checked_facts(local: &NodeContext) -> NodeFacts {
    let checks = Some(checks::run(local).await);
    NodeFacts { checks, ..facts(local).await }
}

/// Reads the KAT Leader on another thread: the disk may hang, and this one may carry raft's
/// messages.
async fn read_kat_leader(local: &NodeContext) -> Option<KatLeader> {
    let (may_read, local) = (local.replica.stall().is_none(), local.clone());
    let read = may_read.then(|| spawn_blocking(move || kat_leader(&local)))?;
    timeout(KAT_LEADER_WITHIN, read).await.ok()?.ok()?
}

/// The KAT Leader. Its own node knows since when it leads.
fn kat_leader(local: &NodeContext) -> Option<KatLeader> {
    let name = leader_name(&local.replica)?;
    let held = |record: Record| record.election_key;
    let held = (name == local.config.node_name).then(|| local.record().ok().and_then(held));
    Some(KatLeader { name, since: held.flatten().and_then(|key| key.since) })
}

/// The value of the oldest key in the election.
fn leader_name(replica: &Replica) -> Option<String> {
    let request = RangeRequest {
        key: format!("{LEADER_ELECTION}/").into(),
        range_end: format!("{LEADER_ELECTION}0").into(),
        sort_order: range_request::SortOrder::Ascend.into(),
        sort_target: range_request::SortTarget::Create.into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let found = replica.reader().range(&request).ok()?;
    Some(String::from_utf8_lossy(&found.kvs.first()?.value).into_owned())
}
