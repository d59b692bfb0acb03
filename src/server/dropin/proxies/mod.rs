//! etcd's proxies: `etcd gateway` and `etcd grpc-proxy`.
//!
//! Scripts and end-to-end tests start them from the server binary. Both are stateless services:
//! they report readiness to systemd, end on a signal, and use the members that `net/forwarder/`
//! finds able to serve.
//!
//! - `start.rs` starts the requested proxy.
//! - `flags.rs` parses its arguments, and `srv.rs` finds its endpoints in DNS.
//! - `gateway.rs` forwards TCP connections.
//! - `grpc.rs` forwards gRPC calls, and terminates client TLS.

mod flags;
mod gateway;
mod grpc;
mod srv;
mod start;

pub use self::start::{is_proxy, proxy_help, run_proxy};
