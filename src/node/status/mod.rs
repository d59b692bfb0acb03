//! The cluster status, as one node sees it: the data behind `kat-agent status`.
//!
//! ```text
//!   checks.rs ─▶ own.rs ─┐                                  ┌─ tally.rs
//!             others.rs ─┴─ cluster.rs ─▶ ClusterStatus ◀───┴─ problems.rs ─ voters.rs
//! ```
//!
//! Each node collects its own state (`own.rs`), checks that it replicates and reaches the voters
//! (`checks.rs`), and serves both on its peer port. For a status request, a node queries all others
//! concurrently (`others.rs`), counts the healthy voters (`tally.rs`), and lists the problems:
//! general ones (`problems.rs`), quorum (`voters.rs`), address changes (`moved.rs`), the CA
//! (`authority.rs`) and disk space (`room.rs`). The types are in `context/facts.rs`.
//!
//! - If the status reports N tolerated failures, writes continue after any N nodes stop.
//! - The status needs no quorum: it combines the state of this node and of those that respond.
//! - A member that does not respond, or does not replicate, delays the status by a second or two.
//! - An unknown value is `None`, never zero.
//!
//! `routes.rs` serves the status, `signal.rs` logs it on SIGUSR1, and `monitor.rs` polls it for the
//! metrics. Observations over time are in
//! `context/memory.rs`, and the command is in `commands/status.rs`.

mod authority;
mod checks;
mod cluster;
mod monitor;
mod moved;
mod others;
mod own;
mod problems;
mod room;
mod routes;
mod signal;
mod stuck;
mod tally;
pub(super) mod voters;

pub(super) use self::routes::{for_members, routes};
pub(super) use checks::reason;
#[cfg(test)]
pub(crate) use cluster::combine;
pub(super) use monitor::run;
pub(super) use signal::{log_on_signal, log_on_signal_without_member};
pub(super) use stuck::stuck_voters;
pub(super) use voters::UNLESS_REPLACED;
