//! The side of `etcd grpc-proxy` that faces the clients.
//!
//! `serve.rs` has its routes, and `advertise.rs` its member list. `crate::net::forwarder` passes
//! all other calls on to the members.

mod advertise;
mod serve;

pub use self::advertise::{ProxyMemberList, Registry};
pub use self::serve::{Upstream, serve_proxy};
