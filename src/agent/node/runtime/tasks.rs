//! The background tasks of a node. Each feature implements its own.

use tokio::task::JoinSet;

use super::{admin_routes, reload, systemd};
use crate::agent::config::Inputs;
use crate::agent::member::watch_health;
use crate::agent::node::context::node::NodeContext;
use crate::agent::node::context::samples;
use crate::agent::node::{access, backup, certificates, join, moves, space, status};

/// Starts the tasks. They end when the set is shut down.
pub(crate) fn start(local: &NodeContext, inputs: Inputs) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(moves::search(local.clone()));
    tasks.spawn(moves::publish(local.clone()));
    tasks.spawn(reload::reload_on_signal(inputs));
    tasks.spawn(watch_health(local.replica.clone(), space::FULL_STORE_HINT));
    tasks.spawn(status::log_on_signal(local.clone()));
    tasks.spawn(status::run(local.clone()));
    tasks.spawn(admin_routes::serve(local.clone()));
    tasks.spawn(backup::run(local.clone()));
    tasks.spawn(systemd::report(local.clone()));
    tasks.spawn(certificates::keep(local.clone()));
    tasks.spawn(access::run(local.clone()));
    tasks.spawn(join::run(local.clone()));
    tasks.spawn(space::run(local.clone()));
    if local.config.metrics_address().is_some() {
        tasks.spawn(samples::run(local.replica.clone(), local.samples.clone()));
    }
    tasks
}
