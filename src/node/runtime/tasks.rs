//! The background tasks of a node. Each feature implements its own.

use std::sync::Arc;

use super::{admin_routes, reload, systemd};
use crate::context::node::NodeContext;
use crate::{access, backup, certificates, join, moves, space, status};
use kat_server::config::Inputs;
use kat_server::member::status::UNTIL_DELETED;
use kat_server::member::{Lifecycle, watch_health};

/// Registers the node's gauges, status facts and snapshot hook, which must exist before other
/// members send their first request.
pub(crate) fn prepare(local: &NodeContext) {
    let memory = Arc::clone(&local.memory);
    local.api.add_gauges(move || memory.gauges());
    space::free_space_for_snapshots(local);
    status::add_facts(local);
    let mut old = Vec::from(backup::swap::old_directories(&local.paths.data_dir));
    old.push(local.paths.pki_dir.join("old-*"));
    old.iter().for_each(|pattern| local.observer.add_set_aside(pattern, UNTIL_DELETED));
}

/// Starts the node's background tasks. They end when the member stops serving.
pub(crate) fn start(lifecycle: &Lifecycle, local: &NodeContext, inputs: Inputs) {
    lifecycle.spawn(moves::search(local.clone()));
    lifecycle.spawn(moves::publish(local.clone()));
    lifecycle.spawn(reload::reload_on_signal(inputs));
    lifecycle.spawn(watch_health(local.replica.clone()));
    lifecycle.spawn(status::log_on_signal(local.clone()));
    status::register(local);
    lifecycle.spawn(status::run(local.clone()));
    lifecycle.spawn(admin_routes::serve(local.clone()));
    lifecycle.spawn(backup::run(local.clone()));
    lifecycle.spawn(systemd::report(local.clone()));
    lifecycle.spawn(certificates::run_renewals(local.clone()));
    lifecycle.spawn(access::run(local.clone()));
    lifecycle.spawn(join::run(local.clone()));
    lifecycle.spawn(space::run(local.clone()));
}
