//! Runs a node: starts its member, its periodic tasks and its HTTP routes, and stops them.
//!
//! `lifecycle.rs` has the order of all steps, and `options.rs` the options of the member.
//! `tasks.rs`, `admin_routes.rs` and `web_routes.rs` collect what each feature adds to a node.
//! `reload.rs` handles SIGHUP, `systemd.rs` reports to systemd, and `fence.rs` stops a node whose
//! cluster was replaced.

pub(super) mod admin_routes;
pub(super) mod fence;
pub(super) mod lifecycle;
pub(super) mod reload;
pub(super) mod systemd;
pub(super) mod tasks;
pub(super) mod web_routes;
