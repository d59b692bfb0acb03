//! What a node adds to the status of its cluster (`kat_ops::status`).
//!
//! `own.rs` adds the node's facts, and `pending.rs` its settings that are not yet in effect.
//! `monitor.rs` computes the verdict, also for the metrics; `routes.rs` serves it, and `signal.rs`
//! logs it on SIGUSR1. `stuck.rs` finds the voters that a change of members cannot count on. The
//! command is in `commands/status.rs`.

mod monitor;
mod own;
mod pending;
mod routes;
mod signal;
mod stuck;

pub(super) use self::routes::{page_status, register_status_query, routes};
pub(super) use monitor::poll_cluster_status;
pub(super) use own::{kat_leader_name, register_node_facts};
pub(super) use signal::{log_on_signal, log_on_signal_without_member};
pub(super) use stuck::stuck_member_ids;
