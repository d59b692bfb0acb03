//! Members in one process, connected over loopback.
//!
//! - `nodes.rs`: members that a test starts, stops and starts again.
//! - `replication.rs`: what members do together, while some of them are away.
//! - `calls.rs`: what members ask one another.
//! - `copies.rs`: processes that have the id of a member, and not its data.
//! - `strangers.rs`: requests that do not come from a member, or make no sense.

mod calls;
mod copies;
mod nodes;
mod replication;
mod strangers;
