//! [`start`]: starts the threads of a member.
//!
//! ```text
//!   callers ──▶ inbox ──▶ driver ──▶ writes ──▶ writer
//!                           ▲  └───▶ committed ──▶ applier ──▶ flusher
//!                           └── persisted ──────────┘ (writer), durable (flusher),
//!                               entries for followers that are far behind (fetcher)
//! ```
//!
//! The driver has a thread for its ticks and for rare inputs, but a turn (one batch of inputs) may
//! run on another thread. The writer runs a turn after each sync, which takes all proposals that
//! arrived meanwhile. The writer also applies small batches itself, so that a single put changes
//! threads only twice: caller, writer, caller. Larger batches go to the applier, while the writer
//! syncs the next ones. The thread of the peer connections runs the turns for peer messages, so
//! that a follower answers a heartbeat without a change of threads.
//!
//! - The driver's lock is held for a turn, and a turn waits for no sync. It may
//!   read the term of an old entry from the disk, or wait for the store's lock.
//! - A turn's output is queued before the driver's lock is released, and committed entries are
//!   dequeued under the applier's lock, so they stay in order.

use std::collections::VecDeque;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;

use super::applier::{Applier, entry_backlog_bytes};
use super::clock::Clock;
use super::driver::{Driver, Outbox};
use super::fair::Meter;
use super::flusher::Flusher;
use super::inbox::{Inbox, Input};
use super::open::{Engines, MemberParts, UnusableMember, open_with_etcd_limits};
use super::options::Options;
use super::peers::Peers;
use super::queue::Queue;
use super::received::RestoredStore;
use super::replica::Replica;
use super::shared::ReplicaState;
use super::stall::WatchedPart;
use super::writer::RaftLogWriter;
use crate::consensus::Fetch;
use crate::engine::Cause;
use crate::engine::Engine;
use crate::store::stock::Limits;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::MessageType;

/// How long a member's shutdown may make no progress before the member counts as crashed.
/// `STUCK_MEMBER_STOP_TIMEOUT` applies instead if the member was already stalled.
const STOP_NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);
const STUCK_MEMBER_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A running member, with the threads that it owns.
pub struct RunningMember {
    shared: Arc<ReplicaState>,
    driver: JoinHandle<Option<()>>,
    writer: JoinHandle<Option<()>>,
    applier: JoinHandle<Option<()>>,
    flusher: JoinHandle<Option<Flusher>>,
    flushes: Arc<Queue<()>>,
    fetcher: JoinHandle<Option<()>>,
    fetches: Arc<Queue<Fetch>>,
}

impl RunningMember {
    /// Returns a handle to the member.
    pub fn replica(&self) -> Replica {
        Replica::new(self.shared.clone())
    }

    /// Stops the threads and flushes the store, so that a restart replays nothing. Blocks until
    /// done. If the stop makes no progress, the member counts as crashed, and a stuck thread keeps
    /// the engines open until it returns.
    pub fn stop(self) {
        // A stall of a connection thread does not delay the stop.
        let delays = |part| {
            !matches!(part, WatchedPart::Peers | WatchedPart::Listeners | WatchedPart::Clients)
        };
        let stall = self.replica().stall().filter(|stall| delays(stall.part));

        let shared = self.shared.clone();
        // Another thread joins the threads, so that this one can time out. The channel carries no
        // message: it closes when that thread is done.
        let (stopping, stopped) = mpsc::channel::<()>();
        let stop = move || {
            self.stop_threads();
            drop(stopping);
        };
        let stopper = thread::Builder::new().name("kat-stopper".to_owned()).spawn(stop);
        stopper.unwrap_or_else(|why| panic!("cannot start thread kat-stopper: {why}"));

        // A long backlog is not a failure, so the wait continues while the store makes progress.
        let limit =
            if stall.is_some() { STUCK_MEMBER_STOP_TIMEOUT } else { STOP_NO_PROGRESS_TIMEOUT };
        let mut last_progress = None;
        loop {
            let progress =
                (shared.progress.applied_index(), shared.reader.apply_progress_counter());
            if last_progress == Some(progress) {
                break;
            }
            last_progress = Some(progress);
            if stopped.recv_timeout(limit) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }

        let why = match stall {
            Some(stall) => stall.to_string(),
            None => "its threads have not stopped".to_owned(),
        };
        let text = format!("the member is stuck, and its store is not flushed: {why}");
        shared.crash.record_panic(&Cause::Other.with(text));
        shared.shut_down_after_crash();
    }

    /// Stops and joins the member's threads, producers before consumers, and flushes the store.
    fn stop_threads(self) {
        let RunningMember { shared, driver, writer, applier, flusher, flushes, fetcher, fetches } =
            self;

        shared.inbox.push_input(Input::Stop);
        join_member_thread(driver);
        join_member_thread(writer);
        fetches.close();
        join_member_thread(fetcher);

        // The driver runs no more turns: all committed entries are in the queue.
        shared.committed.close();
        join_member_thread(applier);
        shared.fail_waiting_callers();

        // The last flush comes after the applier has exited, so that it covers every applied entry.
        flushes.close();
        if let Some(mut flusher) = join_member_thread(flusher) {
            shared.run_unless_crashed(|| flusher.flush_and_clean_up());
        }
    }
}

/// Opens a member and starts its threads. `peers` sends its messages to the other members.
///
/// # Errors
/// Fails if the log or the store is damaged, or a newer version of kat wrote the store.
pub fn start(
    engines: Engines,
    clock: Arc<dyn Clock>,
    peers: Arc<dyn Peers>,
    options: &Options,
) -> Result<RunningMember, UnusableMember> {
    start_with_limits(engines, clock, peers, options, Limits::default())
}

/// Starts a member like [`start`]. Entries in etcd's format are applied under `limits`, the limits
/// that stock etcd members enforce.
pub fn start_with_limits(
    engines: Engines,
    clock: Arc<dyn Clock>,
    peers: Arc<dyn Peers>,
    options: &Options,
    limits: Limits,
) -> Result<RunningMember, UnusableMember> {
    let MemberParts { replica, driver, applier, durable, .. } =
        open_with_etcd_limits(engines.clone(), clock.clone(), options, limits)?;
    let shared = replica.shared_state().clone();

    let writer = RaftLogWriter::new(engines.log.clone(), clock, shared.counters.clone());
    let flusher = Flusher::new(shared.clone(), engines.log.clone(), durable);
    let flushes = Arc::new(Queue::new());
    let fetches = Arc::new(Queue::new());
    let member = Arc::new(SharedThreadState {
        driver: Mutex::new(driver),
        applier: Mutex::new(applier),
        restored: Mutex::new(None),
        peers,
        fetches: fetches.clone(),
        shared: shared.clone(),
    });

    member
        .peers
        .spawn(Box::pin(drive_on_peer_messages(Arc::downgrade(&member), shared.inbox.clone())));
    // This task shows the watchdog that the thread of the peer connections still runs.
    member.peers.spawn(Box::pin(replica.pulse(WatchedPart::Peers)));

    Ok(RunningMember {
        driver: spawn_member_thread("kat-driver", &shared, {
            let member = member.clone();
            move || member.run_driver_loop()
        }),
        writer: spawn_member_thread("kat-writer", &shared, {
            let member = member.clone();
            move || {
                // All CPU time of this thread is charged to writes.
                Meter::dedicate_thread();
                member.shared.write_meter.run(|| member.run_writer_loop(&writer));
            }
        }),
        applier: spawn_member_thread("kat-applier", &shared, {
            let member = member.clone();
            let flushes = flushes.clone();
            move || member.run_applier_loop(&flushes)
        }),
        flusher: spawn_member_thread("kat-flusher", &shared, {
            let shared = shared.clone();
            let flushes = flushes.clone();
            move || run_flusher_loop(flusher, &shared, &flushes)
        }),
        flushes,
        fetcher: spawn_member_thread("kat-fetcher", &shared, move || {
            member.run_log_fetch_loop(&*engines.log);
        }),
        fetches,
        shared,
    })
}

/// The state that the member's threads share, including the driver and the applier, which any of
/// several threads may lock and run.
struct SharedThreadState {
    driver: Mutex<Driver>,
    applier: Mutex<Applier>,
    /// A snapshot's store for the applier to install. It is set before later entries are queued.
    restored: Mutex<Option<RestoredStore>>,
    peers: Arc<dyn Peers>,
    fetches: Arc<Queue<Fetch>>,
    shared: Arc<ReplicaState>,
}

/// The maximum bytes of committed entries that the writer applies itself instead of waking the
/// applier: a few small commands.
const WRITER_APPLY_BYTES_MAX: usize = 2048;

impl SharedThreadState {
    /// Runs the driver once on the batch that `inputs` takes from the inbox. Returns true if that
    /// has committed entries of at most `small` bytes, which the caller must apply.
    fn run_guarded_driver_turn(
        &self,
        driver: &mut Driver,
        inputs: impl FnOnce(&Inbox) -> Vec<Input>,
        small: usize,
    ) -> bool {
        self.shared.run_unless_crashed(|| self.run_driver_turn(driver, inputs, small)) == Some(true)
    }

    /// Runs the driver once, and passes its output to the peers and the other threads.
    fn run_driver_turn(
        &self,
        driver: &mut Driver,
        inputs: impl FnOnce(&Inbox) -> Vec<Input>,
        small: usize,
    ) -> bool {
        let shared = &self.shared;
        let mut inputs = inputs(&shared.inbox);
        let now = shared.now();
        // `patience` is the time until the next raft tick.
        if driver.patience(now).is_zero() {
            // A tick takes the proposals that were left to the writer, whose disk may hang. The
            // followers commit them, which shows that leadership should be transferred.
            inputs.extend(shared.inbox.take_all());
        }

        let outbox = driver.turn(inputs, now);
        let Outbox { messages, writes, restored, committed, fetches, stop } = outbox;

        // Messages leave before the writes are queued, so that the followers write while this
        // member does. A message that must wait for a write is not here, but inside that write.
        for message in messages {
            let to = MemberId(message.to);
            let is_snapshot = message.r#type() == MessageType::MsgSnapshot;
            // raft must learn of a message that could not be sent, so that it sends again.
            if !self.peers.send(message) {
                driver.lost(to, is_snapshot);
            }
        }

        // The snapshot's store is set before any later entry is queued. Otherwise the applier could
        // apply that entry to the old store.
        if let Some(restored) = restored {
            *self.restored.lock() = Some(restored);
            shared.committed.wake_receiver();
        }

        // The caller applies a small batch itself, which saves a change of threads.
        let bytes: usize = committed.iter().map(entry_backlog_bytes).sum();
        let is_small = bytes > 0 && bytes <= small;
        if is_small {
            shared.committed.push_without_wake(committed);
        } else {
            shared.committed.push_and_wake(committed);
        }

        self.fetches.push_and_wake(fetches);
        shared.inbox.queue_log_writes(writes, driver.awaits_quorum_commit());

        if stop && !shared.inbox.is_shut_down() {
            shared.inbox.shut_down();
        }
        if driver.must_interrupt_sleep() {
            shared.inbox.wake_driver();
        }
        is_small
    }

    /// Runs the driver after each input and for raft's ticks, until the member shuts down.
    fn run_driver_loop(&self) {
        let inbox = &self.shared.inbox;
        let mut patience = Duration::ZERO;
        while !inbox.is_shut_down() {
            inbox.await_inputs(patience);

            // A client's read may meet a disk failure on a thread that the member does not own.
            if let Some(reason) = self.shared.reader.disk_failure() {
                self.shared.crash.record_panic(&reason);
            }

            // With a limit of 0 bytes, all committed entries go to the applier's thread.
            let mut driver = self.driver.lock();
            self.run_guarded_driver_turn(&mut driver, Inbox::take_inputs_outside_writer, 0);
            patience = driver.begin_sleep(self.shared.now());
        }
    }

    /// Syncs the queued log writes in batches, and runs the driver after each batch.
    fn run_writer_loop(&self, writer: &RaftLogWriter) {
        let mut waiting = VecDeque::new();
        while let Some(writes) = self.shared.inbox.await_log_writes() {
            waiting.extend(writes);
            if waiting.is_empty() {
                // Proposals have woken the writer. This turn makes log writes of them.
                self.run_guarded_driver_turn(&mut self.driver.lock(), Inbox::take_all, 0);
            }

            while !waiting.is_empty() && self.shared.crash.reason().is_none() {
                // The driver is not locked during the sync, so that heartbeats and reads continue.
                let persisted = Input::Persisted(writer.write_next_batch(&mut waiting));
                // The write's CPU time is charged now, because this loop never leaves the meter.
                Meter::settle();

                // One turn reports the write and takes the proposals that arrived during the sync.
                let inputs = |inbox: &Inbox| {
                    let mut inputs = vec![persisted];
                    inputs.extend(inbox.take_inputs_after_write());
                    inputs
                };
                let applies_here = self.run_guarded_driver_turn(
                    &mut self.driver.lock(),
                    inputs,
                    WRITER_APPLY_BYTES_MAX,
                );
                if applies_here {
                    self.try_apply_on_writer();
                }
            }
        }
    }

    /// Runs the driver once on the thread of the peer connections. That thread applies no entries:
    /// a small entry may delete a million keys, and heartbeats must not wait for that.
    fn drive_on_peer_thread(&self) {
        let mut driver = self.driver.lock();
        // `RunningMember::stop` does not wait for this thread. The inbox ends under the same lock.
        if !self.shared.inbox.is_shut_down() {
            self.run_guarded_driver_turn(&mut driver, Inbox::take_inputs_outside_writer, 0);
        }
    }

    /// Applies the committed entries on the writer's thread, unless the applier's thread is running
    /// and will take them.
    fn try_apply_on_writer(&self) {
        let Some(mut applier) = self.applier.try_lock() else { return };

        // Log writes now wait for the store, and the watchdog must not blame the disk for that.
        let vitals = &self.shared.progress.vitals;
        vitals.set_writer_applying(true);
        self.apply_committed_entries(&mut applier);
        vitals.set_writer_applying(false);

        // Only the applier's thread purges rows and requests flushes.
        if applier.is_purge_or_flush_due() {
            self.shared.committed.wake_receiver();
        }
    }

    /// Applies the queued committed entries, after installing any store from a snapshot.
    fn apply_committed_entries(&self, applier: &mut Applier) {
        // Take the entries first: those that follow a snapshot are queued after its store is set.
        let entries = self.shared.committed.take_all();
        self.shared.run_unless_crashed(|| {
            if let Some(restored) = self.restored.lock().take() {
                applier.replace(restored);
            }
            applier.turn(entries);
        });
    }

    fn run_log_fetch_loop(&self, log: &dyn Engine) {
        while self.fetches.await_items(None) {
            for fetch in self.fetches.take_all() {
                self.shared.inbox.push_input(Input::Fetched(fetch.read(log)));
            }
        }
    }

    fn run_applier_loop(&self, flushes: &Queue<()>) {
        // A purge may be unfinished from before the restart, and no entry may come for long.
        let mut patience = Some(Duration::ZERO);
        while self.shared.committed.await_items(patience) {
            let mut applier = self.applier.lock();
            self.apply_committed_entries(&mut applier);
            patience = self.shared.run_unless_crashed(|| applier.maybe_purge()).flatten();
            if applier.take_flush_due() {
                flushes.wake_receiver();
            }
        }

        // A snapshot may have arrived just before the stop, and the log already names its store.
        self.apply_committed_entries(&mut self.applier.lock());
    }
}

/// Runs the driver on the thread of the peer connections whenever messages arrive. It is a separate
/// task, so that messages which arrive together are handled in one batch.
async fn drive_on_peer_messages(member: Weak<SharedThreadState>, inbox: Inbox) {
    loop {
        inbox.await_messages().await;
        match member.upgrade() {
            Some(member) => member.drive_on_peer_thread(),
            None => return,
        }
        // Let the peer connections send and receive, however many inputs clients produce.
        tokio::task::yield_now().await;
    }
}

/// Flushes the store whenever that is due. Returns the flusher, for the last flush of a stop.
fn run_flusher_loop(mut flusher: Flusher, shared: &ReplicaState, flushes: &Queue<()>) -> Flusher {
    shared.run_unless_crashed(|| flusher.report_initial_durable_index());

    // Not a part of the turn, so that it does not delay the last flush of a member that stops.
    let rewrite_tables = || {
        // True means that more files need a rewrite.
        if shared.run_unless_crashed(|| shared.reader.rewrite_some_sst_files()) == Some(true) {
            flushes.wake_receiver();
        }
    };
    rewrite_tables();

    while flusher.await_next_flush(flushes) {
        shared.run_unless_crashed(|| {
            shared.progress.flush_lag.run_flush(|| flusher.flush_and_clean_up());
        });
        shared.progress.notify_all();
        rewrite_tables();
    }
    flusher
}

/// Starts a named thread of the member. The thread's result is `None` if the member has crashed.
fn spawn_member_thread<T: Send + 'static>(
    name: &'static str,
    shared: &Arc<ReplicaState>,
    body: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<Option<T>> {
    let shared = shared.clone();
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || shared.run_unless_crashed(body))
        .unwrap_or_else(|why| panic!("cannot start thread {name}: {why}"))
}

fn join_member_thread<T>(thread: JoinHandle<Option<T>>) -> Option<T> {
    thread.join().ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::sync::atomic::Ordering;

    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;
    use crate::replica::tests::{Disk, follow, options, put, submit, until};
    use crate::replica::{NoPeers, SystemClock};
    use kat_proto::kat::peer::Message;

    /// A mock of the other voters, which respond at once.
    #[derive(Default)]
    struct Followers {
        inbox: OnceLock<Inbox>,
        asked_to_lead: Notify,
    }

    impl Peers for Followers {
        fn send(&self, message: Message) -> bool {
            if message.r#type() == MessageType::MsgTimeoutNow {
                self.asked_to_lead.notify_one();
            }
            if let Some((inbox, answer)) = self.inbox.get().zip(follow(&message)) {
                inbox.push_input(Input::Message(answer));
            }
            true
        }
    }

    #[tokio::test]
    async fn a_leader_hands_over_when_its_disk_stands_still_between_two_entries() {
        let disk = Disk::of(3);
        let followers = Arc::new(Followers::default());
        let running = start(disk.engines(), Arc::new(SystemClock), followers.clone(), &options());
        let running = running.unwrap();
        let replica = running.replica();
        followers.inbox.get_or_init(|| replica.shared_state().inbox.clone());
        until(|| replica.shared_state().lessor.leads()).await;
        // The commit index is written without a sync, when this member has the whole log.
        disk.log.shuts_at_write.store(true, Ordering::SeqCst);
        // A writer that is late writes it with a sync instead, so one put may not be enough.
        while disk.log.shuts_at_write.load(Ordering::SeqCst) {
            let _before = submit(&replica, put("before", 1));
            let is_shut = until(|| !disk.log.shuts_at_write.load(Ordering::SeqCst));
            timeout(Duration::from_secs(1), is_shut).await.ok();
        }
        let _after = submit(&replica, put("after", 1));
        let asked = timeout(Duration::from_secs(30), followers.asked_to_lead.notified()).await;
        disk.log.open();
        running.stop();
        assert!(asked.is_ok(), "no other member was asked to lead");
    }

    #[tokio::test]
    async fn the_stop_of_a_stuck_member_returns_and_fails_its_callers() {
        let disk = Disk::of(1);
        let running = start(disk.engines(), Arc::new(SystemClock), Arc::new(NoPeers), &options());
        let running = running.unwrap();
        let replica = running.replica();
        replica.ready().await.unwrap();
        disk.log.shut();
        let outcome = submit(&replica, put("a", 1));
        let mut polls = tokio::time::interval(Duration::from_millis(50));
        let reported = async {
            while replica.stall().is_none_or(|stall| stall.part != WatchedPart::LogWrites) {
                polls.tick().await;
            }
        };
        timeout(Duration::from_secs(120), reported).await.unwrap();
        running.stop();
        assert!(replica.crash_reason().is_some_and(|why| why.text.contains("stuck")));
        assert!(!outcome.await.is_ok_and(|outcome| outcome.is_ok()));
        disk.log.open();
    }
}
