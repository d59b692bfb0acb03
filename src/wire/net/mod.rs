//! HTTP and gRPC clients, and HTTP responses, on the connections of `kat_net`. It does not depend
//! on the store or on cluster membership.
//!
//! ```text
//!   connection, forwarder ── channel ─┬─ connector
//!             agent_client ── client ─┘
//! ```
//!
//! `outside.rs` reaches servers outside the cluster, and is the only user of `proxy.rs`.
//! `respond.rs` builds HTTP responses, and `version.rs` has the versions that a member announces.
//! `blocking.rs` moves long computations off a connection's thread. `forwarder/` reaches the
//! members behind a proxy, and `chunked.rs` splits a writer's output into chunks. `dns.rs`
//! queries name servers for SRV and PTR records, and `reverse.rs` finds the names of an address.

pub(crate) mod agent_client;
pub mod blocking;
pub mod chunked;
pub(crate) mod client;
pub mod connection;
pub mod dns;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod forwarder;
pub mod outside;
pub mod proxy;
pub(crate) mod respond;
pub mod reverse;
pub mod version;

pub use kat_net::{channel, tls};
pub(crate) use kat_net::{connector, dial, filter, http2, io, resolver};
