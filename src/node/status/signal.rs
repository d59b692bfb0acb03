//! SIGUSR1: a node logs its status.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::context::node::NodeContext;
use crate::election::ElectionRole;

/// Logs the status of a node with a member at each SIGUSR1. It never returns.
pub(crate) async fn log_on_signal(local: NodeContext) {
    let Ok(mut signals) = signal(SignalKind::user_defined1()) else { return };
    while signals.recv().await.is_some() {
        log_status(&local).await;
    }
}

/// Logs the status of a node without a member at each SIGUSR1. It never returns.
pub(crate) async fn log_on_signal_without_member(
    role: watch::Receiver<ElectionRole>,
    node: String,
) {
    let Ok(mut signals) = signal(SignalKind::user_defined1()) else { return };
    while signals.recv().await.is_some() {
        let kat_leader = match &*role.borrow() {
            ElectionRole::Unknown => "unknown".to_owned(),
            ElectionRole::Leader(_) => node.clone(),
            ElectionRole::Observer(leader) => leader.clone(),
        };
        let event = "status";
        let node = node.as_str();
        tracing::info!(event, node, kat_leader, "Status: using an external store");
    }
}

/// Logs this member's own state in one line.
async fn log_status(local: &NodeContext) {
    let facts = local.observer.facts().await;
    let reader = local.replica.reader();
    let alarms: Vec<_> = facts.alarms.iter().map(|alarm| alarm.kind.as_str()).collect();
    let text = match (&facts.raft_leader, alarms.is_empty()) {
        (None, _) => "waiting for quorum",
        (Some(_), true) => "serving",
        (Some(_), false) => "serving, with alarms",
    };

    let (watchers, _) = local.replica.watchers();
    tracing::info!(
        event = "status",
        node = facts.name,
        member = facts.member,
        kat_leader = facts.kat_leader.as_ref().map_or("unknown", |leader| &leader.name),
        raft_leader = facts.raft_leader.as_deref().unwrap_or("unknown"),
        term = facts.term,
        applied = facts.applied_index,
        revision = facts.revision,
        keys = reader.keys_total(),
        size = facts.store_bytes,
        quota = facts.quota_bytes,
        alarms = alarms.join(","),
        members = reader.members().len(),
        watchers,
        "Status: {text}"
    );
}
