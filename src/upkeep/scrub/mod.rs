//! The scrub: once a day, every member reads its files and compares its store with its peers.
//!
//! ```text
//!   due, or requested ──▶ a mark in the log ──▶ each member: keys ▶ tables ▶ segments
//!                                                                │
//!   record, status, metrics, repair ◀── verdict ◀── the digests of its peers at that mark
//! ```
//!
//! - A mark is a raft entry that starts a scrub on every member. Without a mark (alone, without a
//!   quorum, or in a migration, which has its own comparison) a member only reads its files.
//! - Each member judges only itself. Its store differs if a majority of the voters agrees on other
//!   checksums.
//!
//! A finding survives a restart. It ends when a scrub finds the member intact, or when the member
//! receives a new store. A member that differs from the majority fails its readiness probes, but
//! raises no alarm, so the cluster keeps taking writes.
//!
//! If stores differ and no majority agrees, they are disputed, and none is repaired. A member sends
//! no disputed store, because two equal wrong stores would outvote the right one. It also sends no
//! store for a repair during a comparison. So while all current stores have a finding, no repair
//! begins and no member catches up by a snapshot. With `scrub --trust`, the operator ends the
//! dispute of the right member, until a later scrub finds it again.
//!
//! `task.rs` runs the steps, `peers.rs` collects digests, and `verdict.rs` compares them.
//! `record.rs` has the outcome, and `state.rs` reports it.

mod peers;
mod record;
mod state;
mod task;
mod verdict;

pub use peers::{DIGEST_QUERY, Response};
pub use record::{Finding, FindingKind, Outcome};
pub use state::{Arguments, QUERY, ScrubProgress, ScrubStatus, Scrubs};
pub use task::run;
