//! The procedures with which a member keeps itself healthy: repair, replacement, the scrub, the
//! comparison of hashes, and following the size of a StatefulSet.
//!
//! ```text
//!   scrub · corruption                    find damage; `hashes` compares for both
//!   scale                                 a pod: bootstraps, joins, or leaves
//!   repair                                the damaged member: closes, fetches a store, or rejoins
//!   states · replacement · old_cluster    both sides of the calls between members
//!   turns · succession · sizing           the decisions, as pure functions
//!   host · network · beacon · messages    the world; `statefulset` for Kubernetes
//! ```
//!
//! The procedures are `async`, but use no runtime, clock, file or socket. They get their own
//! machine as a [`Host`], and the other members as a [`Network`]. `server` and `wire` implement
//! the two with tokio. The simulator implements them in memory, and crashes a procedure at any
//! `await`. So nothing here spawns a task, and every `select!` is `biased`.
//!
//! This crate is a part of `kat`, and promises nothing by itself.

#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod beacon;
pub mod corruption;
pub mod hashes;
mod host;
pub mod messages;
mod network;
pub mod old_cluster;
pub mod repair;
pub mod replacement;
pub mod scale;
pub mod scrub;
pub mod sizing;
mod statefulset;
pub mod states;
pub mod succession;
pub mod turns;

pub use self::beacon::{Beacon, Bootstrapped, OldCluster, SILENCE_MAX, hash_of_secret};
pub use self::host::{Files, Gauge, Host, Place};
pub use self::network::{Network, Responder, Unanswered};
pub use self::statefulset::{FIRST_PODS, Kubernetes, StatefulSet, Unread, Wait};
