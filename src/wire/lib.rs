//! All that a member sends and receives: etcd's API, the peer protocol, and their clients.
//!
//! ```text
//!  api            etcd's gRPC services and HTTP routes
//!  transport      the peer protocol: raft messages and snapshots between members
//!  net            HTTP and gRPC clients
//! ```
//!
//! Imports go down. This crate is a part of `kat`, and promises nothing by itself.

pub mod api;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod net;
pub mod transport;
