//! [`Peers`]: the connections to the other members, as the driver uses them.

use futures::future::BoxFuture;

use kat_proto::kat::peer;

/// Takes the messages of a member to the others.
pub trait Peers: Send + Sync {
    /// Takes a message. It never waits: a message for which there is no connection, or no
    /// room, is lost, which the return value says. What is lost later is reported with
    /// `Replica::unreachable`, and of a snapshot (`MsgSnapshot`) also the outcome with
    /// `Replica::snapshot_sent`. The store that belongs to a snapshot is read from the
    /// replica while it is sent.
    fn send(&self, message: peer::Message) -> bool;

    /// Runs a task on the thread that sends and receives the messages. Without such a thread the
    /// task is dropped, and the driver's own thread does its work.
    fn spawn(&self, _task: BoxFuture<'static, ()>) {}
}

/// No connections: for a member that other members cannot reach.
#[derive(Debug)]
pub struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, _: peer::Message) -> bool {
        false
    }
}
