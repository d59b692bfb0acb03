//! Past events for watchers, read from the rows of `revisions`.
//!
//! There are two ways to find the events of a range. The index knows which keys changed since a
//! revision, and their versions. Looking those up is cheap if they are few, however much else was
//! written, so 1,000 watchers of quiet ranges do not read the whole history 1,000 times. If the
//! versions are many, all rows are scanned in revision order instead.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::Frozen;
use crate::store::body;
use crate::store::cost::prices::Cost;
use crate::store::events::{Changes, Event, History, Previous};
use crate::store::key_range::KeyRange;
use crate::store::rejection::Rejection;
use crate::store::rows::reading::{WholeRowReader, damaged_value_error};
use crate::store::rows::stored::StoredRow;
use crate::store::schema::{REVISIONS_FAMILY, VALUES_FAMILY, Version, revision_start_key};
use crate::store::view::{PinnedView, SharedStore};
use kat_proto::ids::Revision;
use kat_proto::mvccpb::KeyValue;

/// The most rows that one history read scans, though it always completes a revision. That is a
/// millisecond of work, and no more revisions than a watcher gets in one response.
const SCANNED_ROWS_MAX: usize = 1000;
/// The most rows that one history read looks up through the index, though it always completes a
/// revision.
const LOOKED_UP_ROWS_MAX: usize = 500;
/// The most versions of a range that are collected from the index and sorted by revision: 256 KiB.
const GATHERED_VERSIONS_MAX: usize = 16 << 10;
/// The number of rows that a sequential scan reads in about the time of one point lookup.
const SCANNED_ROWS_PER_LOOKUP: i64 = 8;
/// The number of rows that are prefetched together while reads wait for the disk.
const PREFETCH_ROWS: usize = 32;

/// Two limits in bytes: for the rows of one batch of events, and for the memory of one revision.
#[derive(Clone, Copy)]
pub(crate) struct EventByteLimits {
    pub(crate) batch: usize,
    pub(crate) revision: usize,
}

/// A builder of one batch of past events.
///
/// - The batch ends only between revisions, and before a revision that needs too much memory.
struct HistoryBuilder {
    changes: Vec<Changes>,
    bytes: usize,
    bytes_max: EventByteLimits,
    /// The memory of the last revision's events, in bytes.
    last_bytes: usize,
    rows: usize,
    rows_max: usize,
    last: i64,
}

impl HistoryBuilder {
    fn new(bytes_max: EventByteLimits, rows_max: usize) -> HistoryBuilder {
        HistoryBuilder {
            changes: Vec::new(),
            bytes: 0,
            bytes_max,
            last_bytes: 0,
            rows: 0,
            rows_max,
            last: 0,
        }
    }

    /// Counts the row of `version`, and returns true, if the batch has room for that row.
    fn try_count_row(&mut self, version: Version) -> bool {
        let is_full = self.rows >= self.rows_max || self.bytes >= self.bytes_max.batch;
        let begins_revision = version.main != self.last;
        if self.is_revision_too_large() || (is_full && begins_revision) {
            return false;
        }

        if begins_revision {
            self.last_bytes = 0;
        }
        self.last = version.main;
        self.rows += 1;
        true
    }

    fn is_revision_too_large(&self) -> bool {
        self.last_bytes > self.bytes_max.revision
    }

    fn push_event(&mut self, version: Version, row: Bytes) {
        self.bytes += row.len();
        self.last_bytes += 2 * size_of::<Event>() + row.len();
        let event = event_from_row(version, row);
        match self.changes.last_mut() {
            Some(last) if last.revision.0 == version.main => last.events.push(event),
            _ => {
                let revision = Revision(version.main);
                self.changes.push(Changes { revision, events: vec![event] });
            }
        }
    }

    fn finish(mut self, next: i64) -> History {
        Cost::add_to_thread_total(|done| done.looks += self.rows);
        let left_out = if self.is_revision_too_large() { self.changes.pop() } else { None };
        let next = left_out.map_or(Revision(next), |changes| changes.revision);
        History { changes: self.changes, next }
    }
}

/// Converts the stored row of a key's version into a watch event.
pub(super) fn event_from_row(version: Version, row: Bytes) -> Event {
    let mut kv = body::decode_key_value(row);
    let is_creation = !version.deleted && kv.create_revision == kv.mod_revision;
    let previous = if is_creation { Previous::None } else { Previous::Unknown };
    if version.deleted {
        kv.mod_revision = version.main;
    }
    Event { deleted: version.deleted, kv, previous }
}

/// Returns the next batch of a range's events, from revision `from` on.
pub(crate) fn read_history(
    shared: &Arc<SharedStore>,
    range: &KeyRange,
    from: Revision,
    bytes_max: EventByteLimits,
) -> Result<History, Rejection> {
    let Some(view) = pin_history_from(shared, from.0)? else {
        let no_room = EventByteLimits { batch: 0, revision: 0 };
        return Ok(HistoryBuilder::new(no_room, 0).finish(from.0));
    };
    match range.single() {
        Some(key) => Ok(read_key_history(shared, &view, key, from.0, bytes_max)),
        None => Ok(read_range_history(shared, &view, range, from.0, bytes_max)),
    }
}

/// A range of revisions that stays readable even after a purge. Its rows keep their disk space.
pub(crate) struct RetainedHistory {
    rows: Box<dyn Frozen + Send + Sync>,
    pub(crate) revisions: RangeInclusive<i64>,
}

impl RetainedHistory {
    /// Keeps the revisions from `first` up to the newest readable; no purge may have reached them.
    /// Returns `None` if the engine cannot provide a snapshot.
    pub(in crate::store) fn new(shared: &SharedStore, first: i64) -> Option<RetainedHistory> {
        let revisions = first..=shared.state.read().published.revision;
        Some(RetainedHistory { rows: Arc::clone(&shared.engine).freeze_owned()?, revisions })
    }

    /// Returns the next batch of a key range's events, of about `bytes_max` bytes, from revision
    /// `from` on.
    pub(crate) fn read_events(&self, range: &KeyRange, from: i64, bytes_max: usize) -> History {
        let rows = WholeRowReader::Frozen(&*self.rows);
        let bytes_max = EventByteLimits { batch: bytes_max, revision: usize::MAX };
        scan_events(rows, range, from..=*self.revisions.end(), bytes_max)
    }
}

/// Pins the history from revision `from` on. Returns `None` if `from` is a future revision.
fn pin_history_from(shared: &Arc<SharedStore>, from: i64) -> Result<Option<PinnedView>, Rejection> {
    let state = shared.state.read();
    let published = state.published;
    if from < published.compacted {
        return Err(Rejection::Compacted { oldest: published.compacted });
    }
    if from > published.revision {
        return Ok(None);
    }
    Ok(Some(shared.pin_revision(published, from)))
}

fn read_range_history(
    shared: &SharedStore,
    view: &PinnedView,
    range: &KeyRange,
    from: i64,
    bytes_max: EventByteLimits,
) -> History {
    match collect_range_versions(shared, view, range, from) {
        Some(versions) => read_events_by_version(shared, view, &versions, bytes_max),
        None => {
            scan_events(shared.whole_row_reader(), range, from..=view.published.revision, bytes_max)
        }
    }
}

/// Returns the versions of a range's keys from revision `since` on, sorted by revision; `None` if
/// there are so many that a scan of all rows is cheaper.
fn collect_range_versions(
    shared: &SharedStore,
    view: &PinnedView,
    range: &KeyRange,
    since: i64,
) -> Option<Vec<Version>> {
    // Lookups pay only while they take less time than a scan of those revisions.
    let end = view.published.revision + 1;
    let max = usize::try_from((end - since) / SCANNED_ROWS_PER_LOOKUP).unwrap_or(usize::MAX);
    let max = max.clamp(LOOKED_UP_ROWS_MAX, GATHERED_VERSIONS_MAX);

    let mut versions = Vec::new();
    let mut next = Some(range.from.clone());
    while let Some(from) = next {
        if versions.len() == max {
            return None;
        }
        // The lock is released between slices: versions written meanwhile are after `end`.
        let state = shared.state.read();
        let to = range.to.as_deref();
        next = state.keyspace.collect_versions(&from, to, since..end, max, &mut versions);
    }

    // The index yields the versions key by key, and a watcher gets them by revision.
    versions.sort_unstable();
    Some(versions)
}

/// Reads the rows of the sorted `versions` into one batch of events.
fn read_events_by_version(
    shared: &SharedStore,
    view: &PinnedView,
    versions: &[Version],
    bytes_max: EventByteLimits,
) -> History {
    let mut piece = HistoryBuilder::new(bytes_max, LOOKED_UP_ROWS_MAX);
    for (at, version) in versions.iter().enumerate() {
        if !piece.try_count_row(*version) {
            // The argument is the revision at which the next batch begins.
            return piece.finish(version.main);
        }

        if at.is_multiple_of(PREFETCH_ROWS) && shared.engine.is_cold() {
            let ahead = versions[at..].iter().take(PREFETCH_ROWS);
            let keys = Vec::from_iter(ahead.map(|version| version.row_key()));
            let keys = Vec::from_iter(keys.iter().map(|key| &**key));
            for family in [REVISIONS_FAMILY, VALUES_FAMILY] {
                shared.engine.prefetch(family, &keys);
            }
        }

        // The view pins these versions, so a missing row is damage.
        let Some(row) = shared.whole_row_reader().get(&version.row_key()) else {
            shared.whole_row_reader().crash_on_damage(&damaged_value_error(&version.row_key()));
        };
        piece.push_event(*version, row);
    }
    piece.finish(view.published.revision + 1)
}

/// Scans all rows of `revisions`, and returns one batch of the events within `range`.
fn scan_events(
    rows: WholeRowReader<'_>,
    range: &KeyRange,
    revisions: RangeInclusive<i64>,
    bytes_max: EventByteLimits,
) -> History {
    let mut piece = HistoryBuilder::new(bytes_max, SCANNED_ROWS_MAX);
    let (from, newest) = revisions.into_inner();
    let start = revision_start_key(from);
    let end = revision_start_key(newest + 1);

    let mut next = newest + 1;
    rows.scan((&start, Some(&end)), Some(range), &mut |key, row| {
        let (version, StoredRow { body, .. }) = StoredRow::parse_with_version(key, row);
        if !piece.try_count_row(version) {
            next = version.main;
            return ControlFlow::Break(());
        }
        if range.holds(body.key) {
            piece.push_event(version, Bytes::copy_from_slice(row));
        }
        ControlFlow::Continue(())
    });
    piece.finish(next)
}

/// Returns the next batch of one key's events. The index has its versions, so no scan is needed.
fn read_key_history(
    shared: &SharedStore,
    view: &PinnedView,
    key: &[u8],
    from: i64,
    bytes_max: EventByteLimits,
) -> History {
    let newest = view.published.revision;

    // The versions are collected under the lock, and their rows are read after it. This builder
    // gets no events: it only limits the number of versions.
    let unlimited = EventByteLimits { batch: usize::MAX, revision: usize::MAX };
    let mut bound = HistoryBuilder::new(unlimited, LOOKED_UP_ROWS_MAX);
    let mut next = newest + 1;
    let mut versions = Vec::new();
    let state = shared.state.read();
    for version in state.keyspace.get(key).into_iter().flat_map(|index| index.versions_since(from))
    {
        if version.main > newest {
            break;
        }
        if !bound.try_count_row(version) {
            next = version.main;
            break;
        }
        versions.push(version);
    }
    drop(state);

    // The limit in bytes may end the batch before `next`.
    let history = read_events_by_version(shared, view, &versions, bytes_max);
    History { next: history.next.min(Revision(next)), ..history }
}

/// Returns a key's version just before `revision`; `None` if it is missing or compacted.
pub(crate) fn read_previous_version(
    shared: &Arc<SharedStore>,
    key: &[u8],
    revision: Revision,
) -> Option<KeyValue> {
    let at = revision.0.checked_sub(1).filter(|at| *at > 0)?;
    let view = shared.pin_requested_revision(at).ok()?;
    view.revision_reader().get(key)
}
