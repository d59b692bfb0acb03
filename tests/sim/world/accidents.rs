//! The accidents that members repair or withstand without an operator.
//!
//! An accident happens only if the cluster still has all its data after it. No member learns of it
//! from the world: a start, a scrub or raft has to find it.

use std::collections::BTreeMap;
use std::time::Duration;

use kat_core::consensus::Log;
use kat_core::replica::repair::Fault;
use kat_core::replica::{History, Identity, Replica};
use kat_core::store::{Caller, Genesis, Reader, Request, Store};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_upkeep::{Host as _, MemberPath};

use super::World;
use super::repairs::Instance;
use crate::upkeep::row::{self, RIGHT, WRONG};
use crate::upkeep::{Machine, Process, Room, Stage};
use crate::volume::Volume;
use crate::{member, requests};

/// The member that only the earlier cluster has. A copy runs at its URL too.
const STRANGER: MemberId = MemberId(99);
/// The longest time between a backup and the roll-back, and that an original is down for its copy.
const INTERVAL_MAX: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accident {
    /// A block that only a scrub reads is damaged.
    BadBlock(Fault),
    /// A value changes in one store, with valid checksums.
    ChangedRow,
    /// The member crashes, and cannot be opened.
    Unreadable(Fault),
    /// The data directory is emptied.
    Wiped,
    /// The data directory is put back from a backup.
    RolledBack,
    /// A damaged copy of the data directory starts on another host, while the member is down.
    Copied(Fault),
    /// A forgotten host of an earlier cluster with the same ids keeps calling.
    EarlierCluster,
    /// The file system changes its state, perhaps in the middle of a repair.
    Remounted,
    /// A client fills the window of admission.
    Greedy,
}

/// All accidents, the frequent ones several times.
const ACCIDENTS: [Accident; 16] = [
    Accident::BadBlock(Fault::Store),
    Accident::BadBlock(Fault::Store),
    Accident::BadBlock(Fault::Log),
    Accident::ChangedRow,
    Accident::ChangedRow,
    Accident::Unreadable(Fault::Store),
    Accident::Unreadable(Fault::Store),
    Accident::Unreadable(Fault::Log),
    Accident::Wiped,
    Accident::RolledBack,
    Accident::Copied(Fault::Store),
    Accident::Copied(Fault::Log),
    Accident::EarlierCluster,
    Accident::Remounted,
    Accident::Remounted,
    Accident::Greedy,
];

/// An accident that is not repaired.
pub(super) struct Case {
    pub(super) accident: Accident,
    /// The member, and the generation of its store, at that time.
    before: (MemberId, u64),
    /// The backup that is still to be put back.
    backup: Option<Backup>,
    /// The last entry that a roll-back has lost.
    last: LogIndex,
}

struct Backup {
    volume: Volume,
    files: BTreeMap<MemberPath, Vec<u8>>,
    due: Duration,
}

impl Accident {
    fn hits_log(self) -> bool {
        use Accident::{BadBlock, RolledBack, Unreadable, Wiped};
        matches!(self, BadBlock(Fault::Log) | Unreadable(Fault::Log) | Wiped | RolledBack)
    }
}

impl World {
    /// Lets the next accident happen, and forgets those that are repaired.
    pub(super) fn step_accidents(&mut self) -> Result<(), String> {
        let has_faults = self.now < self.plan.trouble;
        let is_due = has_faults && self.repairs.next_accident <= self.now;
        if let Some(every) = self.plan.damage_every.filter(|_| is_due) {
            self.repairs.next_accident = self.now + self.rng.time(every);
            let at = self.rng.place(self.members.len());
            let accident = ACCIDENTS[self.rng.place(ACCIDENTS.len())];
            if self.try_accident(at, accident).is_some() {
                let (id, room) =
                    (self.members[at].id(), self.repairs.instances[at].machine.state().room);
                self.record.trace.note(self.now, || format!("{id} has {accident:?} with {room:?}"));
                self.repairs.count(&format!("{accident:?}"));
            }
        }
        for at in self.repairs.cases.keys().copied().collect::<Vec<_>>() {
            self.maybe_roll_back(at);
            if self.members[at].replica().is_some_and(|replica| self.is_over(at, replica)) {
                self.record.harm.set_unable(self.members[at].id(), false);
                self.repairs.cases.remove(&at);
            }
        }
        for instance in
            self.repairs.instances.iter().filter(|_| !has_faults && self.repairs.cases.len() < 2)
        {
            instance.machine.state().hangs_until = Duration::ZERO;
        }
        self.step_stranger()
    }

    /// Tells whether the member at a place suffers from an accident.
    pub(super) fn has(&self, at: usize, accident: Accident) -> bool {
        self.repairs.cases.get(&at).is_some_and(|case| case.accident == accident)
    }

    /// Tells whether a machine has a store with the right contents.
    pub(super) fn has_right_store(&self, at: usize) -> bool {
        let Some(volume) = self.repairs.instances[at].machine.volume() else { return false };
        let is_hit =
            |case: &Case| case.accident.hits_log() || volume.generation() == Some(case.before.1);
        let store = volume.generation().and_then(|generation| volume.store(generation));
        !self.repairs.cases.get(&at).is_some_and(is_hit)
            && store.is_some_and(|it| !row::is_wrong(&*it))
    }

    fn try_accident(&mut self, at: usize, accident: Accident) -> Option<()> {
        let (id, instance) = (self.members[at].id(), &self.repairs.instances[at]);
        let rooms = [Room::OneStore, Room::Full, Room::ReadOnly];
        let room = rooms.get(self.rng.place(10)).copied().unwrap_or(Room::Plenty);
        let (machine, replica) = (instance.machine.clone(), self.members[at].replica());
        replica.map(|it| {
            it.submit(&Caller::default(), Request::Txn(requests::swap(row::KEY, None, RIGHT)))
        });
        match accident {
            Accident::Greedy => instance.process.as_ref()?.overload(),
            Accident::EarlierCluster => {
                self.start_stranger(at, self.earlier_member(), BTreeMap::new());
            }
            Accident::Remounted => {
                machine.state().room = room;
                self.record.harm.set_unable(id, false);
            }
            _ if self.repairs.cases.contains_key(&at) || machine.exists(MemberPath::Pending) => {
                return None;
            }
            Accident::Copied(fault) => {
                let (volume, files) =
                    (replica.and(machine.volume())?.copy(), machine.state().files.clone());
                volume.damage(fault, &mut self.rng);
                self.start_stranger(at, volume, files);
                self.crash(at);
                self.fates[at].restarts = Some(self.now + self.rng.time(INTERVAL_MAX));
            }
            _ => {
                self.try_damage(at, accident)?;
                machine.state().room = room;
                self.record.harm.set_unable(id, [Room::Full, Room::ReadOnly].contains(&room));
            }
        }
        Some(())
    }

    fn try_damage(&mut self, at: usize, accident: Accident) -> Option<()> {
        let (id, machine) = (self.members[at].id(), self.repairs.instances[at].machine.clone());
        let (volume, generation) =
            (machine.volume()?, self.members[at].replica()?.store_generation());
        (!accident.hits_log() || self.may_lose_log()).then_some(())?;
        if matches!(accident, Accident::Unreadable(_) | Accident::Wiped) {
            self.restart(at);
        }
        (volume.generation() == Some(generation)).then_some(())?;
        self.sources(Some(at)).first()?.flush();
        let mut case = Case { accident, before: (id, generation), backup: None, last: LogIndex(0) };
        let mut state = machine.state();
        match accident {
            Accident::BadBlock(fault) => state.bad_block = Some((fault, generation)),
            Accident::Unreadable(fault) => volume.damage(fault, &mut self.rng),
            Accident::Wiped => (state.volume, state.files) = (None, BTreeMap::new()),
            Accident::RolledBack => {
                let due = self.now + self.rng.time(INTERVAL_MAX);
                case.backup =
                    Some(Backup { volume: volume.copy(), files: state.files.clone(), due });
            }
            _ => {
                // Two equal wrong stores would be a majority.
                let is_first = !self.places().into_iter().any(|other| self.has(other, accident));
                let store =
                    volume.store(generation).filter(|_| is_first && self.plan.changes_rows)?;
                // A member takes another value in its last write for a forked history.
                requests::is_older(self.members[at].reader()?, row::KEY).then_some(())?;
                row::change(&*store, RIGHT, WRONG).then_some(())?;
            }
        }
        if accident.hits_log() {
            self.record.harm.on_lost(id);
        }
        self.repairs.cases.insert(at, case);
        Some(())
    }

    /// Keeps a member down until all others have what it has promised, and then puts its backup
    /// back. An earlier roll-back could fork the history, which only the operator can resolve.
    fn maybe_roll_back(&mut self, at: usize) {
        let Some(backup) = &self.repairs.cases[&at].backup else { return };
        if self.now < backup.due && self.members[at].replica().is_some() {
            return;
        }
        let is_late = backup.due + INTERVAL_MAX < self.now;
        if self.repairs.instances[at].process.is_some() {
            self.crash(at);
        }
        self.fates[at].restarts = Some(self.now + INTERVAL_MAX / 10);
        let (last, term) = (self.members[at].volume().last().0, self.members[at].term());
        let has_all = |other: usize| {
            let status = self.members[other].replica().map(Replica::status);
            other == at
                || status.is_some_and(|it| it.leader.is_some() && last < it.applied)
                    && term <= self.members[other].volume().last().1
        };
        let is_safe = self.places().into_iter().all(has_all);
        let case = self.repairs.cases.get_mut(&at).expect("it has a backup");
        if let Some(backup) = case.backup.take_if(|_| is_safe || is_late).filter(|_| is_safe) {
            let mut state = self.repairs.instances[at].machine.state();
            (state.volume, state.files, case.last) = (Some(backup.volume), backup.files, last);
            drop(state);
            self.repairs.count("backup put back");
        }
    }

    fn is_over(&self, at: usize, replica: &Replica) -> bool {
        let (case, id) = (&self.repairs.cases[&at], replica.identity().member);
        let is_renewed = match case.accident {
            _ if id != case.before.0 => replica.reader().voters().contains(&id),
            Accident::RolledBack => case.backup.is_none() && case.last < replica.status().applied,
            _ => replica.store_generation() != case.before.1,
        };
        // Recorded damage of the log makes the next start replace the member.
        let is_pending = self.repairs.instances[at].machine.exists(MemberPath::Pending);
        is_renewed && !(is_pending && case.accident.hits_log())
    }

    /// Tells whether the other logs are a quorum, and all their members know who votes.
    fn may_lose_log(&self) -> bool {
        let with_logs = self.with_logs();
        let knows = |at: &usize| {
            self.members[*at].reader().is_some_and(|it| it.membership() == self.membership.1)
        };
        self.plan.members / 2 < with_logs.len() - 1 && with_logs.iter().all(knows)
    }

    fn with_logs(&self) -> Vec<usize> {
        let has_log =
            |at: &usize| self.repairs.cases.get(at).is_none_or(|it| !it.accident.hits_log());
        self.places().into_iter().filter(has_log).collect()
    }

    /// Returns the intact stores, but for one, that hold all entries which any log has cut.
    pub(super) fn sources(&self, without: Option<usize>) -> Vec<&Reader> {
        let cut = self.members.iter().filter_map(|it| it.volume().cut()).max().unwrap_or_default();
        let is_intact = |at: &usize| Some(*at) != without && !self.repairs.cases.contains_key(at);
        let intact = self.places().into_iter().filter(is_intact);
        intact.filter_map(|at| self.members[at].reader()).filter(|it| cut <= it.applied()).collect()
    }

    /// Takes back the damage of the members that still run. Their next scrub must notice that.
    pub(super) fn undo_accidents(&mut self) {
        for (at, instance) in self.repairs.instances.iter().enumerate() {
            let Some(replica) = self.members[at].replica() else { continue };
            let store = self.members[at].volume().store(replica.store_generation());
            let had_bad_block = instance.machine.state().bad_block.take().is_some();
            if store.is_some_and(|it| row::change(&*it, WRONG, RIGHT)) || had_bad_block {
                self.repairs.cases.remove(&at);
            }
        }
    }

    /// Returns the volume of a member whose cluster had the same flags, and came much further.
    fn earlier_member(&self) -> Volume {
        let served = |id| Member { client_ur_ls: vec![member::url(id)], ..member::row(id) };
        let members =
            self.plan.initial_members().into_iter().chain([STRANGER]).map(served).collect();
        let (volume, cluster) = (Volume::new(), self.plan.cluster());
        let (index, term) = (LogIndex(1 << 20), Term(1));
        let store = volume.engines().states.open(0).expect("memory has engines");
        Store::found(&*store, &Genesis { cluster, members, index, term });
        // It gets its history when it is open.
        Log::create(&*volume.log, Identity { cluster, member: STRANGER }, index, term);
        volume
    }

    fn start_stranger(&mut self, at: usize, volume: Volume, files: BTreeMap<MemberPath, Vec<u8>>) {
        let (url, clock) = (member::url(STRANGER), self.members[at].clock());
        let machine = Machine::new(url, clock, volume, self.rng.fork());
        machine.state().files = files;
        let process = Some(self.launch(&machine, at));
        self.repairs.stranger = Some(Instance { machine, process, awake: self.now });
    }

    /// Runs the process of the stranger. The transport keeps its raft apart from the cluster's.
    fn step_stranger(&mut self) -> Result<(), String> {
        let Some(Instance { machine, process, .. }) = &mut self.repairs.stranger else {
            return Ok(());
        };
        for stage in process.as_mut().and_then(Process::step).unwrap_or_default() {
            match stage {
                Stage::Opened(it) => {
                    it.replica.adopt_history(History { revision: 7, checksum: 7, run: 7 });
                }
                Stage::Refused(_) | Stage::Closing(_) => *process = None,
            }
        }
        if let Some(process) = process.as_ref().filter(|_| self.rng.chance(20)) {
            process.call(
                self.repairs.instances[self.rng.place(self.members.len())].machine.url.clone(),
            );
        }
        let action = machine.state().actions.pop();
        action.map_or(Ok(()), |it| Err(format!("a copy on another host has got so far: {it:?}")))
    }
}
