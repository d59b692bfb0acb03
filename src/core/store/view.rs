//! The state that the applier and all readers share, and the views through which
//! they read it.
//!
//! ```text
//!             revision 7       8    9   10   11
//!   readers ──────────▶│        applier ─────▶│
//!                published      entry in the making
//! ```
//!
//! The applier changes the index at once, command by command, under short locks;
//! readers look at the published revision and skip what is newer. A [`View`] pins
//! its revision: no compaction that comes later purges what the view can see, so
//! a read may let the lock go between slices. A [`ListView`] does the same for as
//! long as a client takes to receive a list. Rows that are not yet in the engine
//! are newer than anything published; only the applier meets them, and it passes
//! them along ([`Source::unwritten`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::alarm::Alarms;
use super::auth::Accounts;
use super::body;
use super::cost::prices::Cost;
use super::index::keyspace::{Keyspace, Pick};
use super::key_range::KeyRange;
use super::lease::Leases;
use super::members::Members;
use super::outcome::Kept;
use super::pins::Pins;
use super::rejection::Rejection;
use super::rows::reading::damaged;
use super::schema::{ALL_CONVERTED, META, Version, format_number, meta};
use super::stock::Release;
use super::usage::policy::Policy;
use super::work::Work;
use crate::engine::Engine;
use kat_proto::ids::LogIndex;
use kat_proto::mvccpb::KeyValue;

/// Rows and bytes that are fetched at once. The engine has a copy of them meanwhile.
const FETCH_MAX: usize = 128;
const FETCH_BYTES_MAX: usize = 256 << 10;

/// Splits keys into the parts whose rows are fetched together.
pub(super) fn parts(mut picks: &mut [Pick]) -> impl Iterator<Item = &mut [Pick]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |pick: &&Pick| {
            let is_in = bytes < FETCH_BYTES_MAX;
            bytes += pick.row_len();
            is_in
        };
        let count = picks.iter().take(FETCH_MAX).take_while(fits).count();
        picks.split_off_mut(..count).filter(|part| !part.is_empty())
    })
}

/// Asked between the slices of a long read, while it holds no lock: whether the
/// caller still waits for the answer. It may block, so that other reads have their
/// turn. A read that may not go on ends early, and its answer means nothing.
pub type Pace = dyn Fn() -> bool + Send + Sync;

/// A store, as its applier and its readers hold it.
///
/// - Locks are taken in the order of the fields.
pub(super) struct Shared {
    pub(super) engine: Arc<dyn Engine>,
    /// The quota in bytes; 0 or less is none.
    pub(super) quota: AtomicI64,
    /// Whether accounts are enforced: every call reads it, so it needs no lock.
    pub(super) is_auth_on: AtomicBool,
    /// Whether any member is a learner: every call asks, and most clusters have none.
    pub(super) has_learner: AtomicBool,
    /// Whether stock etcd may be a member, as of the last published entry.
    pub(super) is_compatible: AtomicBool,
    /// Counts the bounded steps in which entries are applied.
    pub(super) steps: AtomicU64,
    /// Whether `policy` has any quota: every write asks.
    pub(super) has_policy: AtomicBool,
    /// Whether all large rows are split.
    pub(super) is_converted: AtomicBool,
    /// Whether their conversion waits for disk space.
    pub(super) conversion_waits: AtomicBool,
    /// Held during a slice of a purge, so that the conversion writes no purged row again.
    pub(super) purging: Mutex<()>,
    /// The quotas of prefixes on this member.
    pub(super) policy: RwLock<Policy>,
    pub(super) state: RwLock<State>,
    pub(super) hashes: Mutex<Kept>,
    pub(super) pins: Mutex<Pins>,
    /// Of the last entry that has kept no events for some keys: the first and the last of them.
    pub(super) eventless: Mutex<Option<(Bytes, Bytes)>>,
}

/// The store that readers look at: a snapshot puts another one in its place. What was
/// begun before goes on with the old one.
pub(super) type Current = ArcSwap<Shared>;

/// All that is in memory.
pub(super) struct State {
    pub(super) keyspace: Keyspace,
    pub(super) leases: Leases,
    pub(super) alarms: Alarms,
    pub(super) accounts: Accounts,
    pub(super) members: Members,
    /// The release of stock etcd whose rules apply to the entries in etcd's form.
    pub(super) stock: Option<Release>,
    /// How far purged space was given back.
    pub(super) finished: i64,
    pub(super) published: Published,
    /// Bytes in use at their highest.
    pub(super) allocated: i64,
}

/// What readers see: as of the end of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Published {
    pub(super) applied: LogIndex,
    pub(super) revision: i64,
    pub(super) compacted: i64,
}

impl Published {
    /// The revision that a request means: zero or less is the newest.
    pub(super) fn resolve(&self, revision: i64) -> Result<i64, Rejection> {
        match revision {
            ..=0 => Ok(self.revision),
            _ if revision > self.revision => Err(Rejection::FutureRevision),
            _ if revision < self.compacted => Err(Rejection::Compacted { oldest: self.compacted }),
            _ => Ok(revision),
        }
    }
}

impl Shared {
    /// A new store's.
    pub(super) fn new(engine: Arc<dyn Engine>, quota: i64, state: State) -> Shared {
        let converted = engine.get(META, meta::CONVERTED);
        Shared {
            engine,
            is_converted: AtomicBool::new(converted.is_some_and(|it| it == ALL_CONVERTED)),
            conversion_waits: AtomicBool::new(false),
            purging: Mutex::default(),
            quota: AtomicI64::new(quota),
            is_auth_on: AtomicBool::new(state.accounts.is_on()),
            has_learner: AtomicBool::new(state.members.has_learner()),
            is_compatible: AtomicBool::new(state.members.is_compatible),
            steps: AtomicU64::new(0),
            has_policy: AtomicBool::new(false),
            policy: RwLock::default(),
            state: RwLock::new(state),
            hashes: Mutex::new(Kept::default()),
            pins: Mutex::new(Pins::default()),
            eventless: Mutex::default(),
        }
    }

    /// Pins a revision, which must be published and readable; the caller holds
    /// a lock of the state, so that no compaction comes in between.
    pub(super) fn pin(self: &Arc<Shared>, published: Published, at: i64) -> View {
        self.pins.lock().add_view(at);
        View { shared: Arc::clone(self), published, at, pace: None }
    }

    /// The format in the rows, which lags that in memory while an entry is applied.
    pub(super) fn written_format(&self) -> Option<u32> {
        self.engine.get(META, meta::FORMAT).and_then(|row| format_number(&row))
    }

    /// Whether the rows take more than a percentage of the quota.
    pub(super) fn exceeds(&self, percent: i64) -> bool {
        let quota = self.quota.load(Ordering::Relaxed);
        quota > 0 && self.state.read().in_use() > quota / 100 * percent
    }

    /// Counts a step of the applier, which is the only writer of the number.
    pub(super) fn step(&self) {
        self.steps.store(self.steps.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// The newest state, with the changes of the entry that is being applied; only the
    /// applier may ask for it.
    pub(super) fn tip<'a>(&'a self, work: &'a Work) -> Source<'a> {
        self.step();
        Source { shared: self, unwritten: &work.unwritten, at: TIP, pace: None }
    }

    /// Pins the revision that a request means.
    pub(super) fn view(self: &Arc<Shared>, revision: i64) -> Result<View, Rejection> {
        let state = self.state.read();
        let at = state.published.resolve(revision)?;
        Ok(self.pin(state.published, at))
    }
}

/// The store at a revision, for as long as this lives.
pub(crate) struct View {
    shared: Arc<Shared>,
    pub(super) published: Published,
    pub(super) at: i64,
    pub(super) pace: Option<Arc<Pace>>,
}

impl View {
    /// What it is a view of.
    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Where its rows come from.
    pub(super) fn source(&self) -> Source<'_> {
        let pace = self.pace.as_deref();
        Source { shared: &self.shared, unwritten: &[], at: self.at, pace }
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.shared.pins.lock().remove_view(self.at);
    }
}

/// The store at the revision of a list, until the list is sent or lost.
pub(super) struct ListView {
    shared: Arc<Shared>,
    at: i64,
}

impl ListView {
    /// Keeps what a view can see.
    pub(super) fn new(view: &View) -> ListView {
        view.shared.pins.lock().add_list(view.at);
        ListView { shared: Arc::clone(&view.shared), at: view.at }
    }

    /// Begins to read some of it.
    pub(super) fn read(&self) -> Result<ListRead, Rejection> {
        if self.shared.pins.lock().begin_read(self.at) {
            return Ok(ListRead { shared: Arc::clone(&self.shared), at: self.at });
        }
        Err(Rejection::Compacted { oldest: self.shared.state.read().published.compacted })
    }
}

impl Drop for ListView {
    fn drop(&mut self) {
        self.shared.pins.lock().remove_list(self.at);
    }
}

/// A list that is being read.
pub(super) struct ListRead {
    shared: Arc<Shared>,
    at: i64,
}

impl ListRead {
    /// Where its rows come from.
    pub(super) fn source(&self) -> Source<'_> {
        Source { shared: &self.shared, unwritten: &[], at: self.at, pace: None }
    }
}

impl Drop for ListRead {
    fn drop(&mut self) {
        self.shared.pins.lock().end_read(self.at);
    }
}

/// The newest state, which only the applier may ask for.
const TIP: i64 = i64::MAX;

/// A revision to read at, and where its rows are.
///
/// - A reader has pinned the revision; only the applier reads without a pin.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) shared: &'a Shared,
    /// Rows on their way to the engine, ascending.
    pub(super) unwritten: &'a [(Version, Bytes)],
    pub(super) at: i64,
    /// `None` for reads that always come to their end.
    pub(super) pace: Option<&'a Pace>,
}

impl Source<'_> {
    /// Whether a long read is to go on; asked without a lock.
    pub(super) fn goes_on(&self) -> bool {
        self.step();
        self.pace.is_none_or(|pace| pace())
    }

    /// Counts a step if the applier reads.
    fn step(&self) {
        if self.at == TIP {
            self.shared.step();
        }
    }

    /// One key.
    pub(super) fn pick(&self, key: &[u8]) -> Option<Pick> {
        Cost::count(|done| done.looks += 1);
        self.shared.state.read().keyspace.pick(key, self.at)
    }

    /// How many keys live in a range; `None` if that takes a walk, because the
    /// revision is history or a very large entry is being applied.
    pub(super) fn count(&self, range: &KeyRange) -> Option<i64> {
        let state = self.shared.state.read();
        if self.at < state.published.revision || state.keyspace.lacks_flips {
            return None;
        }
        Some(if range.is_empty() { 0 } else { state.keyspace.count(range, self.at) })
    }

    /// What one key holds.
    pub(super) fn get(&self, key: &[u8]) -> Option<KeyValue> {
        let pick = self.pick(key)?;
        Some(body::decode(self.body(pick)))
    }

    /// The body of one pick.
    pub(super) fn body(&self, pick: Pick) -> Bytes {
        let mut picks = [pick];
        self.fetch(&mut picks);
        let [pick] = picks;
        pick.body.expect("it was fetched")
    }

    /// Fetches the bodies that were not in memory.
    pub(super) fn fetch(&self, picks: &mut [Pick]) {
        parts(picks).for_each(|part| self.fetch_part(part));
    }

    fn fetch_part(&self, picks: &mut [Pick]) {
        let mut absent = Vec::new();
        for pick in picks.iter_mut().filter(|pick| pick.body.is_none()) {
            match self.unwritten.binary_search_by_key(&pick.version, |(version, _)| *version) {
                Ok(found) => pick.body = Some(self.unwritten[found].1.clone()),
                Err(_) => absent.push((pick.version.key(), pick.row_len())),
            }
        }
        if absent.is_empty() {
            return;
        }
        self.step();
        let lacking = picks.iter_mut().filter(|pick| pick.body.is_none());
        for (pick, body) in lacking.zip(self.shared.get_many(&absent)) {
            let body =
                body.unwrap_or_else(|| self.shared.rows().fail(&damaged(&pick.version.key())));
            Cost::count(|it| {
                (it.reads, it.read_bytes) = (it.reads + 1, it.read_bytes + body.len());
            });
            pick.body = Some(body);
        }
    }
}
