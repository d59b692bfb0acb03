//! Runs the processes in which members repair themselves, and reports their actions to the checker.
//!
//! The world acts as a supervisor, which starts a process again whenever it ends. The operator only
//! requests scrubs, restarts a member that would wait for an hour, and decides disputes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kat_core::engine::{Cause, Panic};
use kat_core::replica::{Clock as _, Doubt, Replica};
use kat_core::store::Reader;
use kat_proto::ids::MemberId;
use kat_upkeep::corruption::CheckIntervals;
use kat_upkeep::repair::{Repair, Setup};
use kat_upkeep::{Files, Host as _, MemberPath};

use super::World;
use super::accidents::{Accident, Case};
use crate::checkers::Harm;
use crate::member::{row, url};
use crate::upkeep::{Action, Machine, Process, Room, Stage, Switch};

/// Steps of a damaged member's process after which it crashes, in thousandths.
const CRASH_CHANCE: u64 = 5;
/// The entries by which a member lags at most, unless it waits for a snapshot.
const LAG_MAX: u64 = 30;
const RESTART_MAX: Duration = Duration::from_secs(1);
const SCRUB_EVERY: Duration = Duration::from_secs(8);
const HASH_EVERY: Duration = Duration::from_secs(5);
/// How long the operator leaves the cluster to itself after the faults, and between two steps.
const OPERATE_AFTER: Duration = Duration::from_secs(40);

/// The machines and the repairs of a run.
#[derive(Default)]
pub(super) struct Repairs {
    /// The machines of the members, by their places.
    pub(super) instances: Vec<Instance>,
    /// A copy of a member, or a member of an earlier cluster.
    pub(super) stranger: Option<Instance>,
    pub(super) switch: Arc<Switch>,
    /// The accidents that are not repaired, by the place of the member.
    pub(super) cases: BTreeMap<usize, Case>,
    pub(super) next_accident: Duration,
    next_scrub: Duration,
    next_operation: Duration,
    pub(super) counts: BTreeMap<String, u64>,
    /// Whether the scenario is `RecklessRepairs`.
    pub(super) is_reckless: bool,
}

/// A machine and its process.
pub(super) struct Instance {
    pub(super) machine: Arc<Machine>,
    pub(super) process: Option<Process>,
    /// The last time at which the process was not paused.
    pub(super) awake: Duration,
}

impl Repairs {
    pub(super) fn count(&mut self, event: &str) {
        *self.counts.entry(event.to_owned()).or_default() += 1;
    }

    /// Describes the repairs, for a failed run.
    pub(super) fn describe(&self) -> String {
        let line = |(at, instance): (usize, &Instance)| {
            let accident = self.cases.get(&at).map(|case| case.accident);
            let process = instance.process.as_ref().map(Process::describe).unwrap_or_default();
            format!("\n    place {at}: {accident:?} {process}")
        };
        self.instances.iter().enumerate().map(line).collect()
    }
}

impl World {
    /// Gives each member a machine, and starts its process.
    pub(super) fn install(&mut self) {
        for at in self.places() {
            let (member, rng) = (&self.members[at], self.rng.fork());
            let machine =
                Machine::new(url(member.id()), member.clock(), member.volume().clone(), rng);
            if self.plan.has_small_disks {
                machine.state().room = Room::OneStore;
            }
            self.repairs.instances.push(Instance { machine, process: None, awake: self.now });
            self.start(at);
        }
    }

    /// Starts a process with the flags of the member at a place.
    pub(super) fn launch(&self, machine: &Arc<Machine>, at: usize) -> Process {
        let ids = self.plan.initial_members();
        let setup = Setup {
            setting: Repair::Replace,
            name: row(ids[at]).name,
            peer_urls: vec![url(ids[at])],
            named_urls: ids.into_iter().map(url).collect(),
            is_service: self.plan.clients.is_multiple_of(2),
            ..Setup::default()
        };
        let every = (!self.plan.changes_rows).then_some(HASH_EVERY);
        let checks = CheckIntervals { stores: every, compactions: every };
        Process::start(
            machine,
            &self.repairs.switch,
            (setup, None),
            self.members[at].options(),
            checks,
        )
    }

    /// Lets accidents happen while there are faults, and each process take its next steps.
    pub(super) fn step_repairs(&mut self) -> Result<(), String> {
        self.step_accidents()?;
        if self.repairs.is_reckless && !self.repairs.cases.is_empty() {
            for at in self.places().into_iter().filter(|at| !self.repairs.cases.contains_key(at)) {
                self.repairs.instances[at].machine.set_aside(Files::Member, 0).ok();
            }
            self.places().into_iter().try_for_each(|at| self.check_actions(at))?;
        }
        for at in 0..self.repairs.instances.len() {
            if !self.members[at].is_paused(self.now) {
                self.step_process(at)?;
                self.check_actions(at)?;
                self.repairs.instances[at].awake = self.now;
            }
        }
        if self.repairs.next_scrub <= self.now && !self.is_repaired() {
            // No store is a source while it is compared, so scrubs without a pause hold up repairs.
            let pause = if self.now < self.plan.trouble { Duration::ZERO } else { 2 * SCRUB_EVERY };
            self.repairs.next_scrub = self.now + pause + self.rng.time(SCRUB_EVERY);
            self.repairs
                .instances
                .iter()
                .flat_map(|it| &it.process)
                .for_each(Process::request_scrub);
        }
        if self.plan.trouble.max(self.repairs.next_operation) + OPERATE_AFTER <= self.now {
            self.repairs.next_operation = self.now;
            self.operate()?;
        }
        let removed = self.newest().map(Reader::removed_members).unwrap_or_default();
        removed.into_iter().try_for_each(|id| self.record.harm.on_removed(id))
    }

    fn step_process(&mut self, at: usize) -> Result<(), String> {
        let has_faults = self.now < self.plan.trouble && self.repairs.cases.contains_key(&at);
        let Instance { machine, process, awake } = &mut self.repairs.instances[at];
        machine.state().has_faults = has_faults;
        let Some(stages) = process.as_mut().and_then(Process::step) else { return Ok(()) };
        let (machine, awake) = (machine.clone(), *awake);
        let advice = process.as_ref().and_then(|it| it.repairer().obstacle()).unwrap_or_default().1;
        if self.plan.trouble <= self.now && advice.contains("in an hour") {
            self.repairs.count("operator restarts");
            self.members[at].stop();
        }
        if machine.state().is_off || has_faults && self.rng.chance(CRASH_CHANCE) {
            drop(stages);
            self.repairs.count("interrupted");
            self.restart(at);
            return Ok(());
        }
        for stage in stages {
            let (member, id) = (&self.members[at], self.members[at].id());
            match stage {
                Stage::Opened(parts) => {
                    let (id, index) =
                        (parts.replica.identity().member, parts.replica.reader().applied());
                    self.record.trace.note(self.now, || format!("{id} starts at {index}"));
                    self.record.harm.on_open(id);
                    self.members[at].run(*parts, machine.volume().expect("it is open"));
                }
                Stage::Refused(report) => {
                    self.record.trace.note(self.now, || format!("{id} is refused: {report:?}"));
                    self.restart(at);
                }
                Stage::Closing(_) if machine.exists(MemberPath::OldCluster) => {
                    return Err(format!("one member of an earlier cluster has stopped {id}"));
                }
                Stage::Closing(report) => {
                    self.record.trace.note(self.now, || format!("{id} closes: {:?}", report.why));
                    let voters = member.reader().expect("it runs").voters();
                    self.record.harm.on_close(id, &voters, awake)?;
                    self.repairs.count("closed");
                    if report.why.is_some_and(|why| why.contains("no room for two stores")) {
                        self.repairs.count("closed as stale");
                    }
                    self.members[at].stop();
                }
            }
        }
        Ok(())
    }

    fn check_actions(&mut self, at: usize) -> Result<(), String> {
        let actions = std::mem::take(&mut self.repairs.instances[at].machine.state().actions);
        for action in actions {
            let id = self.members[at].id();
            self.record.trace.note(self.now, || format!("{id} acts: {action:?}"));
            match action {
                Action::Discarded(files) => {
                    let right = self.places().into_iter().filter(|at| self.has_right_store(*at));
                    Harm::on_discarded(id, right.count())?;
                    if files == Files::Member {
                        self.record.harm.on_removed(id)?;
                    }
                }
                Action::Created(successor) => {
                    self.record.harm.on_created(successor)?;
                    self.repairs.count("replaced");
                }
                Action::Fetched(url)
                    if self.repairs.instances.iter().all(|it| it.machine.url != url) =>
                {
                    return Err(format!("{id} has fetched the store of an earlier cluster"));
                }
                Action::Fetched(_) => self.repairs.count("fetched"),
                Action::Bootstrapped => unreachable!("only a pod bootstraps"),
                Action::SentSuspect => return Err(format!("{id} has sent a suspect store")),
            }
        }
        Ok(())
    }

    /// Returns the store of a leader for a snapshot, unless the leader withholds it.
    pub(super) fn export(&self, at: usize, replica: &Replica, to: MemberId) -> Option<Vec<u8>> {
        let Instance { machine, process, .. } = &self.repairs.instances[at];
        let stream = machine.export(replica);
        process.iter().filter(|_| stream.is_none()).for_each(|process| process.on_withheld(to));
        stream
    }

    /// Does what the transport does if a snapshot fits only in place of an intact store. Returns
    /// whether that is the case.
    pub(super) fn refuse_snapshot(&self, at: usize) -> bool {
        let instance =
            self.repairs.instances.get(at).filter(|_| !self.repairs.cases.contains_key(&at));
        let instance = instance.filter(|instance| instance.machine.state().room == Room::OneStore);
        let process = self.members[at].replica().and(instance.and_then(|it| it.process.as_ref()));
        process.inspect(|process| process.repairer().report_stale()).is_some()
    }

    /// Does what the panic hook does. Only a disk that was rolled back or lost may cause a panic.
    pub(super) fn on_panic(&mut self, at: usize, panic: &Panic) -> Result<(), String> {
        let is_expected = self.has(at, Accident::RolledBack)
            || self.record.sizes.may_lack_entries(self.members[at].id());
        if panic.cause != Cause::EntriesLost || !is_expected {
            return Err(format!("{} panics: {}", self.members[at].id(), panic.text));
        }
        self.repairs.instances[at].process.as_ref().expect("it has run").repairer().on_panic(panic);
        self.restart(at);
        Ok(())
    }

    /// Cuts the power of a machine, and starts it again soon.
    pub(super) fn restart(&mut self, at: usize) {
        self.crash(at);
        self.fates[at].restarts = Some(self.now + self.rng.time(RESTART_MAX));
    }

    /// Ends the process of a machine whose power goes.
    pub(super) fn kill(&mut self, at: usize) {
        let Some(instance) = self.repairs.instances.get_mut(at) else { return };
        instance.process = None;
        let mut state = instance.machine.state();
        (state.is_off, state.hangs_until) = (false, Duration::ZERO);
        match self.members[at].replica() {
            Some(replica) => self.record.harm.on_crash(replica.identity().member, self.now),
            None => state.volume.iter().for_each(|volume| volume.crash(&mut self.rng)),
        }
    }

    /// Ends the faults of the machines. Among five members, one closed member keeps hanging until
    /// the other damaged one is repaired: it must not hold the turn for ever.
    pub(super) fn heal_machines(&mut self) {
        let Repairs { instances, cases, switch, stranger, .. } = &mut self.repairs;
        switch.cut.lock().clear();
        *stranger = None;
        let mut may_hang = instances.len() == 5 && cases.len() == 2;
        for (instance, member) in instances.iter().zip(&self.members) {
            let mut state = instance.machine.state();
            let is_stuck =
                instance.machine.clock.now() < state.hangs_until && member.replica().is_none();
            let hangs = is_stuck && std::mem::take(&mut may_hang);
            state.hangs_until = if hangs { Duration::MAX } else { Duration::ZERO };
            state.room = Room::Plenty;
            self.record.harm.set_unable(member.id(), false);
        }
    }

    /// Decides a dispute between stores as the status advises. A majority must need no decision.
    fn operate(&mut self) -> Result<(), String> {
        let newest = self.newest().map_or(0, |reader| reader.applied().0);
        let sources =
            self.sources(None).iter().filter(|it| newest <= it.applied().0 + LAG_MAX).count();
        if sources == 0 {
            // The members wait and do no harm, and the operator would restore a backup.
            self.repairs.count("no current store is intact");
            self.undo_accidents();
            return Ok(());
        }
        for at in self.places() {
            let machine = &self.repairs.instances[at].machine;
            let doubt = self.members[at].replica().and_then(Replica::doubt);
            if doubt == Some(Doubt::Disputed) && self.has_right_store(at) {
                if self.plan.members / 2 < sources {
                    return Err(format!(
                        "a dispute lasts beside a majority:{}",
                        self.repairs.describe()
                    ));
                }
                machine.state().files.remove(&MemberPath::Scrub);
                self.repairs.count("operator decides");
                // Another scrub would renew the dispute before the store is sent.
                self.repairs.next_scrub = self.now + OPERATE_AFTER / 2;
                // As at any orderly stop. A replay of the log would repeat the last scrub.
                self.members[at].reader().into_iter().for_each(Reader::flush);
                self.restart(at);
            }
        }
        Ok(())
    }

    /// Tells whether all members run, and none is damaged or in doubt.
    pub(super) fn is_repaired(&self) -> bool {
        if self.plan.resize_every.is_some() {
            return self.has_declared_size();
        }
        let is_sound = |at: usize| self.members[at].replica().is_some_and(|it| !it.is_suspect());
        self.repairs.cases.is_empty() && (0..self.repairs.instances.len()).all(is_sound)
    }

    /// Checks that the cluster has as many voters as at its beginning, and no other member.
    pub(super) fn check_repaired(&self) -> Result<(), String> {
        let membership = self.newest().map(Reader::membership).unwrap_or_default();
        let counts = [membership.voters.len(), self.active().count()];
        let is_whole = counts == [self.plan.members; 2] && membership.learners.is_empty();
        if is_whole { Ok(()) } else { Err(format!("the repairs have left {membership:?}")) }
    }
}
