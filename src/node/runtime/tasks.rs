//! The background tasks of a node. Each feature implements its own.

use std::sync::Arc;

use super::{admin_routes, reload, systemd};
use crate::context::node::NodeContext;
use crate::{access, backup, certificates, join, moves, space, status};
use kat_server::config::Inputs;
use kat_server::data_dir::Kept;
use kat_server::member::{Lifecycle, watch_health};

/// Registers the node's gauges and status facts, which must exist before other
/// members send their first request.
pub(crate) fn register_hooks(local: &NodeContext) {
    let memory = Arc::clone(&local.memory);
    local.api.add_gauges(move || memory.gauges());
    status::register_node_facts(local);
    local.observer.add_kept_files(Kept::Keys, &local.paths.pki_dir);
}

/// Starts the node's background tasks. They end when the member stops serving.
pub(crate) fn spawn_background_tasks(lifecycle: &Lifecycle, local: &NodeContext, inputs: Inputs) {
    lifecycle.spawn(moves::search(local.clone()));
    lifecycle.spawn(moves::publish(local.clone()));
    lifecycle.spawn(reload::reload_on_signal(inputs));
    lifecycle.spawn(watch_health(local.replica.clone()));
    lifecycle.spawn(status::log_on_signal(local.clone()));
    status::register_status_query(local);
    lifecycle.spawn(status::poll_cluster_status(local.clone()));
    lifecycle.spawn(admin_routes::serve_admin_socket(local.clone()));
    lifecycle.spawn(backup::run_scheduled_backups(local.clone()));
    lifecycle.spawn(systemd::report_to_systemd(local.clone()));
    lifecycle.spawn(certificates::run_renewals(local.clone()));
    lifecycle.spawn(access::replicate_ledger(local.clone()));
    lifecycle.spawn(join::remove_absent_learners(local.clone()));
    lifecycle.spawn(space::monitor_disk_space(local.clone()));
    lifecycle.spawn(space::monitor_snapshot_space(local.clone(), lifecycle.repairs.room().clone()));
}
