//! One member of the replicated store, without sockets: disk, raft, state machine and threads.
//!
//! ```text
//!  refusals             the gRPC code and text of each error
//!  replica              the running member: threads, clock, watchers, leases
//!  consensus · store    raft and its log · the state machine; both are deterministic
//!  engine               sorted rows on disk: RocksDB, and the segments of the raft log
//!  budget               the memory limit, to which caches and queues are scaled
//!  tasks                spawns tokio tasks without their types, for a shorter build
//! ```
//!
//! Imports go down, and only `replica` uses both `consensus` and `store`. This crate is a part of
//! `kat`, and promises nothing by itself.

pub mod budget;
pub mod consensus;
pub mod engine;
pub mod refusals;
pub mod replica;
pub mod store;
pub mod tasks;

#[cfg(test)]
#[path = "../../tests/properties.rs"]
mod properties;

#[cfg(test)]
#[path = "../../tests/support/rng.rs"]
mod rng;

#[cfg(test)]
#[path = "../../tests/seed.rs"]
mod seed;
