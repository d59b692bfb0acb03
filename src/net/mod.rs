//! Connections, for every layer above: TLS, dialling, HTTP and gRPC clients, and the parts that
//! all HTTP responses share. Nothing here knows the store or the members of a cluster.
//!
//! ```text
//!   client · agent_client · channel · forwarder ── connector ─┬─ dial ── resolver
//!                                                             └─ tls/
//! ```
//!
//! `respond.rs` builds HTTP responses, `refusals.rs` is the table of etcd's error texts, and
//! `version.rs` has the versions that a member announces.

pub(crate) mod agent_client;
pub(crate) mod blocking;
pub(crate) mod channel;
pub(crate) mod client;
pub(crate) mod connector;
pub(crate) mod dial;
pub(crate) mod forwarder;
pub(crate) mod io;
pub(crate) mod refusals;
pub(crate) mod resolver;
pub(crate) mod respond;
pub(crate) mod tls;
pub(crate) mod version;
