//! Creates a store, and opens one from its rows.
//!
//! The index is rebuilt by one scan over all rows. After a crash the rows are exactly as some entry
//! left them, so nothing is ever repaired here: a store with an invalid row is refused.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::alarm::Alarms;
use super::apply::{Options, Store};
use super::auth::AuthStore;
use super::compaction::PurgeQueue;
use super::index::load::{Workers, load};
use super::lease::Leases;
use super::members::{self, Genesis, Members};
use super::outcome::StoreDamage;
use super::rows::reading::WholeRows;
use super::schema::{
    ALARMS, AUTH, FIRST_FORMAT, FORMAT, LEASES, MEMBERS, META, VALUES, decode_i64, decode_pair,
    encode_pair, format_number, meta, signed,
};
use super::stock::Release;
use super::view::{PublishedPosition, SharedStore, State};
use crate::budget;
use crate::engine::{Batch, Engine, Family};
use kat_proto::ids::{ClusterId, LogIndex, Term};

/// The revision of a new keyspace, before any write.
pub(super) const FIRST_REVISION: i64 = 1;
/// The compact revision of a store that was never compacted, as in etcd.
pub(super) const NEVER_COMPACTED: i64 = -1;
/// etcd's default quota, in bytes.
const QUOTA_DEFAULT: i64 = 2 << 30;

/// The page size of etcd's database file, to which sizes are rounded up.
const PAGE_BYTES: i64 = 4096;
/// The size of an empty etcd database file.
const EMPTY_DATABASE_BYTES: i64 = 5 * PAGE_BYTES;
/// The bytes that each lease counts against the quota.
const LEASE_BYTES: i64 = 64;

impl State {
    /// Returns the logical bytes in use, rounded up to whole pages. The size is equal on all
    /// members that have purged the same rows.
    pub(super) fn bytes_in_use(&self) -> i64 {
        let rows = signed(self.keyspace.bytes() as u64);
        let leases = signed(self.leases.len() as u64) * LEASE_BYTES;
        let bytes = EMPTY_DATABASE_BYTES + rows + leases;
        (bytes + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES
    }
}

impl Store {
    /// Whether the engine holds a store.
    pub fn exists(engine: &dyn Engine) -> bool {
        engine.get(META, meta::FORMAT).is_some()
    }

    /// Returns the kat version that introduced the store's format, if this build cannot read that
    /// format.
    pub fn newer_writer(engine: &dyn Engine) -> Option<String> {
        let format = engine.get(META, meta::FORMAT).and_then(|row| format_number(&row))?;
        let writer = engine.get(META, meta::WRITER).unwrap_or_default();
        (format > FORMAT).then(|| String::from_utf8_lossy(&writer).into_owned())
    }

    /// Reads the applied index from the engine of a store, without opening or checking the store.
    pub(crate) fn applied_in(engine: &dyn Engine) -> Option<LogIndex> {
        let (applied, _) = decode_pair(&engine.get(META, meta::APPLIED)?)?;
        Some(LogIndex(applied.cast_unsigned()))
    }

    /// Writes the rows of a new store, and makes them durable.
    pub fn found(engine: &dyn Engine, genesis: &Genesis) {
        assert!(!Store::exists(engine), "a store is founded once");
        let mut batch = Batch::default();
        write_initial_rows(genesis, FIRST_REVISION, &mut batch);
        engine.write(batch);
        engine.flush();
    }

    /// Opens a store, and reads its index into memory.
    ///
    /// # Errors
    /// A row is missing or invalid.
    pub fn open(engine: Arc<dyn Engine>, options: &Options) -> Result<Store, StoreDamage> {
        Store::open_with(engine, options, |worker| worker())
    }

    /// Opens a store like [`Store::open`], and builds the index on the threads of `workers`.
    pub(crate) fn open_with(
        engine: Arc<dyn Engine>,
        options: &Options,
        workers: Workers,
    ) -> Result<Store, StoreDamage> {
        Ok(Store::inspect(&*engine, options, workers)?.into_store(engine))
    }

    /// Loads and validates a store's rows without opening the store, so the engine may be
    /// read-only. Large values that are stored separately are not read.
    pub(crate) fn inspect(
        engine: &dyn Engine,
        options: &Options,
        workers: Workers,
    ) -> Result<LoadedStore, StoreDamage> {
        let rows = RowLoader(engine);
        rows.check_format()?;
        let (applied, term) = rows.required(meta::APPLIED, decode_pair)?;
        let revision = rows.required(meta::REVISION, decode_i64)?;
        let scheduled = rows.optional(meta::SCHEDULED, decode_i64)?.unwrap_or(NEVER_COMPACTED);
        let finished = rows.optional(meta::FINISHED, decode_i64)?.unwrap_or(NEVER_COMPACTED);
        let has_leftovers =
            rows.optional(meta::LEFTOVERS, decode_i64)?.is_some_and(|left| left != 0);
        let allocated = rows.optional(meta::ALLOCATED, decode_i64)?.unwrap_or(0);
        let mut leases = Leases::default();
        rows.each(LEASES, |key, row| leases.load(key, row))?;
        let cache_bytes = budget::scaled(options.cache_bytes);
        let keyspace = load(engine, (revision, cache_bytes), &mut leases, workers)?;
        let applied = LogIndex(applied.cast_unsigned());
        let mut state = State {
            keyspace,
            leases,
            alarms: rows.alarms()?,
            accounts: rows.accounts()?,
            members: rows.members()?,
            stock: Release::load(engine),
            finished,
            published: PublishedPosition { applied, revision, compacted: scheduled },
            allocated,
        };
        state.allocated = allocated.max(state.bytes_in_use());
        let quota = if options.quota_bytes == 0 { QUOTA_DEFAULT } else { options.quota_bytes };
        let jobs =
            PurgeQueue::new(scheduled, finished, has_leftovers, options.compaction_rows.max(1));
        Ok(LoadedStore { position: (applied, Term(term.cast_unsigned())), state, quota, jobs })
    }
}

/// The loaded and checked in-memory state of a store, not yet attached to an engine.
pub(crate) struct LoadedStore {
    /// The index and term of the last applied entry.
    pub(crate) position: (LogIndex, Term),
    state: State,
    quota: i64,
    jobs: PurgeQueue,
}

impl LoadedStore {
    /// Verifies the large values that are stored separately, unless they total more than
    /// `bytes_max`.
    pub(crate) fn check_values(
        &self,
        engine: &dyn Engine,
        bytes_max: u64,
    ) -> Result<(), StoreDamage> {
        if bytes_max == u64::MAX {
            // Scan deleted values too: no stub refers to them, but their damage fails an SST
            // rewrite.
            engine.scan_long(VALUES, &[], None, &mut |_, _| ControlFlow::Continue(()));
        }
        if !(1..=bytes_max).contains(&self.state.keyspace.split.whole) {
            return Ok(());
        }
        WholeRows::Live(engine).try_scan((&[], None), None, &mut |_, _| ControlFlow::Continue(()))
    }

    /// Creates the store. `engine` must hold the rows that were inspected.
    pub(crate) fn into_store(self, engine: Arc<dyn Engine>) -> Store {
        Store::new(Arc::new(SharedStore::new(engine, self.quota, self.state)), self.jobs)
    }
}

/// Changes the cluster ID of a store that is not open, durably.
pub fn rename_cluster(engine: &dyn Engine, cluster: ClusterId) {
    let mut batch = Batch::default();
    batch.put(META, meta::CLUSTER, &cluster.0.to_be_bytes());
    engine.write(batch);
    engine.flush();
}

/// Writes the rows that every store needs: format, cluster ID, applied index, revision and members.
pub(super) fn write_initial_rows(genesis: &Genesis, revision: i64, batch: &mut Batch) {
    batch.put(META, meta::FORMAT, &FIRST_FORMAT.to_be_bytes());
    batch.put(META, meta::CLUSTER, &genesis.cluster.0.to_be_bytes());
    let place = encode_pair(genesis.index.0.cast_signed(), genesis.term.0.cast_signed());
    batch.put(META, meta::APPLIED, &place);
    batch.put(META, meta::REVISION, &revision.to_be_bytes());
    for member in &genesis.members {
        members::write(member, batch);
    }
}

/// A loader of the metadata, alarm, auth and member rows in an engine.
struct RowLoader<'a>(&'a dyn Engine);

impl RowLoader<'_> {
    fn check_format(&self) -> Result<(), StoreDamage> {
        let format = self.required(meta::FORMAT, format_number)?;
        if (FIRST_FORMAT..=FORMAT).contains(&format) {
            return Ok(());
        }
        Err(StoreDamage(format!("format {format} is not supported")))
    }

    fn optional<T>(
        &self,
        name: &[u8],
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, StoreDamage> {
        let Some(row) = self.0.get(META, name) else { return Ok(None) };
        let value = read(&row);
        let bad = || StoreDamage(format!("bad row {:?}", String::from_utf8_lossy(name)));
        value.ok_or_else(bad).map(Some)
    }

    fn required<T>(
        &self,
        name: &[u8],
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, StoreDamage> {
        let gone = || StoreDamage(format!("no row {:?}", String::from_utf8_lossy(name)));
        self.optional(name, read)?.ok_or_else(gone)
    }

    /// Visits the rows of a column family, and stops at the first error.
    fn each(
        &self,
        family: Family,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StoreDamage>,
    ) -> Result<(), StoreDamage> {
        let mut outcome = Ok(());
        self.0.scan(family, &[], None, &mut |key, row| {
            outcome = visit(key, row);
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        outcome
    }

    fn alarms(&self) -> Result<Alarms, StoreDamage> {
        let mut alarms = Alarms::default();
        self.each(ALARMS, |key, _| alarms.load(key))?;
        Ok(alarms)
    }

    fn accounts(&self) -> Result<AuthStore, StoreDamage> {
        let mut accounts = AuthStore::default();
        self.each(AUTH, |key, row| accounts.load(key, row))?;
        accounts.rebuild_permissions();
        Ok(accounts)
    }

    fn members(&self) -> Result<Members, StoreDamage> {
        let mut members = Members::default();
        self.each(MEMBERS, |key, row| members.load(key, row))?;
        if let Some(version) = self.0.get(META, meta::VERSION) {
            members.load_version(&version);
        }
        if let Some(format) = self.0.get(META, meta::FORMAT).and_then(|row| format_number(&row)) {
            members.load_format(format);
        }
        if let Some(target) = self.0.get(META, meta::DOWNGRADE) {
            members.load_downgrade(&target);
        }
        members.is_compatible = self.0.get(META, meta::COMPATIBLE).is_some();
        Ok(members)
    }
}
