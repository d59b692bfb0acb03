//! [`Peers`]: the connections to the other members, as the driver uses them.

use futures::future::BoxFuture;

use kat_proto::kat::peer;

/// The transport that sends a member's raft messages to the other members.
pub trait Peers: Send + Sync {
    /// Queues a message without blocking. Returns false if the message is dropped because its
    /// recipient is unreachable.
    ///
    /// A later loss is reported with `Replica::unreachable`, and the outcome of a `MsgSnapshot`
    /// with `Replica::snapshot_sent`. A snapshot's data is read from the replica while it is sent.
    fn send(&self, message: peer::Message) -> bool;

    /// Runs a task on the thread that sends and receives the messages. Without such a thread the
    /// task is dropped, and the driver's own thread does its work.
    fn spawn(&self, _task: BoxFuture<'static, ()>) {}
}

/// A transport that drops every message, for a member without peer connections.
#[derive(Debug)]
pub struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, _: peer::Message) -> bool {
        false
    }
}
