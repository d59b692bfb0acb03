//! [`Machine`]: the simulated [`Host`], which outlives its processes.
//!
//! Blocking work takes time, and may hang. The power may go before any write.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_trait::async_trait;
use kat_core::engine::{Generations as _, Panic, ScrubError};
use kat_core::replica::repair::Fault;
use kat_core::replica::{Clock, Engines, GENESIS, Identity, Replica, ScrubResult, set_first_boot};
use kat_core::store::ScrubMark;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::report::{Kind, Report, damaged};
use kat_upkeep::{Files, Host, MemberPath};
use parking_lot::{Mutex, MutexGuard};

use super::row::{self, RIGHT, WRONG};
use crate::clock::SetClock;
use crate::rng::Rng;
use crate::volume::Volume;

/// Writes before which the power goes, and work that hangs, in thousandths.
const POWER_CUT_CHANCE: u64 = 40;
const HANG_CHANCE: u64 = 15;
const HANG_MAX: Duration = Duration::from_secs(45);
const WORK_MAX: Duration = Duration::from_millis(30);

/// One machine.
pub struct Machine {
    /// Its peer URL.
    pub url: String,
    /// Its clock.
    pub clock: Arc<SetClock>,
    state: Mutex<State>,
}

/// The disk of a machine, and its faults.
pub struct State {
    /// The generator of its delays and faults.
    pub rng: Rng,
    /// The log and the stores, unless they are gone.
    pub volume: Option<Volume>,
    /// The side files.
    pub files: BTreeMap<MemberPath, Vec<u8>>,
    /// A bad block that only a scrub meets, and the generation of the store at that time.
    pub bad_block: Option<(Fault, u64)>,
    /// The writes that the procedures can make.
    pub room: Room,
    /// Whether work may hang, and the power go.
    pub has_faults: bool,
    /// Blocking work stands still until then.
    pub hangs_until: Duration,
    /// Whether the power has gone; the world then ends the process.
    pub is_off: bool,
    /// The actions that the world has not checked yet.
    pub actions: Vec<Action>,
    /// The member that it has created last.
    created: Option<MemberId>,
}

/// The state of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Plenty,
    /// A new store fits only in place of the old one.
    OneStore,
    /// Only side files fit.
    Full,
    ReadOnly,
}

/// An action of a member that could do harm.
#[derive(Debug)]
pub enum Action {
    Discarded(Files),
    Created(MemberId),
    Bootstrapped,
    /// It has imported the store at this URL.
    Fetched(String),
    /// It has sent a store against which it has a finding.
    SentSuspect,
}

impl Machine {
    /// A machine without faults.
    pub fn new(url: String, clock: Arc<SetClock>, volume: Volume, rng: Rng) -> Arc<Machine> {
        let state = State {
            rng,
            volume: Some(volume),
            files: BTreeMap::new(),
            bad_block: None,
            room: Room::Plenty,
            has_faults: false,
            hangs_until: Duration::ZERO,
            is_off: false,
            actions: Vec::new(),
            created: None,
        };
        Arc::new(Machine { url, clock, state: Mutex::new(state) })
    }

    /// Returns its state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns its volume.
    pub fn volume(&self) -> Option<Volume> {
        self.state().volume.clone()
    }

    /// Lets some time pass.
    pub async fn delay(&self, longest: Duration) {
        let time = self.state().rng.time(longest);
        self.clock.sleep(time).await;
    }

    /// Waits for the disk.
    pub async fn await_disk(&self) {
        self.delay(WORK_MAX).await;
        self.maybe_hang();
        while self.clock.now() < self.state().hangs_until {
            self.delay(10 * WORK_MAX).await;
        }
    }

    /// Returns the store for another member, unless the member withholds it.
    pub fn export(&self, replica: &Replica) -> Option<Vec<u8>> {
        if !replica.may_send_store() {
            return None;
        }
        self.state().actions.extend(replica.has_finding().then_some(Action::SentSuspect));
        // A changed row can spread before a scrub has seen it, which is a documented limit. Here
        // the row changes just after such a transfer.
        let store = self.volume()?.store(replica.store_generation())?;
        let (was_wrong, mut stream) = (row::change(&*store, WRONG, RIGHT), Vec::new());
        replica.reader().write_stream(&mut stream).expect("memory takes all bytes");
        if was_wrong {
            row::change(&*store, RIGHT, WRONG);
        }
        Some(stream)
    }

    /// Creates the only member of a new cluster.
    pub fn bootstrap(&self, identity: Identity, row: Member) -> Result<(), Report> {
        let mut state = self.writing()?;
        state.volume = Some(Volume::of_member(identity, vec![row], GENESIS));
        state.actions.push(Action::Bootstrapped);
        Ok(())
    }

    fn maybe_hang(&self) {
        let mut state = self.state();
        if state.has_faults && state.rng.chance(HANG_CHANCE) {
            state.hangs_until = self.clock.now() + state.rng.time(HANG_MAX);
        }
    }

    /// Returns the state for a write, unless the write fails.
    fn writing(&self) -> Result<MutexGuard<'_, State>, Report> {
        let mut state = self.state();
        let is_cut = state.has_faults && state.rng.chance(POWER_CUT_CHANCE);
        state.is_off |= is_cut;
        if state.is_off || state.room == Room::ReadOnly {
            return Err(Kind::NO_ACCESS.report("the disk takes no write", ""));
        }
        Ok(state)
    }
}

#[async_trait]
impl Host for Machine {
    fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    fn can_restart(&self) -> bool {
        true
    }

    async fn run(&self, work: Box<dyn FnOnce() + Send>) -> Result<(), Panic> {
        self.await_disk().await;
        work();
        self.delay(WORK_MAX).await;
        Ok(())
    }

    async fn scrub(
        &self,
        replica: Replica,
        mark: Option<ScrubMark>,
        _: Arc<AtomicU64>,
    ) -> ScrubResult {
        let bad = self.state().bad_block.filter(|it| it.1 == replica.store_generation());
        self.await_disk().await;
        self.delay(20 * WORK_MAX).await;
        let scrubbed = replica.scrub(mark, &mut |_| true).expect("memory does not fail");
        let flaw = Some(ScrubError::Damaged("a bad block".to_owned()));
        match bad {
            None => scrubbed,
            Some((Fault::Log, _)) => ScrubResult { log: flaw, ..scrubbed },
            Some((Fault::Store, _)) => ScrubResult { store: flaw, ..ScrubResult::default() },
        }
    }

    fn path(&self, place: MemberPath) -> PathBuf {
        format!("/{place:?}").into()
    }

    fn exists(&self, place: MemberPath) -> bool {
        let state = self.state();
        state.files.contains_key(&place) || place == MemberPath::Log && state.volume.is_some()
    }

    fn load(&self, file: MemberPath) -> io::Result<Vec<u8>> {
        self.state().files.get(&file).cloned().ok_or(io::ErrorKind::NotFound.into())
    }

    fn save(&self, file: MemberPath, content: Option<&[u8]>) -> Result<(), Report> {
        match content {
            Some(content) => self.writing()?.files.insert(file, content.to_vec()),
            None if self.exists(file) => self.writing()?.files.remove(&file),
            None => None,
        };
        Ok(())
    }

    fn check_unchanged(&self) -> Result<(), Report> {
        Ok(())
    }

    fn check_writable(&self, _: Files) -> Result<(), Report> {
        self.writing().map(drop)
    }

    fn check_room(&self, _: u64, spare: Option<Files>) -> Result<(), Report> {
        let has_store = self.volume().is_some_and(|volume| volume.states.count() > 0);
        let is_short = match self.state().room {
            Room::OneStore => has_store && spare.is_none(),
            room => room == Room::Full,
        };
        if is_short { Err(Kind::NO_SPACE.report("the disk has no room", "")) } else { Ok(()) }
    }

    fn make_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report> {
        self.check_room(bytes, spare)?;
        let needed = spare.filter(|_| self.check_room(bytes, None).is_err());
        needed.map_or(Ok(()), |files| self.set_aside(files, 0).map(drop))
    }

    fn inspect(&self) -> Result<Engines, Report> {
        self.volume().map(|volume| volume.engines()).ok_or_else(|| damaged("the log is missing"))
    }

    fn set_aside(&self, files: Files, _: i64) -> Result<Option<PathBuf>, Report> {
        let mut state = self.writing()?;
        match (files, &state.volume) {
            (Files::Store(generation), Some(volume)) => volume.states.remove(generation),
            _ => (state.volume, state.bad_block) = (None, None),
        }
        state.actions.push(Action::Discarded(files));
        Ok(None)
    }

    fn keep_new_cluster(&self) -> Result<(), Report> {
        self.set_aside(Files::Member, 0).map(drop)
    }

    fn keep_removed_member(&self) -> Result<(), Report> {
        self.set_aside(Files::Member, 0)?;
        self.state().files = [(MemberPath::Former, Vec::new())].into();
        Ok(())
    }

    fn create(&self, identity: Identity) -> Result<(), Report> {
        let mut state = self.writing()?;
        let volume = Volume::of_member(identity, Vec::new(), (LogIndex(0), Term(0)));
        // A real log counts its boots from a random number, which matters only if the id repeats.
        if state.created.replace(identity.member) == Some(identity.member) {
            set_first_boot(
                &*volume.log,
                u64::try_from(self.clock.now().as_millis()).expect("a run is short"),
            );
        }
        state.volume = Some(volume);
        state.actions.push(Action::Created(identity.member));
        Ok(())
    }
}
