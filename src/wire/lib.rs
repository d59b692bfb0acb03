//! All that a member sends and receives: etcd's API, the peer protocol, and their clients.
//!
//! ```text
//!  api            etcd's gRPC services and HTTP routes
//!  transport      the peer protocol: raft messages and snapshots between members
//!  net            HTTP and gRPC clients
//! ```
//!
//! A module imports only the modules listed below it. This crate is internal to `kat`, and has no
//! stable interface.

pub mod api;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod net;
pub mod transport;

#[cfg(test)]
#[path = "../../tests/properties.rs"]
mod properties;
#[cfg(test)]
#[path = "../../tests/support/rng.rs"]
mod rng;
#[cfg(test)]
#[path = "../../tests/seed.rs"]
mod seed;
