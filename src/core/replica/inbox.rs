//! [`Inbox`]: the queues of the driver and of the writer.
//!
//! Proposals are the hot path of a raft leader, its own and those that followers pass
//! on. While its disk is busy they cannot be written, so they wake no thread: the
//! writer runs a turn of the driver when its sync is done, and that turn takes all
//! proposals that have arrived. Turns that other messages cause leave them to the
//! writer, too: else each would make an entry of its own out of a few, and an append
//! to every member. Only a tick takes them in any case. A follower passes proposals on,
//! so it takes them at once.
//!
//! Where a commit takes other members, the proposals that come before it gather for one entry:
//! what an entry costs all members does not depend on how many share it. They do not wait long,
//! because members may be far apart.
//!
//! Messages, reads and the proposals of a follower wake the thread of the connections to other
//! members, if that runs turns: it sends what the turn makes of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};

use super::change_check::ChangeCheck;
use super::failure::Unavailable;
use super::received::Received;
use crate::budget;
use crate::consensus::{Change, Fetched, LogWrite, Persisted};
use crate::store::{self, Membership};
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::{self, MessageType};

/// Bytes of proposals that wait for a turn; one beyond is refused as too many
/// requests. A turn comes at least with every tick, and takes everything. As much
/// again may wait for a raft leader.
pub(super) const PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// Reads that wait for a turn; one beyond is dropped, and its caller sees a
/// read that timed out.
const READS_MAX: usize = 1 << 17;

/// Bytes of other members' messages that wait for a turn, and of the proposals among them. Each
/// has a budget of its own: proposals wait for the disk, and acknowledgements must not. The
/// connections wait beyond.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// How long proposals gather for the next entry once this member has written the last one, if
/// that is not committed.
const GATHER_MAX: Duration = Duration::from_millis(3);

/// What the driver takes.
#[derive(Debug)]
pub enum Input {
    /// From another member.
    Message(peer::Message),
    /// The log's disk has done this.
    Persisted(Persisted),
    /// The store holds this durably, and the log's disk has so many bytes left.
    Durable(LogIndex, u64),
    /// Callers want changes.
    Proposals(Vec<Proposal>),
    /// Callers want to read.
    Reads(Vec<oneshot::Sender<LogIndex>>),
    /// The member checks whether it could read.
    Probe(oneshot::Sender<LogIndex>),
    /// A caller wants a change of members, and raft has to know of this.
    Change(Option<Change>, Proposal),
    /// A caller wants to finish a migration, if these are still the members.
    Finish(Membership, Proposal),
    /// The store has carried out the change of members at this index, or has
    /// refused it.
    Changed(LogIndex, bool),
    /// A caller wants to know how much of the log the members have.
    Matched(oneshot::Sender<Matched>),
    /// A caller wants to know the last entry of the log, and its term.
    Last(oneshot::Sender<(LogIndex, Term)>),
    /// Raft leadership is to be handed over.
    Transfer(MemberId),
    /// Raft leadership is to be handed to any other voter; the answer is whether that
    /// has begun.
    HandOver(oneshot::Sender<bool>),
    /// Messages to this member are lost.
    Unreachable(MemberId),
    /// The process of this member has ended.
    Gone(MemberId),
    /// A snapshot for this member has arrived there, or has not.
    SnapshotSent(MemberId, bool),
    /// A snapshot has arrived here; the answer gives it back if it is not needed.
    Snapshot(Box<Received>, oneshot::Sender<Result<(), Box<Received>>>),
    /// Entries were read from the log's disk.
    Fetched(Fetched),
    /// The member is to stop.
    Stop,
}

/// What a raft leader knows the members to have of its log; nothing elsewhere.
pub(super) type Matched = Option<Vec<(MemberId, LogIndex)>>;

/// A change that a caller wants.
#[derive(Debug)]
pub struct Proposal {
    pub(super) count: u64,
    /// A command as an entry holds it.
    pub(super) command: Vec<u8>,
    /// Whether the command is a whole entry of etcd.
    pub(super) is_etcd: bool,
    /// The precondition of a membership change.
    pub(super) check: Option<ChangeCheck>,
}

impl Proposal {
    /// Returns an entry with this command alone.
    pub(super) fn into_entry(self) -> Vec<u8> {
        if self.is_etcd { self.command } else { [store::begin_entry(), self.command].concat() }
    }
}

/// The queue of the driver; a clone is the same queue.
///
/// - Inputs other than proposals and reads are bounded by who makes them: a
///   peer's stream, one report per write, one per flush, one wish to stop, a
///   waiter that waits for a change of members.
/// - Writes are bounded by raft, which refuses proposals when too much is
///   uncommitted, and by the driver, which drops appends when too much is unwritten.
#[derive(Clone)]
pub struct Inbox {
    queue: Arc<Queue>,
}

#[derive(Default)]
struct Queue {
    /// Whether proposals are left to the writer.
    leads: AtomicBool,
    waiting: Mutex<Waiting>,
    driver: Condvar,
    writer: Condvar,
    /// Notified for the thread of the connections.
    peers: Notify,
    /// Whether that thread runs turns.
    has_peers: AtomicBool,
    /// Notified when the messages that waited were taken.
    space: Notify,
}

#[derive(Default)]
struct Waiting {
    inputs: Vec<Input>,
    message_bytes: usize,
    /// Proposals that other members have passed on.
    forwarded: Vec<Input>,
    forwarded_bytes: usize,
    proposals: Vec<Proposal>,
    proposal_bytes: usize,
    reads: Vec<oneshot::Sender<LogIndex>>,
    /// Whether the driver takes reads only with other inputs.
    reads_wait: bool,
    /// Whether proposals gather. The writer is at work meanwhile, or wakes soon.
    gathers: bool,
    writes: Vec<LogWrite>,
    /// Whether the writer is at work; it takes proposals when it comes back.
    is_writing: bool,
    /// The threads that have a [`DelayedWake`]. One that is blocked must not delay the others.
    delaying: Vec<ThreadId>,
    is_woken: bool,
    is_closed: bool,
    has_ended: bool,
}

/// Wakes the thread that takes proposals when it is dropped.
pub(super) struct DelayedWake(Inbox, ThreadId);

impl Drop for DelayedWake {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.delaying.retain(|thread| *thread != self.1);
        if waiting.has_proposals() {
            self.0.tell_of_proposal(waiting);
        }
    }
}

impl Waiting {
    fn take(&mut self, with_proposals: bool) -> Vec<Input> {
        let mut inputs = std::mem::take(&mut self.inputs);
        self.message_bytes = 0;
        if !self.reads.is_empty() {
            inputs.push(Input::Reads(std::mem::take(&mut self.reads)));
        }
        if with_proposals {
            inputs.append(&mut self.forwarded);
            self.forwarded_bytes = 0;
            if !self.proposals.is_empty() {
                inputs.push(Input::Proposals(std::mem::take(&mut self.proposals)));
                self.proposal_bytes = 0;
            }
        }
        inputs
    }

    /// Whether there is nothing that the driver should see now.
    fn is_quiet(&self, leads: bool) -> bool {
        self.inputs.is_empty()
            && (self.reads_wait || self.reads.is_empty())
            && (leads || !self.has_proposals())
            && !(self.is_woken || self.has_ended)
    }

    fn has_proposals(&self) -> bool {
        !(self.proposals.is_empty() && self.forwarded.is_empty())
    }
}

impl Inbox {
    pub(super) fn new(leads: bool) -> Inbox {
        let queue = Queue { leads: AtomicBool::new(leads), ..Queue::default() };
        Inbox { queue: Arc::new(queue) }
    }

    /// Whether proposals are left to the writer from now on: this member leads, or will
    /// at once. Those that were left to it until then are taken with the next tick.
    pub(super) fn set_leads(&self, leads: bool) {
        self.queue.leads.store(leads, Ordering::Relaxed);
    }

    fn leads(&self) -> bool {
        self.queue.leads.load(Ordering::Relaxed)
    }

    /// Everything that waits.
    pub fn take_all(&self) -> Vec<Input> {
        let inputs = self.lock().take(true);
        self.queue.space.notify_waiters();
        inputs
    }

    /// Everything that waits, but for proposals that still gather.
    pub(super) fn take_behind_write(&self) -> Vec<Input> {
        self.take_if(|_| true)
    }

    /// Everything that waits, but for proposals that the writer will take.
    pub(super) fn take_beside_writer(&self) -> Vec<Input> {
        self.take_if(|waiting| !waiting.is_writing)
    }

    /// Everything that waits; if this member leads, proposals only if they may be taken.
    fn take_if(&self, may_take: impl FnOnce(&Waiting) -> bool) -> Vec<Input> {
        let mut waiting = self.lock();
        let with_proposals = !self.leads() || (may_take(&waiting) && !waiting.gathers);
        let inputs = waiting.take(with_proposals);
        drop(waiting);
        self.queue.space.notify_waiters();
        inputs
    }

    /// Waits, at most so long, for something that the driver should see now.
    pub(super) fn await_inputs(&self, patience: Duration) {
        let mut waiting = self.lock();
        if waiting.is_quiet(self.leads()) && !patience.is_zero() {
            // A spurious wake-up does no harm: the driver checks its clock.
            let _ = self.queue.driver.wait_for(&mut waiting, patience);
        }
        waiting.is_woken = false;
    }

    /// Waits for an input that is a message or leads to one. From the first call on, such inputs
    /// do not wake the driver's own thread: it takes those that are left with its next tick.
    pub(super) async fn await_messages(&self) {
        self.queue.has_peers.store(true, Ordering::Relaxed);
        self.queue.peers.notified().await;
    }

    /// Wakes a thread for an input that is a message or leads to one.
    fn tell_of_message(&self) {
        if self.queue.has_peers.load(Ordering::Relaxed) {
            self.queue.peers.notify_one();
        } else {
            self.queue.driver.notify_one();
        }
    }

    /// Wakes the driver although there is no input: the state that it reads has
    /// changed.
    pub(super) fn wake(&self) {
        self.lock().is_woken = true;
        self.queue.driver.notify_one();
    }

    /// Hands a proposal to the driver.
    pub(super) fn propose(&self, proposal: Proposal) -> Result<(), Unavailable> {
        let mut waiting = self.lock();
        if waiting.is_closed {
            return Err(Unavailable::Stopped);
        }
        if waiting.proposal_bytes + proposal.command.len()
            > budget::scaled_queue(PROPOSAL_BYTES_MAX)
        {
            return Err(Unavailable::Overloaded);
        }
        waiting.proposal_bytes += proposal.command.len();
        waiting.proposals.push(proposal);
        if !waiting.delaying.contains(&thread::current().id()) {
            self.tell_of_proposal(waiting);
        }
        Ok(())
    }

    /// Lets the proposals of this thread wake no other until the result is dropped; `None` if they
    /// are delayed already.
    pub(super) fn delay_wake(&self) -> Option<DelayedWake> {
        let (thread, mut waiting) = (thread::current().id(), self.lock());
        (!waiting.delaying.contains(&thread)).then(|| {
            waiting.delaying.push(thread);
            DelayedWake(self.clone(), thread)
        })
    }

    /// Tells the one that takes a proposal, unless it gathers with others. To notify a condition
    /// without waiters costs next to nothing.
    fn tell_of_proposal(&self, waiting: MutexGuard<'_, Waiting>) {
        let gathers = waiting.gathers;
        drop(waiting);
        if !self.leads() {
            self.tell_of_message();
        } else if !gathers {
            self.queue.writer.notify_one();
        }
    }

    /// Hands a read to the driver; when nothing can be done it is dropped.
    pub(super) fn read(&self, answer: oneshot::Sender<LogIndex>) {
        let mut waiting = self.lock();
        if !waiting.is_closed && waiting.reads.len() < READS_MAX {
            waiting.reads.push(answer);
            let reads_wait = waiting.reads_wait;
            drop(waiting);
            if !reads_wait {
                self.tell_of_message();
            }
        }
    }

    /// Whether new reads wake the driver. They need not while earlier ones wait for raft: its
    /// answer does, and the next round is for all that have come until then.
    pub(super) fn let_reads_wait(&self, reads_wait: bool) {
        let mut waiting = self.lock();
        let wakes = waiting.reads_wait && !reads_wait && !waiting.reads.is_empty();
        waiting.reads_wait = reads_wait;
        drop(waiting);
        if wakes {
            self.tell_of_message();
        }
    }

    /// Hands the driver a message of another member; gives it back if too much waits.
    pub(super) fn receive(&self, message: peer::Message, bytes: usize) -> Option<peer::Message> {
        let mut waiting = self.lock();
        let is_proposal = message.r#type() == MessageType::MsgPropose;
        let before = if is_proposal { waiting.forwarded_bytes } else { waiting.message_bytes };
        if before > budget::scaled(MESSAGE_BYTES_MAX) && !waiting.has_ended {
            return Some(message);
        }
        if is_proposal {
            waiting.forwarded_bytes += bytes;
            waiting.forwarded.push(Input::Message(message));
            self.tell_of_proposal(waiting);
        } else {
            waiting.message_bytes += bytes;
            waiting.inputs.push(Input::Message(message));
            drop(waiting);
            self.tell_of_message();
        }
        None
    }

    /// Ends when the messages that wait now were taken.
    pub(super) fn space(&self) -> Notified<'_> {
        self.queue.space.notified()
    }

    /// Hands the driver anything else.
    pub(super) fn push(&self, input: Input) {
        self.lock().inputs.push(input);
        self.queue.driver.notify_one();
    }

    /// Hands the writer what a turn leaves to write. If that `awaits_commit` by other members,
    /// further proposals gather meanwhile.
    pub(super) fn write(&self, writes: Vec<LogWrite>, awaits_commit: bool) {
        let mut waiting = self.lock();
        let mut is_due = !writes.is_empty();
        if !awaits_commit {
            is_due |= std::mem::take(&mut waiting.gathers) && waiting.has_proposals();
        } else if writes.iter().any(|write| write.bytes() > 0) {
            waiting.gathers = true;
        }
        waiting.writes.extend(writes);
        drop(waiting);
        if is_due {
            self.queue.writer.notify_one();
        }
    }

    /// Waits for something to write; nothing at all means that proposals wait and
    /// the driver should be turned. `None` when the member has stopped.
    pub(super) fn await_writes(&self) -> Option<Vec<LogWrite>> {
        let mut waiting = self.lock();
        waiting.is_writing = false;
        loop {
            let has_proposals = self.leads() && waiting.has_proposals() && !waiting.gathers;
            if !waiting.writes.is_empty() || (has_proposals && !waiting.has_ended) {
                waiting.is_writing = true;
                return Some(std::mem::take(&mut waiting.writes));
            }
            if waiting.has_ended {
                return None;
            }
            if waiting.gathers {
                let waited = self.queue.writer.wait_for(&mut waiting, GATHER_MAX);
                waiting.gathers &= !waited.timed_out();
            } else {
                self.queue.writer.wait(&mut waiting);
            }
        }
    }

    /// Takes no more proposals and reads.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
    }

    /// Whether it takes no more of them.
    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Ends the threads after the last turn of the driver.
    pub(super) fn end(&self) {
        let mut waiting = self.lock();
        waiting.is_closed = true;
        waiting.has_ended = true;
        // They came during the last turn.
        waiting.reads.clear();
        drop(waiting);
        self.queue.driver.notify_all();
        self.queue.writer.notify_all();
    }

    /// Whether the driver has turned for the last time.
    pub(super) fn has_ended(&self) -> bool {
        self.lock().has_ended
    }

    /// Whether neither the driver nor the writer has anything to take.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        let waiting = self.lock();
        waiting.inputs.is_empty() && !waiting.has_proposals() && waiting.writes.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.queue.waiting.lock()
    }
}

#[cfg(test)]
mod tests;
