//! The background tasks of a node. Each feature implements its own.

use std::sync::Arc;

use super::{admin_routes, reload, systemd};
use crate::context::node::NodeContext;
use crate::data_dir::state_file::LEFT_DIR_PREFIX;
use crate::{access, backup, certificates, join, moves, space, status};
use kat_server::config::Inputs;
use kat_server::member::status::UNTIL_DELETED;
use kat_server::member::{Lifecycle, watch_health};

/// Registers the node's gauges, status facts and snapshot hook, which must exist before other
/// members send their first request.
pub(crate) fn register_hooks(local: &NodeContext) {
    let memory = Arc::clone(&local.memory);
    local.api.add_gauges(move || memory.gauges());
    space::register_snapshot_space_hook(local);
    status::register_node_facts(local);

    let mut old = Vec::from(backup::swap::old_directory_globs(&local.paths.data_dir));
    old.push(local.paths.pki_dir.join("old-*"));
    old.push(local.paths.data_dir.join(format!("{LEFT_DIR_PREFIX}*")));
    for pattern in &old {
        local.observer.add_set_aside(pattern, UNTIL_DELETED);
    }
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
}
