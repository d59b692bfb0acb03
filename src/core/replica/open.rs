//! Opens a member: builds its parts from the log and the store on disk.

use std::fmt::Display;
use std::io::{Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;

use super::applier::Applier;
use super::clock::Clock;
use super::counters::Counters;
use super::crash::Crash;
use super::driver::Driver;
use super::force::{force_new_cluster, replay};
use super::history::OwnHistory;
use super::inbox::Inbox;
use super::journal::Journal;
use super::leases::lessor::Lessor;
use super::marks::Scrubs;
use super::migration::Migration;
use super::options::Options;
use super::progress::Progress;
use super::proposals::admission::Admission;
use super::proposals::pending::Pending;
use super::queue::Queue;
use super::reads::groups::ReadGroups;
use super::replica::Replica;
use super::shared::{OnlyMember, Shared};
use super::status::Status;
use super::tokens::Tokens;
use super::watchers::Watchers;
use super::workers::on_all_cores;
use crate::consensus::{self, Committed, Core, History, Identity, Log, Role};
use crate::engine::{Damage, Engine, Generations, engine_failure};
use crate::store::stock::Limits;
use crate::store::{self, Genesis, ImportAs, Imported, Inspected, Reader, Store};
use kat_proto::ids::{ClusterId, LogIndex, Term};
use kat_proto::report::{Kind, Report, newer};

/// Where the log of every cluster begins: behind the founding.
pub const GENESIS: (LogIndex, Term) = (LogIndex(1), Term(1));

/// A start checks large values if they have at most so many bytes, and else leaves them to scrubs.
const CHECKED_BYTES_MAX: u64 = 128 << 20;

/// The engines of a member.
#[derive(Clone)]
pub struct Engines {
    /// The raft log's.
    pub log: Arc<dyn Engine>,
    /// The state's: one is in use, and the log knows which.
    pub states: Arc<dyn Generations>,
}

/// Why a member cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    /// The log or the store is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// A newer version of kat wrote the store; this is its number.
    #[error("kat {0} wrote the store: install that version or a newer one for this member")]
    Newer(String),
}

/// Why no member can be made of a snapshot.
#[derive(Debug)]
pub enum FoundError {
    /// The state engine.
    Engine(Damage),
    /// The file.
    Snapshot(store::ImportError),
}

impl Unusable {
    /// Reports the refusal of the member in a directory.
    #[doc(hidden)]
    pub fn report(&self, place: &Path) -> Report {
        match self {
            Unusable::Damaged(why) => {
                engine_failure(&Damage::Io(format!("{}: {why}", place.display())))
            }
            Unusable::Newer(version) => newer(place.display(), version),
        }
    }
}

impl From<FoundError> for Report {
    fn from(why: FoundError) -> Report {
        match why {
            FoundError::Engine(why) => engine_failure(&why),
            FoundError::Snapshot(store::ImportError::Newer(version)) => {
                newer("the snapshot", &version)
            }
            FoundError::Snapshot(store::ImportError::Damaged(why)) => {
                let fix = "use another snapshot: nothing was changed";
                Kind::BAD_SNAPSHOT
                    .report("cannot create a store from the snapshot", fix)
                    .because(why)
            }
        }
    }
}

/// A member without threads.
pub struct Parts {
    /// The handle.
    pub replica: Replica,
    /// Feeds the driver.
    pub inbox: Inbox,
    /// Turns.
    pub driver: Driver,
    /// Applies.
    pub applier: Applier,
    /// The last entry that the store held before the log was replayed.
    pub(super) durable: LogIndex,
}

/// Writes a new member's log and store.
///
/// - The log is written last: where there is a log there is a whole member.
/// - A member that joins a cluster begins without entries and without members: it gets
///   the store of the raft leader first.
///
/// # Errors
/// The state engine cannot be made.
pub fn found(engines: &Engines, identity: Identity, genesis: &Genesis) -> Result<(), Damage> {
    Store::found(&*engines.states.open(0)?, genesis);
    if !genesis.members.is_empty() {
        History::EMPTY.write(&*engines.log, Some(genesis.index));
    }
    Log::create(&*engines.log, identity, genesis.index, genesis.term);
    Ok(())
}

/// Writes a new member's log and store, which is made of a snapshot. The log is written last.
///
/// # Errors
/// The state engine cannot be made, or the file is no snapshot.
pub fn found_from(
    engines: &Engines,
    identity: Identity,
    file: impl Read + Seek,
    import_as: &ImportAs,
) -> Result<Imported, FoundError> {
    let engine = engines.states.open(0).map_err(FoundError::Engine)?;
    let imported = Store::import(&*engine, file, import_as).map_err(FoundError::Snapshot)?;
    // A new cluster of one member has ids that no other restore gets.
    match import_as {
        ImportAs::Member(_) => begin_restored(&*engines.log, engine, identity, &imported)?,
        ImportAs::NewCluster { .. } => {
            Log::create(&*engines.log, identity, imported.index, imported.term);
        }
    }
    Ok(imported)
}

/// Writes the log of a member whose store was restored, with the history of that restore.
pub fn begin_restored(
    log: &dyn Engine,
    state: Arc<dyn Engine>,
    identity: Identity,
    imported: &Imported,
) -> Result<(), FoundError> {
    let store = Store::open(state, &store::Options::default());
    let reader = store.map_err(|why| FoundError::Snapshot(why.into()))?.reader();
    let (revision, checksum) = (imported.revision.unsigned_abs(), reader.hash().into());
    History { revision, checksum, run: 0 }.write(log, Some(imported.index));
    Log::create(log, identity, imported.index, imported.term);
    Ok(())
}

/// Gives the cluster of a member that does not run another id, and remembers the former one.
/// Members with the former id are refused from then on.
///
/// # Errors
/// A damaged log or store.
pub fn rename_cluster(engines: &Engines, cluster: ClusterId) -> Result<(), Unusable> {
    let Engines { log, states } = engines;
    let generation = consensus::generation(&**log).map_err(damaged)?;
    let state = states.open(generation).map_err(damaged)?;
    store::rename_cluster(&*state, cluster);
    // The log is written last: its id is the one that the member uses.
    consensus::rename_cluster(&**log, cluster).map_err(damaged)
}

/// Opens the log and the store that it names, and removes the other stores. No file changes before
/// both have passed all checks.
fn open_checked(
    engines: &Engines,
    options: &store::Options,
    checked_max: u64,
) -> Result<(Log, Store, u64), Unusable> {
    let ((log, store, generation), states) =
        (inspect(engines, options, checked_max)?, &engines.states);
    // First: a part of a store or of a table may have filled the disk, and opening takes space.
    states.retain(generation);
    states.remove_unfinished(generation);
    log.resume().map_err(damaged)?;
    Ok((log, store.into_store(states.open(generation).map_err(damaged)?), generation))
}

/// Does all checks of a start, on a store of any size, and changes no file.
pub fn check_engines(engines: &Engines) -> Result<(), Unusable> {
    inspect(engines, &store::Options::default(), u64::MAX).map(drop)
}

fn inspect(
    engines: &Engines,
    options: &store::Options,
    checked_max: u64,
) -> Result<(Log, Inspected, u64), Unusable> {
    let (states, generation) = (&engines.states, consensus::generation(&*engines.log));
    let generation = generation.map_err(damaged)?;
    if !states.exists(generation) {
        return Err(Unusable::Damaged(format!("{} is missing", states.place(generation))));
    }
    let state = states.inspect(generation).map_err(damaged)?;
    if let Some(writer) = Store::newer_writer(&*state) {
        return Err(Unusable::Newer(writer));
    }
    let store = Store::inspect(&*state, options, on_all_cores).map_err(damaged)?;
    let checked_max = if state.has_read_damage() { u64::MAX } else { checked_max };
    store.check_values(&*state, checked_max).map_err(damaged)?;
    drop(state);
    let (applied, term) = store.position;
    let log = Log::inspect(Arc::clone(&engines.log), applied, Some(term)).map_err(damaged)?;
    Ok((log, store, generation))
}

/// Checks a log that has a gap against its store, and makes it writable.
pub fn skip_gap(engines: &Engines) -> Result<(), Unusable> {
    open_checked(engines, &store::Options::default(), u64::MAX).map(drop)
}

/// Applies the committed entries that follow a store, from consecutive writes to a damaged log.
pub fn apply_remains(store: &mut Store, writes: &dyn Engine, losses: &mut store::Losses) {
    let reader = store.reader();
    let is_sole_voter = || reader.voters().len() == 1;
    let mut apply = |Committed { index, term, data, .. }| {
        losses.check_entry(&reader, index, &data);
        store.apply(index, term, &data);
        is_sole_voter()
    };
    consensus::replay_remains(writes, reader.applied(), is_sole_voter(), &mut apply);
}

/// Starts raft behind the last applied entry.
fn start_core(log: Log, applied: LogIndex, options: &Options) -> Core {
    let core_options = consensus::Options {
        election_ticks: options.timings.election_ticks,
        heartbeat_ticks: 1,
        election_ticks_exact: options.election_ticks_exact,
        applied,
        retention: options.retention,
    };
    let mut core = Core::new(log, &core_options);
    if core.is_sole_voter() {
        core.campaign();
    } else if options.advances_election {
        core.advance_election();
    }
    core
}

/// Opens the log and the store, and applies the entries that are known to be committed, one at a
/// time, so that no queue ever holds them.
fn load(
    engines: &Engines,
    options: &store::Options,
    limits: Limits,
    checked_max: u64,
) -> Result<Loaded, Unusable> {
    let (mut log, mut store, generation) = open_checked(engines, options, checked_max)?;
    store.set_etcd_limits(limits);
    let reader = store.reader();
    let (durable, journal) = (reader.applied(), Journal::default());
    log.set_members(&reader.voters(), &[]);
    let applied = (durable, log.term_at(durable).map_err(damaged)?);
    let mut applied = replay(&log, (&mut store, &journal), applied).map_err(damaged)?;
    // A sole voter writes its commit index lazily.
    if reader.voters() == [log.identity().member] {
        log.commit_all();
        applied = replay(&log, (&mut store, &journal), applied).map_err(damaged)?;
    }
    Ok(Loaded { log, store, journal, generation, durable, applied })
}

/// A log, and a store with the committed entries of that log.
struct Loaded {
    log: Log,
    store: Store,
    journal: Journal,
    generation: u64,
    /// The last entry that the store held on disk.
    durable: LogIndex,
    /// The last entry that it holds now.
    applied: (LogIndex, Term),
}

fn damaged(why: impl Display) -> Unusable {
    Unusable::Damaged(why.to_string())
}

/// The data of a member that does not run.
pub struct Stopped {
    /// Every write that may have been acknowledged, and the committed membership.
    pub reader: Reader,
    /// The ids of the member and its cluster.
    pub identity: Identity,
    /// The term that the member is in.
    pub term: Term,
}

/// Reads a copy of a member's engines. The copy must not be started afterwards: its store holds
/// entries that may not be committed.
pub fn read_stopped(engines: &Engines, options: &store::Options) -> Result<Stopped, Unusable> {
    let Loaded { mut log, mut store, applied, .. } =
        load(engines, options, Limits::default(), u64::MAX)?;
    log.commit_tail();
    let replayed = log.replay(applied.0, &mut |Committed { index, term, data, change }| {
        // The committed membership decides whether the cluster has a quorum.
        let data = if change.is_some() { Bytes::new() } else { data };
        store.apply(index, term, &data);
    });
    replayed.map_err(damaged)?;
    store.catch_up();
    Ok(Stopped { reader: store.reader(), identity: log.identity(), term: log.current_term() })
}

/// Applies the committed entries of a member that does not run, and flushes its store.
pub(super) fn apply_committed(engines: &Engines) -> Result<(), Unusable> {
    load(engines, &store::Options::default(), Limits::default(), u64::MAX)?.store.reader().flush();
    Ok(())
}

/// Opens a member, with every entry applied that its log knows to be committed.
///
/// # Errors
/// A damaged log or store.
pub fn open(engines: Engines, clock: Arc<dyn Clock>, options: &Options) -> Result<Parts, Unusable> {
    open_with_limits(engines, clock, options, Limits::default())
}

/// Does the same as [`open`], with the limits for entries of etcd.
pub(super) fn open_with_limits(
    engines: Engines,
    clock: Arc<dyn Clock>,
    options: &Options,
    etcd_limits: Limits,
) -> Result<Parts, Unusable> {
    // A forced start removes the members that could repair this one.
    let checked_max = if options.force_new_cluster { u64::MAX } else { CHECKED_BYTES_MAX };
    let Loaded { mut log, mut store, journal, generation, durable, applied: mut place } =
        load(&engines, &options.store, etcd_limits, checked_max)?;
    if options.force_new_cluster {
        place = force_new_cluster(&mut log, (&mut store, &journal), place).map_err(damaged)?;
    }
    let (reader, identity, boot) = (store.reader(), log.identity(), log.boot());
    store.catch_up();
    let members = reader.membership();
    log.set_members(&members.voters, &members.learners);
    let core = start_core(log, place.0, options);
    let inbox = Inbox::new(core.is_sole_voter());
    // Other members hear of it before the first turn.
    let Role { term, last, .. } = core.role();
    let shared = Arc::new(Shared {
        identity,
        former_clusters: consensus::former_clusters(&*engines.log),
        history: OwnHistory::read(&engines.log),
        boot,
        migration: Migration::new(identity.member, boot, &engines.log),
        timings: options.timings,
        request_bytes_max: options.request_bytes_max,
        clock,
        store_options: options.store.clone(),
        generations: engines.states,
        generation: AtomicU64::new(generation),
        last_generation: AtomicU64::new(generation),
        inbox: inbox.clone(),
        committed: Queue::new(),
        admission: Admission::new(),
        write_meter: <_>::default(),
        pending: Pending::new(),
        progress: Progress::new(place.0, place.1),
        read_groups: ReadGroups::default(),
        lessor: Lessor::new(reader.leases()),
        journal,
        scrubs: Scrubs::new(&engines.log),
        tokens: Tokens::default(),
        watchers: Watchers::new(reader.clone()),
        counters: Counters::new(),
        status: Mutex::new(Status { term, last, ..Status::default() }),
        only_member: OnlyMember::new(),
        crash: Crash::default(),
        settling: Mutex::default(),
        reader,
    });
    Ok(Parts {
        replica: Replica::new(shared.clone()),
        inbox,
        driver: Driver::new(core, shared.clone()),
        applier: Applier::new(store, shared, options),
        durable,
    })
}
