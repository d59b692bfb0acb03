//! TLS and dialling, for members and for the client.
//!
//! ```text
//!   channel ── connector ─┬─ dial ── resolver
//!                         └─ tls/
//! ```
//!
//! `dial.rs` opens TCP connections to hosts, whose names `resolver.rs` looks up. `io.rs` boxes a
//! connection of any type, and `filter.rs` adds hooks to a connection. `http2.rs` has the HTTP/2
//! settings of all servers and clients. This crate is internal to `kat`, and has no stable
//! interface.

pub mod channel;
pub mod connector;
pub mod dial;
pub mod filter;
pub mod http2;
pub mod io;
pub mod resolver;
pub mod tls;

#[cfg(test)]
#[path = "../../tests/properties.rs"]
mod properties;

#[cfg(test)]
#[path = "../../tests/seed.rs"]
mod seed;
