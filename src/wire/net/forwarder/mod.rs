//! The side of a proxy that faces the members.
//!
//! - `backends.rs` probes the members, for both proxies.
//! - `calls.rs` passes gRPC calls on to the best one.
//! - `replay.rs` keeps a request, so that a call that was not executed can go to the next one.

mod backends;
mod calls;
mod replay;

pub use self::backends::{Backends, State};
pub(crate) use self::calls::{Forwarder, in_time};
