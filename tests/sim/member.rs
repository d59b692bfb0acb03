//! [`Member`]: one member of the cluster, its threads replaced by calls.
//!
//! The parts are those that `replica::start` gives threads to; a step lets each
//! of them do a little, at random.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kat_core::consensus::{CommittedEntry, Fetch, Identity};
use kat_core::replica::stock::in_memory::{self, EtcdFiles};
use kat_core::replica::{
    self, Clock, Input, MemberParts, Outbox, ReceivedSnapshot, Replica, RestoredStore, Timings,
};
use kat_core::store::Reader;
use kat_proto::etcdserverpb;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use crate::clock::SetClock;
use crate::disk::Disk;
use crate::plan::Plan;
use crate::rng::Rng;
use crate::volume::Volume;

/// The clock of raft and how long a caller waits for a commit.
pub const TIMINGS: Timings = Timings {
    heartbeat: Duration::from_millis(100),
    election_ticks: 10,
    request_timeout: Duration::from_secs(5),
};

/// What a step of a member leaves for the world.
#[derive(Default)]
pub struct Step {
    /// To the network.
    pub messages: Vec<peer::Message>,
    /// What it learnt to be committed.
    pub committed: Vec<CommittedEntry>,
    /// What its store did.
    pub applied: Vec<LogIndex>,
    /// Members whose snapshot was taken, or was not needed.
    pub received: Vec<MemberId>,
}

/// What stands still in a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hang {
    Log,
    Store,
    /// The log and the store.
    Disk,
    Process,
}

/// One member, running or down.
pub struct Member {
    id: MemberId,
    rate: u64,
    /// The ticks that it waits longer than the least before it campaigns.
    ticks: usize,
    clock: Arc<SetClock>,
    disk: Disk,
    rng: Rng,
    plan: Plan,
    stalled_until: Duration,
    paused_until: Duration,
    is_store_stuck: bool,
    /// Its term when it went down.
    term: Term,
    running: Option<Running>,
}

/// What raft says of a snapshot, which it gives back if it does not need it.
type Decision = Receiver<Result<(), Box<ReceivedSnapshot>>>;

struct Running {
    parts: MemberParts,
    inputs: Vec<Input>,
    fetches: Vec<Fetch>,
    restored: Option<RestoredStore>,
    committed: VecDeque<CommittedEntry>,
    /// Snapshots about which raft has not decided, and who sent them.
    offered: Vec<(MemberId, Decision)>,
    /// Whether it was asked to stop, and has.
    stops: bool,
    has_stopped: bool,
    /// When the driver's thread wakes without an input.
    wakes_at: Duration,
}

impl Member {
    /// A member at the beginning of its cluster, or one that joins it later, which knows no
    /// members.
    pub fn new(id: MemberId, founders: &[MemberId], plan: &Plan, mut rng: Rng) -> Member {
        let begin = if founders.is_empty() { (LogIndex(0), Term(0)) } else { replica::GENESIS };
        let members = founders.iter().map(|member| row(*member)).collect();
        let identity = Identity { cluster: plan.cluster(), member: id };
        let disk = Disk::new(Volume::of_member(identity, members, begin));
        if plan.migrates {
            in_memory::begin_compatible(&disk.volume.engines());
        }
        Member {
            id,
            rate: rng.between(1000 - plan.skew, 1000 + plan.skew),
            // Other ticks for each member, because raft's own random number is fixed; close
            // enough that two can campaign at the same time. Two voters with equal ticks could
            // do so for ever, and a long run gives more than twenty ids.
            ticks: usize::try_from(id.0 % 31).expect("a small number"),
            // Timeouts would change the histories of the seeds in `REGRESSIONS`.
            clock: Arc::new(SetClock::new(plan.has_upkeep())),
            disk,
            rng,
            plan: plan.clone(),
            stalled_until: Duration::ZERO,
            paused_until: Duration::ZERO,
            is_store_stuck: false,
            term: Term(0),
            running: None,
        }
    }

    /// Gives the disk of a member that is down back to etcd, and takes it over again. Returns
    /// false if the member has no way back.
    pub fn swap(&mut self) -> bool {
        let Some(files) = EtcdFiles::of(&self.disk.volume.engines()) else { return false };
        self.disk = Disk::new(Volume::new());
        let taken = files.take_over(&self.disk.volume.engines(), self.rng.between(0, 1 << 40));
        taken.unwrap_or_else(|why| panic!("member {} is not taken over: {why}", self.id));
        true
    }

    /// The contents of its disk.
    pub fn volume(&self) -> &Volume {
        &self.disk.volume
    }

    /// The clock of its machine.
    pub fn clock(&self) -> Arc<SetClock> {
        self.clock.clone()
    }

    /// The options with which it is opened.
    pub fn options(&self) -> replica::Options {
        replica::Options {
            timings: TIMINGS,
            request_bytes_max: 1 << 20,
            store: kat_core::store::Options::default(),
            slow_apply: Duration::from_secs(1),
            compaction_pause: None,
            election_ticks_exact: Some(TIMINGS.election_ticks + self.ticks),
            advances_election: false,
            force_new_cluster: false,
            retention: self.plan.retention,
        }
    }

    /// Runs on what is on its disk.
    pub fn start(&mut self) {
        let parts = replica::open(self.disk.volume.engines(), self.clock(), &self.options());
        let parts = parts.unwrap_or_else(|why| panic!("member {} does not start: {why}", self.id));
        self.run(parts, self.volume().clone());
    }

    /// Runs the parts that were opened on a volume. After a replacement they have another id.
    pub fn run(&mut self, mut parts: MemberParts, volume: Volume) {
        assert!(self.running.is_none(), "{} runs", self.id);
        (self.id, self.disk) = (parts.replica.identity().member, Disk::new(volume));
        if !self.plan.acts_on_stalls {
            parts.driver.ignore_stalls();
        }
        self.running = Some(Running {
            parts,
            inputs: Vec::new(),
            fetches: Vec::new(),
            restored: None,
            committed: VecDeque::new(),
            offered: Vec::new(),
            stops: false,
            has_stopped: false,
            wakes_at: Duration::ZERO,
        });
    }

    /// Ends the member without a warning; unsynced data is lost. Returns the members whose
    /// snapshots it was receiving: their connections break.
    pub fn crash(&mut self) -> Vec<MemberId> {
        let running = self.running.take().unwrap_or_else(|| panic!("{} is down", self.id));
        let senders = running.offered.iter().map(|(from, _)| *from).collect();
        self.term = running.parts.replica.status().term;
        // Its engines are closed before the disk loses anything.
        drop(running);
        self.disk.crash(&mut self.rng);
        senders
    }

    /// Asks the member to stop in order.
    pub fn stop(&mut self) {
        if let Some(running) = &mut self.running
            && !running.stops
        {
            running.stops = true;
            running.inputs.push(Input::Stop);
        }
    }

    /// Whether the member has stopped in order: then only its disk is left.
    pub fn has_stopped(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.has_stopped) && self.disk.is_idle()
    }

    /// Its disk stalls until then.
    pub fn stall(&mut self, until: Duration) {
        self.stalled_until = until;
    }

    /// Its syncs take up to 400 ms, until the member is healed.
    pub fn slow_down(&mut self) {
        self.plan.sync_max = Duration::from_millis(400);
    }

    /// Its process does not run until then, while its clock goes on.
    pub fn pause(&mut self, until: Duration) {
        self.paused_until = until;
    }

    /// A part of it stands still until the member is healed.
    pub fn hang(&mut self, hang: Hang) {
        self.is_store_stuck = matches!(hang, Hang::Store | Hang::Disk);
        match hang {
            Hang::Log | Hang::Disk => self.stall(Duration::MAX),
            Hang::Process => self.pause(Duration::MAX),
            Hang::Store => {}
        }
    }

    /// Whether its process does not run.
    pub fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    /// Ends all faults of the member.
    pub fn heal(&mut self) {
        (self.stalled_until, self.paused_until) = (Duration::ZERO, Duration::ZERO);
        self.plan.sync_max = Duration::from_millis(5);
        self.is_store_stuck = false;
        self.plan.apply_pause = 0;
        self.plan.is_disk_full = false;
    }

    /// Its term when it went down.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Its id.
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// Its handle, while it runs.
    pub fn replica(&self) -> Option<&Replica> {
        self.running.as_ref().map(|running| &running.parts.replica)
    }

    /// Its store, while it runs.
    pub fn reader(&self) -> Option<&Reader> {
        self.replica().map(Replica::reader)
    }

    /// Receives a message, unless the member is down.
    pub fn deliver(&mut self, message: peer::Message) {
        if let Some(running) = &mut self.running {
            running.inputs.push(Input::Message(message));
        }
    }

    /// Receives a snapshot and the database that belongs to it; false if the member is
    /// down.
    pub fn deliver_snapshot(&mut self, message: peer::Message, stream: &[u8]) -> bool {
        let Some(running) = &mut self.running else { return false };
        let from = MemberId(message.from);
        let replica = &running.parts.replica;
        let received = match message.snapshot.as_ref().is_some_and(|it| !it.data.is_empty()) {
            true => Ok(in_memory::import(replica, message, stream)),
            false => replica.import(message, stream),
        };
        let received = received.unwrap_or_else(|why| panic!("{} imports: {why}", self.id));
        running.offered.push((from, replica.install(received)));
        true
    }

    /// A message of this member did not arrive.
    pub fn lose(&mut self, message: &peer::Message) {
        if let Some(running) = &mut self.running {
            let is_snapshot = message.r#type() == peer::MessageType::MsgSnapshot;
            running.parts.driver.lost(MemberId(message.to), is_snapshot);
        }
    }

    /// A snapshot of this member was received, or will not be.
    pub fn on_received(&mut self, to: MemberId, has_arrived: bool) {
        if let Some(running) = &mut self.running {
            running.inputs.push(Input::SnapshotSent(to, has_arrived));
        }
    }

    /// The process of another member has ended.
    pub fn on_gone(&mut self, other: MemberId) {
        if let Some(running) = &mut self.running {
            running.inputs.push(Input::Gone(other));
        }
    }

    /// Does what there is to do. `seen` looks at the store behind each entry.
    pub fn step(&mut self, now: Duration, seen: &mut dyn FnMut(LogIndex, &Reader)) -> Step {
        let mut step = Step::default();
        if self.is_paused(now) {
            return step;
        }
        let micros = u64::try_from(now.as_micros()).expect("the simulation is short");
        self.clock.set(micros * self.rate / 1000);
        if self.running.is_some() {
            self.write(now, &mut step);
            self.drive(&mut step);
            if !self.is_store_stuck {
                self.apply(&mut step, seen);
                self.maybe_flush();
            }
        }
        step
    }

    fn write(&mut self, now: Duration, step: &mut Step) {
        let running = self.running.as_mut().expect("only a running member writes");
        if now < self.stalled_until {
            return;
        }
        let takes = self.rng.time(self.plan.sync_max);
        if let Some(mut persisted) = self.disk.turn(now, takes) {
            step.messages.append(&mut persisted.messages);
            running.inputs.push(Input::Persisted(persisted));
        }
        if self.rng.chance(300) {
            for fetch in running.fetches.drain(..) {
                running.inputs.push(Input::Fetched(self.disk.read(fetch)));
            }
        }
    }

    fn drive(&mut self, step: &mut Step) {
        let running = self.running.as_mut().expect("only a running member drives");
        let now = self.clock.now();
        let mut inputs = std::mem::take(&mut running.inputs);
        inputs.extend(running.parts.inbox.take_all());
        if running.has_stopped || (inputs.is_empty() && now < running.wakes_at) {
            return;
        }
        let Outbox { messages, writes, restored, committed, fetches, stop } =
            running.parts.driver.turn(inputs, now);
        assert!(!stop || running.stops, "{} stops without a request", self.id);
        running.has_stopped = stop;
        let driver = &mut running.parts.driver;
        if !self.plan.defers_ticks {
            running.wakes_at = now + driver.patience(now);
        } else if driver.must_interrupt_sleep() || running.wakes_at <= now {
            running.wakes_at = now + driver.begin_sleep(now);
        }
        step.messages.extend(messages);
        step.committed.clone_from(&committed);
        running.restored = restored.or(running.restored.take());
        running.committed.extend(committed);
        running.fetches.extend(fetches);
        self.disk.write(writes);
        running.offered.retain_mut(|(from, decided)| {
            let is_open = matches!(decided.try_recv(), Err(TryRecvError::Empty));
            if !is_open {
                step.received.push(*from);
            }
            is_open
        });
    }

    fn apply(&mut self, step: &mut Step, seen: &mut dyn FnMut(LogIndex, &Reader)) {
        let running = self.running.as_mut().expect("only a running member applies");
        if self.rng.chance(self.plan.apply_pause) {
            return;
        }
        let MemberParts { applier, replica, .. } = &mut running.parts;
        let reader = replica.reader().clone();
        if let Some(restored) = running.restored.take() {
            applier.replace(restored);
            seen(reader.applied(), &reader);
        }
        for _ in 0..self.rng.between(1, 20) {
            let Some(entry) = running.committed.pop_front() else { break };
            let index = entry.index;
            let is_old = index <= reader.applied();
            applier.turn(vec![entry]);
            if !is_old {
                seen(index, &reader);
                step.applied.push(index);
            }
        }
        applier.maybe_purge();
        // One row at a time, so that faults meet the conversion.
        reader.convert(1);
    }

    fn maybe_flush(&mut self) {
        let running = self.running.as_mut().expect("only a running member flushes");
        if self.rng.chance(self.plan.flush) {
            let reader = running.parts.replica.reader();
            let applied = reader.applied();
            reader.flush();
            let free = if self.plan.is_disk_full { 0 } else { u64::MAX };
            running.inputs.push(Input::Durable(applied, free));
        }
    }
}

/// The row of a founding member.
pub fn row(member: MemberId) -> etcdserverpb::Member {
    etcdserverpb::Member {
        id: member.0,
        name: format!("node-{member}"),
        peer_ur_ls: vec![url(member)],
        ..etcdserverpb::Member::default()
    }
}

/// Where other members reach a member.
pub fn url(member: MemberId) -> String {
    format!("http://127.0.0.1:{}", 2380 + member.0)
}
