//! Networking shared by the upper layers: TLS, dialling, HTTP and gRPC clients, and HTTP
//! responses. It does not depend on the store or on cluster membership.
//!
//! ```text
//!   connection, forwarder ── channel ─┬─ connector ─┬─ dial ── resolver
//!             agent_client ── client ─┘             └─ tls/ ── dns
//! ```
//!
//! `outside.rs` reaches servers that are no members, and is the only user of `proxy.rs`.
//! `dial.rs` opens TCP connections to hosts, whose names `resolver.rs` looks up. `respond.rs`
//! builds HTTP responses, and `version.rs`
//! has the versions that a member announces. `io.rs` boxes a connection of any type, and
//! `blocking.rs` moves long computations off a connection's thread. `forwarder/` reaches the
//! members behind a proxy, and `dns.rs` asks name servers for SRV and PTR records.
//! `filter.rs` adds hooks to a connection, and `chunked.rs` splits a file that is being written.

pub(crate) mod agent_client;
pub mod blocking;
pub mod channel;
pub mod chunked;
pub(crate) mod client;
pub mod connection;
pub(crate) mod connector;
pub(crate) mod dial;
pub mod dns;
pub(crate) mod filter;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
pub mod forwarder;
pub(crate) mod io;
pub mod outside;
pub mod proxy;
pub(crate) mod resolver;
pub(crate) mod respond;
pub mod tls;
pub mod version;
