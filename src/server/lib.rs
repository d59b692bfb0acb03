//! Runs a cluster member: its data directory, its lifecycle and its background tasks.
//!
//! ```text
//!   embed ─ dropin ─ migration ─ restore ─ snapshot ─ member
//!         ─ process ─ data_dir ─ log ─ errors ─ config
//! ```
//!
//! - [`embed`] starts a member inside another Rust program.
//! - [`dropin`] implements `kat-agent etcd`, which replaces an etcd server.
//! - [`migration`] takes over the data directory of stock etcd, and converts it back.
//! - [`restore`] makes a member from a snapshot, in every mode; [`snapshot`] reads such files.
//! - [`member`] has what all members share: embedded members, drop-in members and nodes.
//! - [`process`] handles signals, resource limits and panics; [`log`] writes log lines.
//! - [`data_dir`] names the files of a data directory, and installs, keeps and deletes stores.
//! - [`errors`] defines the errors that the operator sees, and their exit codes.
//! - [`config`] parses `cluster.kat` and its overrides.
//!
//! Imports go to the right only; `tests/tidy/modules.rs` checks this. This crate is a part of
//! `kat`, and has no stable interface of its own.

#![cfg_attr(not(feature = "program"), allow(unused, reason = "only journald uses some items"))]

pub mod config;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod data_dir;
pub mod dropin;
pub mod embed;
pub mod errors;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod log;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod member;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod migration;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod process;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod restore;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod snapshot;

#[cfg(test)]
#[path = "../../tests/properties.rs"]
mod properties;

#[cfg(test)]
#[path = "../../tests/support/rng.rs"]
mod rng;

#[cfg(test)]
#[path = "../../tests/seed.rs"]
mod seed;
