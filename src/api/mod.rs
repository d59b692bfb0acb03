//! The API of etcd: gRPC services, the JSON gateway, and the HTTP routes.
//!
//! ```text
//!  server ── net ──┬── grpc ──── services ── member ── replica
//!                  ├── pages ─── gateway ──▶ grpc
//!                  └── peers: the other members of the cluster
//! ```
//!
//! A request comes in on a connection (`net/`; client certificates are checked in `tls/`).
//! gRPC calls go to the dispatcher (`grpc/dispatch.rs`) and from there to their service
//! (`services/`), everything else to the pages (`pages/`). The JSON gateway (`gateway/`) is a
//! client of the gRPC services. `member.rs` is what all services share.
//!
//! `proxy.rs` serves clients with the members of a cluster elsewhere. `dial.rs` opens TCP
//! connections to hosts, whose names `resolver.rs` looks up.
//!
//! The other modules serve all of these: `peers/` talks to the other members, `methods.rs` lists
//! the gRPC methods, `metrics/` counts their calls, `tokens/` signs and verifies tokens,
//! `options.rs` has what an operator may set, and `access.rs` the hosts and origins that browsers
//! may use.
//!
//! - Imports go down only, in the order that `tests/tidy/modules.rs` lists and checks.
//! - A request that is refused for its shape has cost nothing but its parsing.
//! - Every error is a row of one table (`status.rs`), with etcd's exact text.
//! - The API does not decide what a request does to the data: the store does.
//!
//! The memory of responses is limited in two ways: large ones wait for a share of the budget
//! (`budget.rs`), small ones are counted until their client has read them (`unsent.rs`).

mod access;
mod client;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod grpc;
mod http;
mod member;
mod memory;
mod methods;
mod metrics;
mod net;
mod options;
mod proxy;
mod server;
mod services;
mod status;
mod tokens;

pub use self::access::{Access, Names};
pub use self::net::http_server::{serve_calls, serve_pages};
pub use self::net::listener::{Listener, ListenerConfig, Protocols, probe};
#[cfg(test)]
pub(crate) use self::net::peer_server::serve_peers;
pub use self::options::{Feature, Options, TokenKind, Web, request_timeout};
pub use self::proxy::{Upstream, serve_proxy};
pub use self::server::Api;
pub use self::tokens::jwt::Jwt;
pub use self::tokens::keys::BadKeys;
pub use crate::net::agent_client::AgentClient;
pub use crate::net::channel::connect_to;
pub(crate) use crate::net::dial::dial;
pub use crate::net::tls::{
    BadTls, CertificateFacts, ClientTls, Tls, TlsOptions, TlsVersion, common_name,
};
pub(crate) use crate::net::tls::{OnRevoked, Revocations};
pub use crate::net::version::ETCD_VERSION;
pub use crate::net::version::Version;
pub use crate::transport::{Exclusion, MemberList, Transport, TransportOptions, Versions};
// The name in release fe73450.
pub use crate::net::agent_client::AgentClient as PageClient;
