//! [`Inbox`]: the queues of the driver and of the writer.
//!
//! Proposals, its own and forwarded ones, are the hot path of a leader. While its disk is busy they
//! cannot be written, so they wake no thread: after each sync the writer runs a turn of the driver,
//! and that turn takes all waiting proposals. Turns that other messages cause also leave proposals
//! to the writer. Otherwise each such turn would make a small entry, and an append to every member.
//! Only a tick always takes them. A follower forwards proposals, so it takes them at once.
//!
//! When a commit needs other members, the proposals that arrive before it are batched into one
//! entry, because the cost of an entry does not depend on how many commands share it. The batching
//! delay is short, because members may be far apart.
//!
//! Messages, reads and a follower's proposals wake the thread of the peer connections, if that
//! thread runs turns, because it also sends the resulting messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

use super::change_check::MembershipPrecondition;
use super::failure::Unavailable;
use super::received::ReceivedSnapshot;
use crate::budget;
use crate::consensus::{Change, FetchedEntries, LogWrite, PersistedWrites};
use crate::store::{self, Membership};
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::{self, MessageType};

/// The maximum bytes of proposals that wait for the driver; further ones get "too many requests".
/// Every tick takes all of them. The same limit applies again to proposals that wait for a leader.
pub(super) const QUEUED_PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// The maximum number of linearizable reads that wait for the driver. A further read is dropped,
/// and its caller sees a timeout.
const QUEUED_READS_MAX: usize = 1 << 17;

/// The maximum bytes of peer messages that wait for the driver; above it, the peer connections
/// wait. Forwarded proposals have a separate budget of this size, because they wait for the disk
/// and acknowledgements must not.
const QUEUED_MESSAGE_BYTES_MAX: usize = 64 << 20;

/// How long a leader batches proposals after it has written an entry that is not committed yet.
const BATCHING_DELAY_MAX: Duration = Duration::from_millis(3);

/// An event or a request for the driver, which runs raft.
#[derive(Debug)]
pub enum Input {
    /// A raft message from another member.
    Message(peer::Message),
    /// The writer has completed a batch of log writes.
    Persisted(PersistedWrites),
    /// The store has flushed all entries up to this index. The second field is the free space of
    /// the log's disk, in bytes.
    Durable(LogIndex, u64),
    /// Commands that callers on this member propose.
    Proposals(Vec<Proposal>),
    /// Linearizable reads, each of which waits for a read index.
    Reads(Vec<oneshot::Sender<LogIndex>>),
    /// A read index request by which the member checks its own health. No metric counts it.
    Probe(oneshot::Sender<LogIndex>),
    /// A membership change and its command. `None` is an update of peer URLs, which raft ignores.
    Change(Option<Change>, Proposal),
    /// A request to finish the migration from etcd, valid only if the membership still equals the
    /// first field.
    Finish(Membership, Proposal),
    /// The store has applied (true) or rejected (false) the membership change at this index.
    Changed(LogIndex, bool),
    /// A request for the match index of each member.
    Matched(oneshot::Sender<MatchIndexes>),
    /// A request for the index and term of the last log entry.
    Last(oneshot::Sender<(LogIndex, Term)>),
    /// A request to transfer leadership to the given member, because this one should not lead.
    Transfer(MemberId),
    /// The operator's request to make the given member the leader.
    MoveLeader(MemberId),
    /// A request to transfer leadership to any other voter. The answer is whether that has begun.
    HandOver(oneshot::Sender<bool>),
    /// Messages to the given member are being lost.
    Unreachable(MemberId),
    /// The process of the given member has exited.
    Gone(MemberId),
    /// A snapshot for the given member has arrived there (true), or has failed (false).
    SnapshotSent(MemberId, bool),
    /// A snapshot has arrived from the leader. The answer returns it if raft does not need it.
    Snapshot(Box<ReceivedSnapshot>, oneshot::Sender<Result<(), Box<ReceivedSnapshot>>>),
    /// Old entries were read from the log on disk, for a lagging follower.
    Fetched(FetchedEntries),
    /// A request to stop the member.
    Stop,
}

/// The match index of each member; `None` unless this member is the leader.
pub(super) type MatchIndexes = Option<Vec<(MemberId, LogIndex)>>;

/// An encoded command that waits to be proposed to raft.
#[derive(Debug)]
pub struct Proposal {
    pub(super) count: u64,
    /// The command, encoded as it appears in a log entry.
    pub(super) command: Vec<u8>,
    /// The size that `command` would have without compression, in bytes.
    pub(super) uncompressed_len: usize,
    /// Whether `command` is a complete entry in etcd's format.
    pub(super) is_etcd: bool,
    /// The precondition of a membership change.
    pub(super) check: Option<MembershipPrecondition>,
}

impl Proposal {
    /// Creates the proposal of a complete entry in etcd's format.
    pub(super) fn of_etcd_entry(count: u64, command: Vec<u8>) -> Proposal {
        Proposal { count, uncompressed_len: command.len(), command, is_etcd: true, check: None }
    }

    /// Returns the data of a log entry that holds only this command.
    pub(super) fn into_entry_data(self) -> Vec<u8> {
        if self.is_etcd { self.command } else { [store::begin_entry(), self.command].concat() }
    }
}

/// The input queue of the driver and the write queue of the writer. Clones share the queues.
///
/// - Inputs other than proposals and reads are bounded by their producers: a peer's stream, one
///   report per write, one per flush, one stop request, and the callers of membership changes.
/// - Writes are bounded by raft, which refuses proposals when too many bytes are uncommitted, and
///   by the driver, which drops appends when too many bytes are unwritten.
#[derive(Clone)]
pub struct Inbox {
    queue: Arc<SharedInbox>,
}

#[derive(Default)]
struct SharedInbox {
    /// Whether this member is the leader, so that the log writer's thread takes the proposals.
    leads: AtomicBool,
    waiting: Mutex<InboxState>,
    driver: Condvar,
    writer: Condvar,
    /// Wakes the thread of the peer connections.
    peers: Notify,
    /// Whether the thread of the peer connections runs the driver for incoming messages.
    has_peers: AtomicBool,
    /// Notified when the driver has taken the waiting messages, which makes room for more.
    space: Notify,
}

#[derive(Default)]
struct InboxState {
    inputs: Vec<Input>,
    message_bytes: usize,
    /// Proposals that other members have forwarded.
    forwarded: Vec<Input>,
    forwarded_bytes: usize,
    proposals: Vec<Proposal>,
    proposal_bytes: usize,
    reads: Vec<oneshot::Sender<LogIndex>>,
    /// Whether new reads are queued without waking the driver, as during a ReadIndex round.
    reads_wait: bool,
    /// Whether proposals are held back to form a larger batch. The log writer is then busy, or
    /// wakes soon.
    gathers: bool,
    writes: Vec<LogWrite>,
    /// Whether the writer is busy. It takes the waiting proposals when it has finished.
    is_writing: bool,
    /// The threads that hold a [`DelayedWakeGuard`]. A blocked thread must not delay the other
    /// threads.
    delaying: Vec<ThreadId>,
    is_woken: bool,
    is_closed: bool,
    has_ended: bool,
}

/// How often a thread polls its sockets for further proposals before it wakes the driver.
const DELAYED_WAKE_YIELDS_MAX: usize = 3;

/// A guard that lets this thread queue proposals without waking the driver, so that they share one
/// batch. Dropping the guard wakes the driver.
pub(super) struct DelayedWakeGuard(Inbox, ThreadId);

impl DelayedWakeGuard {
    /// Lets the other tasks of this thread run while they add proposals, and then wakes the driver.
    pub(super) async fn wake_after_other_tasks(self) {
        for _ in 0..DELAYED_WAKE_YIELDS_MAX {
            let before = self.0.lock().proposal_bytes;
            yield_now().await;
            if self.0.lock().proposal_bytes <= before {
                return;
            }
        }
    }
}

impl Drop for DelayedWakeGuard {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.delaying.retain(|thread| *thread != self.1);
        if waiting.has_proposals() {
            self.0.wake_for_proposal(waiting);
        }
    }
}

impl InboxState {
    fn take_inputs(&mut self, with_proposals: bool) -> Vec<Input> {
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

    /// Whether the driver's thread may sleep, because no queued input needs it. `leads` says that
    /// this member is the leader, whose log writer takes the proposals.
    fn has_no_driver_work(&self, leads: bool) -> bool {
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
        let queue = SharedInbox { leads: AtomicBool::new(leads), ..SharedInbox::default() };
        Inbox { queue: Arc::new(queue) }
    }

    /// Sets whether this member is, or is about to be, the leader. On a leader, the log writer's
    /// thread takes the proposals. After a step-down, the next tick takes those that are left.
    pub(super) fn set_is_leader(&self, leads: bool) {
        self.queue.leads.store(leads, Ordering::Relaxed);
    }

    fn is_leader(&self) -> bool {
        self.queue.leads.load(Ordering::Relaxed)
    }

    /// Takes all waiting inputs, including all proposals.
    pub fn take_all(&self) -> Vec<Input> {
        let inputs = self.lock().take_inputs(true);
        self.queue.space.notify_waiters();
        inputs
    }

    /// Takes the inputs that the log writer's thread passes to the driver after a sync: all except
    /// proposals that are still being batched.
    pub(super) fn take_inputs_after_write(&self) -> Vec<Input> {
        self.take_inputs_with_proposals_if(|_| true)
    }

    /// Takes the driver's inputs on any thread but the log writer's: all except the proposals that
    /// the writer will take.
    pub(super) fn take_inputs_outside_writer(&self) -> Vec<Input> {
        self.take_inputs_with_proposals_if(|waiting| !waiting.is_writing)
    }

    /// Takes all waiting inputs. A leader's proposals are included only if `may_take` allows it and
    /// they are not being batched.
    fn take_inputs_with_proposals_if(
        &self,
        may_take: impl FnOnce(&InboxState) -> bool,
    ) -> Vec<Input> {
        let mut waiting = self.lock();
        let with_proposals = !self.is_leader() || (may_take(&waiting) && !waiting.gathers);
        let inputs = waiting.take_inputs(with_proposals);
        drop(waiting);
        self.queue.space.notify_waiters();
        inputs
    }

    /// Blocks for at most `patience`, until an input needs the driver's thread.
    pub(super) fn await_inputs(&self, patience: Duration) {
        let mut waiting = self.lock();
        if waiting.has_no_driver_work(self.is_leader()) && !patience.is_zero() {
            // A spurious wake-up does no harm: the driver checks its clock.
            let _ = self.queue.driver.wait_for(&mut waiting, patience);
        }
        waiting.is_woken = false;
    }

    /// Waits for a peer message, or an input that causes one. After the first call, such inputs no
    /// longer wake the driver's own thread, which takes any remaining ones at its next tick.
    pub(super) async fn await_messages(&self) {
        self.queue.has_peers.store(true, Ordering::Relaxed);
        self.queue.peers.notified().await;
    }

    /// Wakes the thread that handles peer messages and the inputs that cause them.
    fn wake_for_message(&self) {
        if self.queue.has_peers.load(Ordering::Relaxed) {
            self.queue.peers.notify_one();
        } else {
            self.queue.driver.notify_one();
        }
    }

    /// Wakes the driver without an input, because shared state that it reads has changed.
    pub(super) fn wake_driver(&self) {
        self.lock().is_woken = true;
        self.queue.driver.notify_one();
    }

    /// Queues a proposal for the driver. Fails if the inbox is closed or full.
    pub(super) fn try_queue_proposal(&self, proposal: Proposal) -> Result<(), Unavailable> {
        let mut waiting = self.lock();
        if waiting.is_closed {
            return Err(Unavailable::Stopped);
        }
        if waiting.proposal_bytes + proposal.command.len()
            > budget::scaled_queue(QUEUED_PROPOSAL_BYTES_MAX)
        {
            return Err(Unavailable::Overloaded);
        }

        waiting.proposal_bytes += proposal.command.len();
        waiting.proposals.push(proposal);
        if !waiting.delaying.contains(&thread::current().id()) {
            self.wake_for_proposal(waiting);
        }
        Ok(())
    }

    /// Lets this thread queue proposals without waking the driver, until the returned guard is
    /// dropped; `None` if this thread already has such a guard.
    pub(super) fn delay_proposal_wakeup(&self) -> Option<DelayedWakeGuard> {
        let thread = thread::current().id();
        let mut waiting = self.lock();
        if waiting.delaying.contains(&thread) {
            return None;
        }
        waiting.delaying.push(thread);
        Some(DelayedWakeGuard(self.clone(), thread))
    }

    /// Wakes the thread that takes proposals, unless they are being batched. Notifying a condition
    /// variable without waiters costs almost nothing.
    fn wake_for_proposal(&self, waiting: MutexGuard<'_, InboxState>) {
        let gathers = waiting.gathers;
        drop(waiting);
        if !self.is_leader() {
            self.wake_for_message();
        } else if !gathers {
            self.queue.writer.notify_one();
        }
    }

    /// Queues a linearizable read, whose read index is sent to `answer`. Drops the read if the
    /// inbox is closed or full.
    pub(super) fn queue_read(&self, answer: oneshot::Sender<LogIndex>) {
        let mut waiting = self.lock();
        if !waiting.is_closed && waiting.reads.len() < QUEUED_READS_MAX {
            waiting.reads.push(answer);
            let reads_wait = waiting.reads_wait;
            drop(waiting);
            if !reads_wait {
                self.wake_for_message();
            }
        }
    }

    /// Sets whether new reads wait without waking the driver. They can wait while a ReadIndex round
    /// is in flight: its response wakes the driver, and the next round serves all waiting reads.
    pub(super) fn set_read_wakeups_deferred(&self, reads_wait: bool) {
        let mut waiting = self.lock();
        let wakes = waiting.reads_wait && !reads_wait && !waiting.reads.is_empty();
        waiting.reads_wait = reads_wait;
        drop(waiting);
        if wakes {
            self.wake_for_message();
        }
    }

    /// Queues a peer's message of encoded size `bytes`. Returns the message if the inbox is full.
    pub(super) fn try_queue_message(
        &self,
        message: peer::Message,
        bytes: usize,
    ) -> Option<peer::Message> {
        let mut waiting = self.lock();
        let is_proposal = message.r#type() == MessageType::MsgPropose;
        let queued_bytes =
            if is_proposal { waiting.forwarded_bytes } else { waiting.message_bytes };
        // After a shutdown the driver makes no more room, so the sender must not wait for it.
        if queued_bytes > budget::scaled(QUEUED_MESSAGE_BYTES_MAX) && !waiting.has_ended {
            return Some(message);
        }

        if is_proposal {
            waiting.forwarded_bytes += bytes;
            waiting.forwarded.push(Input::Message(message));
            self.wake_for_proposal(waiting);
        } else {
            waiting.message_bytes += bytes;
            waiting.inputs.push(Input::Message(message));
            drop(waiting);
            self.wake_for_message();
        }
        None
    }

    /// Returns a future that completes when the driver has taken the queued peer messages.
    pub(super) fn await_space(&self) -> Notified<'_> {
        self.queue.space.notified()
    }

    /// Queues an input for the driver without a size limit, and wakes the driver.
    pub(super) fn push_input(&self, input: Input) {
        self.lock().inputs.push(input);
        self.queue.driver.notify_one();
    }

    /// Queues raft log writes for the writer. If their commit needs other members
    /// (`awaits_commit`), further proposals are batched meanwhile.
    pub(super) fn queue_log_writes(&self, writes: Vec<LogWrite>, awaits_commit: bool) {
        let mut waiting = self.lock();
        let mut wakes_writer = !writes.is_empty();
        if !awaits_commit {
            // Batching ends with the commit, and the writer takes the proposals that were held
            // back.
            let was_batching = std::mem::take(&mut waiting.gathers);
            wakes_writer |= was_batching && waiting.has_proposals();
        } else if writes.iter().any(|write| write.bytes() > 0) {
            waiting.gathers = true;
        }
        waiting.writes.extend(writes);
        drop(waiting);

        if wakes_writer {
            self.queue.writer.notify_one();
        }
    }

    /// Blocks until the log writer has work, and returns the queued writes. An empty result means
    /// that proposals wait, and the writer should run the driver. `None` means that the member has
    /// stopped.
    pub(super) fn await_log_writes(&self) -> Option<Vec<LogWrite>> {
        let mut waiting = self.lock();
        waiting.is_writing = false;
        loop {
            // `gathers` means that proposals are held back to form a larger batch.
            let has_proposals = self.is_leader() && waiting.has_proposals() && !waiting.gathers;
            if !waiting.writes.is_empty() || (has_proposals && !waiting.has_ended) {
                waiting.is_writing = true;
                return Some(std::mem::take(&mut waiting.writes));
            }
            if waiting.has_ended {
                return None;
            }

            // Batching has a time limit, because the commit that would end it may be far away.
            if waiting.gathers {
                let waited = self.queue.writer.wait_for(&mut waiting, BATCHING_DELAY_MAX);
                if waited.timed_out() {
                    waiting.gathers = false;
                }
            } else {
                self.queue.writer.wait(&mut waiting);
            }
        }
    }

    /// Refuses all further proposals and reads.
    pub(super) fn close_to_requests(&self) {
        self.lock().is_closed = true;
    }

    /// Whether the inbox refuses proposals and reads, because the member is stopping.
    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Makes the driver's and the log writer's threads exit, and drops the queued reads.
    pub(super) fn shut_down(&self) {
        let mut waiting = self.lock();
        waiting.is_closed = true;
        waiting.has_ended = true;
        // Drop the reads that arrived during the last turn.
        waiting.reads.clear();
        drop(waiting);
        self.queue.driver.notify_all();
        self.queue.writer.notify_all();
    }

    /// Whether the inbox was shut down, so that the driver handles no more inputs.
    pub(super) fn is_shut_down(&self) -> bool {
        self.lock().has_ended
    }

    /// Whether no input, proposal or write is waiting.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        let waiting = self.lock();
        waiting.inputs.is_empty() && !waiting.has_proposals() && waiting.writes.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, InboxState> {
        self.queue.waiting.lock()
    }
}

#[cfg(test)]
mod tests;
