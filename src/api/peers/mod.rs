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
mod arrivals;
mod calls;
mod channel;
mod client;
mod codec;
mod connector;
mod download;
mod forwarder;
mod identity;
mod incoming;
mod input;
mod known;
mod lease_pages;
mod local;
mod members;
mod metrics;
mod outgoing;
mod page_client;
mod pages;
mod peer;
mod posts;
mod probe;
mod queue;
mod raft_pages;
mod refused;
mod relocation;
mod removal;
mod room;
mod survey;
#[cfg(test)]
mod tests;
mod transport;
mod upload;
mod urls;

pub use self::calls::{MemberList, Versions};
pub use self::channel::connect_to;
pub(crate) use self::forwarder::Forwarder;
pub use self::known::Exclusion;
pub(crate) use self::members::encode as encode_members;
pub use self::page_client::PageClient;
pub use self::transport::{Transport, TransportOptions};
