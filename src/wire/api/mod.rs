//! etcd's client API: the gRPC services, the JSON gateway and the HTTP routes.
//!
//! ```text
//!  server ── listen ──┬── grpc ──── services ── member ── replica
//!                     ├── http ──── gateway ──▶ grpc
//!                     └── crate::transport: the routes of the peer port
//! ```
//!
//! `listen/` accepts connections, and `net::tls` verifies client certificates. gRPC calls go
//! through the dispatcher (`grpc/dispatch.rs`) to their service (`services/`), all other requests
//! to the HTTP routes (`http/`). The JSON gateway (`gateway/`) is a client of the gRPC services.
//! `member.rs` holds the state that all services share. `proxy/` serves the calls that a proxy
//! forwards to a remote cluster.
//!
//! Supporting modules: `methods.rs` lists the gRPC methods, `metrics/` counts their calls,
//! `load/` counts them by client and prefix, `contenders.rs` counts the open calls for each lock,
//! `tokens/` signs and verifies tokens, `client.rs` identifies the caller,
//! `certificates.rs` remembers the certificates of clients, `options.rs` has the
//! operator's settings, and `access.rs` the hosts and origins that browsers may use. `memory/`
//! limits the memory of responses: large ones wait for a share of a budget, and small ones are
//! counted until the client has read them.
//!
//! - Modules import in one direction, in the order that `tests/tidy/modules.rs` checks.
//! - A malformed request costs only its parsing.
//! - Errors have etcd's exact texts. `kat_core::refusals` is their table, and `status.rs` maps
//!   failures to gRPC statuses.
//! - The store, not the API, decides what a request does to the data.

mod access;
mod blocking;
mod certificates;
mod client;
mod contenders;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod grpc;
mod http;
mod listen;
mod load;
mod member;
mod memory;
mod methods;
mod metrics;
mod options;
#[allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
mod proxy;
mod server;
mod services;
mod status;
#[cfg(test)]
mod tests;
mod tokens;

pub use self::access::{AllowList, BrowserAccess};
pub use self::certificates::ClientCertificate;
pub use self::client::MONITORING_DNS_NAME;
pub use self::http::standby::standby_routes;
pub use self::listen::http_server::{serve_calls, serve_pages};
pub use self::listen::listener::{Listener, ListenerConfig, Protocols, probe};
pub use self::listen::local_users::LocalUsers;
#[cfg(test)]
pub(crate) use self::listen::peer_server::serve_peers;
pub use self::load::counts::{Address, Client, Counts, Latencies};
pub use self::load::window::{Load, LoadEntry, LoadGrouping, LoadReport, TopWriter};
pub use self::metrics::registry::Gauge;
pub use self::options::{Feature, HttpOptions, Options, TokenKind, request_timeout};
pub use self::proxy::{ProxyMemberList, Registry, Upstream, serve_proxy};
pub use self::server::{Api, HostLink};
pub use self::services::auth::{FORMAT_QUERY, PASSWORD_BYTES_MAX};
pub use self::services::query::PUBLIC_STATUS_QUERY;
pub use self::tokens::jwt::Jwt;
pub use self::tokens::keys::BadKeys;
pub use crate::net::agent_client::AgentClient;
pub use crate::net::channel::connect_to;
pub use crate::net::dial::dial;
pub use crate::net::tls::{
    BadTls, CertificateFacts, ClientTls, Tls, TlsOptions, TlsVersion, common_name,
};
pub use crate::net::tls::{OnRevoked, Revocations};
pub use crate::net::version::ETCD_VERSION;
pub use crate::net::version::Version;
pub use crate::transport::{Exclusion, MemberList, Transport, TransportOptions, Versions};
// The name of `AgentClient` in release fe73450.
pub use crate::net::agent_client::AgentClient as PageClient;
