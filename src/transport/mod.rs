//! The connections between the members of a cluster, in the form of etcd's own peer
//! protocol.
//!
//! ```text
//!   driver ── Transport ── Peer ─┬ appends, proposals ─ Queue ─ Outgoing ──▶ its stream
//!                                ├ other messages ───── Queue ─ Outgoing ──▶ its stream
//!                                └ without a stream ─── Queue ─ posts.rs ──▶ POST /raft
//!   driver ◀── Replica::receive ──── incoming.rs ◀── two streams, which this member opens
//! ```
//!
//! A stream is a response that does not end: the member that wants messages asks for it, and
//! the other one writes them. So there are four streams between two members.
//!
//! - Nothing here waits for another member on behalf of the driver: a message that finds no
//!   connection or no room is lost, and raft is told.
//! - Every queue is bounded in bytes.
//! - A message is never sent twice: it may hold a proposal, which the store would carry out
//!   again.
//! - The peer URLs are those in the list of members, as it is now, unless the member has moved
//!   (`relocation.rs`).

mod activity;
mod calls;
mod codec;
mod history;
mod identity;
mod incoming;
mod input;
mod known;
mod lease_routes;
mod local;
mod members;
mod metrics;
mod outgoing;
mod peer;
mod posts;
mod probe;
mod queue;
mod raft_routes;
mod refused;
mod relocation;
mod removal;
mod routes;
mod snapshot;
mod survey;
#[cfg(test)]
mod tests;
#[expect(clippy::module_inception, reason = "the folder is about this type")]
mod transport;
mod urls;
mod version_route;

pub use self::calls::{MemberList, Versions};
pub use self::known::Exclusion;
pub(crate) use self::members::encode as encode_members;
pub use self::transport::{Transport, TransportOptions};
pub(crate) use self::version_route::version as version_response;
