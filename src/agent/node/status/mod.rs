//! `kat-agent status`: the state of the cluster, as one of its nodes sees it.
//!
//! ```text
//!   checks.rs ─▶ own.rs ─┐                                  ┌─ tally.rs
//!              others.rs ─┴─ cluster.rs ─▶ ClusterStatus ◀──┴─ problems.rs ─ voters.rs
//! ```
//!
//! Each node collects facts about itself (`own.rs`), checks that it replicates and reaches the
//! voters (`checks.rs`), and reports both on its peer port. A node that is asked for the status
//! asks all others at the same time (`others.rs`), counts the voters (`tally.rs`), and adds a list
//! of what is wrong (`problems.rs`, `voters.rs`). The forms of all this are in `facts.rs`.
//!
//! - If the status says that N failures are tolerated, writes go on after any N nodes stop.
//! - The status needs no quorum: it is what this node and those that answer know.
//! - A member that does not answer, or does not replicate, delays the status by a second or two.
//! - What is not known is `None`, never zero.
//!
//! `memory.rs` remembers what only time shows, and `units.rs` writes numbers. `routes.rs` serves
//! the results, and `signal.rs` logs them at SIGUSR1. The command reads them, or, if the node is
//! stopped, its data directory (`stopped.rs`). `monitor.rs` takes the status for the metrics.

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
mod tally;
pub(super) mod units;
pub(super) mod voters;

pub(super) use self::routes::{for_members, routes};
pub(super) use checks::reason;
#[cfg(test)]
pub(crate) use cluster::combine;
pub(super) use monitor::run;
pub(super) use signal::{log_on_signal, log_on_signal_without_member};
pub use units::{duration, size};
pub(super) use voters::UNLESS_REPLACED;
