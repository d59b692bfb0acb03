//! Runs the members as pods of a StatefulSet, whose size changes at random.
//!
//! The world acts as the kubelet: it starts the pods below the size, and ends the others, with a
//! signal or without. Volumes are lost, and the API is absent. After the faults the operator only
//! runs a `kubectl scale` that a pod has printed, and then returns to the declared size.

use std::sync::Arc;
use std::time::Duration;

use kat_upkeep::corruption::CheckIntervals;
use kat_upkeep::repair::{Repair, Setup};
use kat_upkeep::{Host as _, KubernetesError, MemberPath};
use parking_lot::Mutex;

use super::World;
use super::repairs::Instance;
use crate::upkeep::{Action, Machine, Objects, Process, Stage, pod_url, statefulset};

/// The outcome of a run in which a voter lost its volume while a change made it one of two.
pub(super) const NO_QUORUM: &str = "no quorum can exist";

/// Steps of a process after which it crashes, in thousandths.
const CRASH_CHANCE: u64 = 1;
/// The time after which a pod is killed, unless its signal ends it.
const GRACE: Duration = Duration::from_secs(15);
/// The longest time that a pod is not scheduled, and that the API is absent.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const KUBELET_DELAY_MAX: Duration = Duration::from_millis(1500);
/// How long the operator leaves the cluster to itself.
const OPERATE_AFTER: Duration = Duration::from_secs(10);

/// The StatefulSet of a run.
#[derive(Default)]
pub(super) struct Pods {
    objects: Arc<Mutex<Objects>>,
    phases: Vec<Phase>,
    /// The size that the operator wants in the end.
    declared: usize,
    next_event: Duration,
    next_operation: Duration,
    api_returns: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Absent,
    /// It starts at this time.
    Pending(Duration),
    Running,
    /// It is deleted, and gets its signal at this time.
    Deleted(Duration),
    /// It has had its signal, and is killed at this time.
    Terminating(Duration),
}

impl World {
    /// Gives each pod a machine without a volume.
    pub(super) fn install_pods(&mut self) {
        for at in self.places() {
            let (member, rng) = (&self.members[at], self.rng.fork());
            let machine = Machine::new(pod_url(at), member.clock(), member.volume().clone(), rng);
            machine.state().volume = None;
            self.repairs.instances.push(Instance { machine, process: None, awake: self.now });
            self.pods.phases.push(Phase::Absent);
        }
        self.pods.declared = [1, 3, 3, 5][self.rng.place(4)];
        self.scale(self.pods.declared);
    }

    /// Starts the container of a pod, unless the pod is ending or gone.
    pub(super) fn launch_pod(&mut self, at: usize) {
        let is_running = matches!(self.pods.phases[at], Phase::Running | Phase::Deleted(_));
        let Instance { machine, process, .. } = &mut self.repairs.instances[at];
        if !is_running || process.is_some() {
            return;
        }
        let set = statefulset(at, machine, &self.pods.objects);
        let setup = Setup {
            setting: Repair::Replace,
            name: set.pod(at),
            peer_urls: set.urls(at),
            named_urls: set.other_urls(3),
            ..Setup::default()
        };
        let (options, checks) =
            (self.members[at].options(), CheckIntervals { stores: None, compactions: None });
        *process = Some(Process::start(
            machine,
            &self.repairs.switch,
            (setup, Some(set)),
            options,
            checks,
        ));
    }

    /// Lets events happen while there are faults, and each pod take its next steps.
    pub(super) fn step_pods(&mut self) -> Result<(), String> {
        let has_faults = self.now < self.plan.trouble;
        // Most events would otherwise come before the cluster has followed the last one.
        let is_due =
            self.pods.next_event <= self.now || self.rng.chance(3) && self.has_declared_size();
        if let Some(every) = self.plan.resize_every.filter(|_| has_faults && is_due) {
            self.pods.next_event = self.now + self.rng.time(every);
            self.cause_event();
        }
        let mut objects = self.pods.objects.lock();
        objects.failure.take_if(|_| !has_faults || self.pods.api_returns <= self.now);
        if objects.failure.is_none() {
            self.record.sizes.on_size(objects.replicas, self.now);
        }
        let size = objects.replicas;
        drop(objects);
        for at in 0..self.members.len() {
            self.step_phase(at, at < size, has_faults);
            let is_paused = self.members[at].is_paused(self.now);
            if self.members[at].replica().is_some() {
                self.record.sizes.on_up(self.members[at].id(), at, is_paused, self.now);
            }
            if !is_paused {
                self.step_pod(at, has_faults)?;
            }
        }
        let (applied, membership) = &self.membership;
        let removed = self.record.sizes.on_voters(*applied, &membership.voters)?;
        (0..removed).for_each(|_| self.repairs.count("removed"));
        let (_, membership) = &self.membership;
        if !membership.voters.is_empty() && !self.record.sizes.has_quorum_without(None) {
            return Err(NO_QUORUM.to_owned());
        }
        if !has_faults && self.pods.next_operation <= self.now {
            self.follow_advice(size);
        }
        Ok(())
    }

    /// Tells whether a run has ended because one of two voters lost its volume. That voter may have
    /// applied the promotion of a third, without the others' knowing that it is committed.
    pub(super) fn lacks_quorum(&self, why: &str) -> bool {
        let voters = self.newest().map(|store| store.membership().voters).unwrap_or_default();
        let has_lost = voters.iter().any(|id| self.record.sizes.lost.contains(id));
        why == NO_QUORUM || why.starts_with("a repair has no end") && voters.len() == 2 && has_lost
    }

    fn cause_event(&mut self) {
        let at = self.rng.place(self.members.len());
        match self.rng.between(1, 10) {
            1..=5 => {
                let size = [0, 1, 1, 2, 3, 3, 3, 4, 5, 5][self.rng.place(10)];
                self.pods.declared = size.max(1);
                self.scale(size);
            }
            6 if self.pods.phases[at] == Phase::Running => {
                self.repairs.count("rolled");
                self.pods.phases[at] = Phase::Deleted(self.now);
            }
            7 => {
                let failure = [KubernetesError::Silent, KubernetesError::Gone][self.rng.place(2)](
                    String::new(),
                );
                self.pods.objects.lock().failure = Some(failure);
                self.pods.api_returns = self.now + self.rng.time(OUTAGE_MAX / 3);
                self.repairs.count("API absent");
            }
            _ => {
                let (sizes, id) = (&self.record.sizes, self.members[at].id());
                let is_only_loss =
                    self.membership.1.voters.iter().all(|it| !sizes.lost.contains(it));
                if is_only_loss && sizes.has_quorum_without(Some(id)) {
                    let is_voter = self.membership.1.voters.contains(&id);
                    self.repairs.count(if is_voter { "voter lost" } else { "other volume lost" });
                    self.lose_volume(at);
                }
            }
        }
    }

    fn scale(&mut self, size: usize) {
        self.record.trace.note(self.now, || format!("the size is {size}"));
        self.pods.objects.lock().replicas = size;
        self.pods.next_operation = self.now.max(self.plan.trouble) + OPERATE_AFTER;
    }

    fn lose_volume(&mut self, at: usize) {
        self.crash(at);
        self.pods.phases[at] = Phase::Absent;
        self.pods.objects.lock().claims.remove(&at);
        let mut state = self.repairs.instances[at].machine.state();
        state.files.clear();
        if state.volume.take().is_some() {
            drop(state);
            self.record.trace.note(self.now, || format!("pod {at} loses its volume"));
            self.record.sizes.lost.insert(self.members[at].id());
        }
    }

    /// Does what the controller and the kubelet do.
    fn step_phase(&mut self, at: usize, is_wanted: bool, has_faults: bool) {
        let (now, runs) = (self.now, self.repairs.instances[at].process.is_some());
        let phase = match self.pods.phases[at] {
            Phase::Absent if is_wanted => {
                let is_late = has_faults && self.rng.chance(120);
                Phase::Pending(
                    now + self.rng.time(if is_late { OUTAGE_MAX } else { KUBELET_DELAY_MAX }),
                )
            }
            Phase::Pending(_) if !is_wanted => Phase::Absent,
            Phase::Pending(at) if at <= now || !has_faults => Phase::Running,
            Phase::Running if !is_wanted => Phase::Deleted(now + self.rng.time(KUBELET_DELAY_MAX)),
            Phase::Deleted(at) if at <= now => {
                let dies_first = has_faults && self.rng.chance(150);
                Phase::Terminating(if dies_first { now } else { now + GRACE })
            }
            Phase::Terminating(at) if at <= now || !runs => Phase::Absent,
            _ => return,
        };
        self.record.trace.note(now, || format!("pod {at} is {phase:?}"));
        self.pods.phases[at] = phase;
        match (phase, &self.repairs.instances[at].process) {
            (Phase::Running, _) => {
                self.pods.objects.lock().claims.insert(at);
                self.launch_pod(at);
            }
            (Phase::Terminating(_), Some(process)) if self.members[at].replica().is_some() => {
                process.terminate();
            }
            (Phase::Terminating(_) | Phase::Absent, Some(_)) => self.crash(at),
            _ => {}
        }
    }

    fn step_pod(&mut self, at: usize, has_faults: bool) -> Result<(), String> {
        let Instance { machine, process, .. } = &mut self.repairs.instances[at];
        let Some(stages) = process.as_mut().and_then(Process::step) else { return Ok(()) };
        let machine = machine.clone();
        machine.state().has_faults = has_faults && self.plan.crash_after_vote > 0;
        let actions = std::mem::take(&mut machine.state().actions);
        actions.iter().try_for_each(|action| self.check_action(at, action))?;
        if machine.state().is_off || has_faults && self.rng.chance(CRASH_CHANCE) {
            drop(stages);
            self.restart(at);
            return Ok(());
        }
        for stage in stages {
            match stage {
                Stage::Opened(parts) => {
                    let id = parts.replica.identity().member;
                    self.record.trace.note(self.now, || format!("{id} starts in pod {at}"));
                    self.members[at].run(*parts, machine.volume().expect("it is open"));
                }
                Stage::Refused(report) => {
                    self.record.trace.note(self.now, || format!("pod {at} exits: {report:?}"));
                    self.restart(at);
                }
                Stage::Closing(report) => {
                    self.record.trace.note(self.now, || format!("pod {at} stops: {}", report.what));
                    self.members[at].stop();
                }
            }
        }
        Ok(())
    }

    fn check_action(&mut self, at: usize, action: &Action) -> Result<(), String> {
        self.record.trace.note(self.now, || format!("pod {at} acts: {action:?}"));
        let id = self.members[at].id();
        let is_member = self.membership.1.voters.contains(&id);
        match action {
            Action::Bootstrapped if 0 < self.membership.0.0 || at != 0 => {
                return Err(format!("pod {at} bootstraps a second cluster"));
            }
            Action::Discarded(_) if is_member => return Err(format!("voter {id} is set aside")),
            Action::Discarded(_) => self.repairs.count("set aside"),
            Action::Created(member) => {
                self.repairs.count("joined");
                self.record.sizes.on_created(*member)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Scales as a pod advises, and back to the declared size once the members have followed.
    fn follow_advice(&mut self, size: usize) {
        let processes = self.repairs.instances.iter().flat_map(|instance| &instance.process);
        let hints = processes.filter_map(Process::wait).map(|wait| wait.hint);
        let advised = hints.filter_map(|it| it.split_once("--replicas ")?.1[..1].parse().ok());
        match advised.max().filter(|advised| size < *advised) {
            Some(advised) => {
                self.repairs.count("advice followed");
                self.scale(advised);
            }
            None if size != self.pods.declared && (size == 0 || self.has_size(size)) => {
                self.scale(self.pods.declared);
            }
            None => self.pods.next_operation = self.now + OPERATE_AFTER / 10,
        }
    }

    /// Tells whether the members are the running pods of the declared size, and all vote.
    pub(super) fn has_declared_size(&self) -> bool {
        self.pods.objects.lock().replicas == self.pods.declared && self.has_size(self.pods.declared)
    }

    fn has_size(&self, size: usize) -> bool {
        let (_, membership) = &self.membership;
        let is_done = |(at, member): (usize, &crate::member::Member)| match self.pods.phases[at] {
            Phase::Running => member.replica().is_some_and(|replica| {
                membership.voters.contains(&member.id())
                    && replica.reader().membership() == *membership
                    && replica.status().leader.is_some()
            }),
            phase => phase == Phase::Absent && size <= at,
        };
        membership.voters.len() == size
            && membership.learners.is_empty()
            && self.members.iter().enumerate().all(is_done)
    }

    /// Loses the volumes of all pods below a size, while a pod above it has one. The pods must not
    /// bootstrap, and must name a size that includes that volume.
    pub(super) fn lose_first_volumes(&mut self) -> Result<(), String> {
        let has_data = |instance: &Instance| instance.machine.exists(MemberPath::Log);
        let Some(last @ 1..) = self.repairs.instances.iter().rposition(has_data) else {
            return Ok(());
        };
        let size = 1 + self.rng.place(last);
        for at in self.places() {
            self.crash(at);
            self.pods.phases[at] = Phase::Absent;
        }
        (0..size).for_each(|at| self.lose_volume(at));
        self.record.sizes.lost.clear();
        self.scale(size);
        self.repairs.count("first volumes lost");
        self.until("an empty pod names no size", &|world| {
            let wait = world.repairs.instances[0].process.as_ref().and_then(Process::wait);
            wait.is_some_and(|wait| wait.reason.contains("it needs a size of"))
        })
    }
}
