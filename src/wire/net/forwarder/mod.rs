//! The side of a proxy that faces the members.
//!
//! - `backends.rs` probes the members, for both proxies.
//! - `calls.rs` forwards gRPC calls to the healthiest member.
//! - `replay.rs` buffers a request, so that an unexecuted call can be retried on the next member.

mod backends;
mod calls;
mod replay;

pub use self::backends::{Backends, State};
pub(crate) use self::calls::{Forwarder, with_call_timeout};
