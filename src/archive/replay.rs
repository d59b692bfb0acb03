//! Replays a base and the changes after it up to a revision. Every archived state is read this way.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::error::{Error, Fault, Result};
use crate::names::{Entry, Name, ObjectKind};
use crate::objects::{Archive, object_read_error};
use crate::room::Scratch;
use crate::timeline::Timeline;
use kat_core::engine::bolt;
use kat_proto::kat::archive::{Accounts, Object, Revision, State};

/// The key length of a row in etcd's bbolt bucket `key`. A tombstone's key has one byte more.
pub(crate) const REVISION_KEY_BYTES: usize = 17;

/// A callback that gets the bbolt bucket, the key and the value of a row.
type RowVisitor<'a> = dyn FnMut(&[u8], &[u8], &[u8]) -> io::Result<()> + 'a;

/// Reconstructs the state at one revision from a base snapshot and the changes after it.
pub(crate) struct Replay<'a> {
    archive: &'a Archive,
    pub(crate) base: &'a Entry,
    changes: Vec<&'a Entry>,
    /// A temporary file with the base's snapshot.
    file: File,
    revision: i64,
    until: i64,
    /// False if the listing may lack changes of leases and users. Such changes are then not
    /// applied.
    has_all: bool,
    pub(crate) held: LeasesAndAuth,
}

/// The leases and users that a replay has accumulated so far.
#[derive(Default)]
pub(crate) struct LeasesAndAuth {
    index: u64,
    pub(crate) leases: BTreeMap<i64, i64>,
    /// The TTL, in seconds, of each lease that was seen, including leases that have ended.
    pub(crate) ttls: BTreeMap<i64, i64>,
    pub(crate) accounts: Accounts,
}

impl<'a> Replay<'a> {
    /// Downloads the base snapshot from which `revision` can be reconstructed. Leases and users
    /// will be replayed up to `until`, in Unix milliseconds.
    pub(crate) fn download_base(
        archive: &'a Archive,
        timeline: &'a Timeline,
        (revision, until): (i64, i64),
        scratch: &Scratch,
    ) -> Result<Replay<'a>> {
        let spans = [timeline.intact_spans(), timeline.restorable_spans()].concat();
        let span = spans.iter().find(|it| (it.from_revision..=it.to_revision).contains(&revision));
        let first =
            span.ok_or_else(|| not_archived_error(timeline, &format!("revision {revision}")))?;
        let bases = || {
            timeline
                .complete_bases()
                .filter(|it| (first.from_revision..=revision).contains(&it.name.to))
        };
        let is_early = |it: &&Entry| it.name.to < revision || it.name.time <= until;
        let intact = || bases().filter(|it| timeline.is_intact(it));
        let base = intact().rfind(is_early).or(intact().next()).or(bases().next_back());
        let base = base.expect("a span begins with a base");
        // If the base has the revision, damage to an upload after `until` prevents no restore.
        let is_optional = |it: &Entry| base.name.to == revision && until < it.name.time;
        let is_needed = |it: &&Entry| {
            (it.name.to, it.name.index) > (base.name.to, base.name.index)
                && (it.name.from <= revision || it.name.to == revision)
                && (!is_optional(it) || timeline.is_intact(it))
        };
        let changes: Vec<_> =
            timeline.objects_of_kind(ObjectKind::Changes).filter(is_needed).collect();
        let total = changes.iter().fold(base.bytes, |sum, it| sum.saturating_add(it.bytes));
        archive.progress[0].store(total, Ordering::Relaxed);
        let state = timeline
            .find_object(&base.name.with_kind(ObjectKind::State))
            .expect("the base is complete");
        let state = archive.read_object(state)?;
        let mut file = scratch.create_temporary_file()?;
        archive.read_base(base, &state, &mut file)?;
        let mut held = LeasesAndAuth::default();
        held.apply(&base.name, state.state.unwrap_or_default())?;
        let file = scratch.flush_into_file(file)?;
        let has_all = timeline.listed_after.is_none();
        Ok(Replay { archive, base, changes, file, revision, until, has_all, held })
    }

    /// Visits the bbolt bucket, key and value of each row in the base snapshot.
    pub(crate) fn scan_base(&self, visit: &mut RowVisitor<'_>) -> Result<()> {
        let mut rows = 0_u64;
        let read = bolt::each_row(&self.file, &[], |bucket, key, value| {
            rows += 1;
            if rows.is_multiple_of(1024) {
                self.archive.check_not_cancelled()?;
            }
            visit(bucket, key, value)
        });
        read.map_err(|why| object_read_error(&self.base.name, &why))
    }

    /// Visits each revision after the base snapshot once, up to the target revision, and applies
    /// the changes of leases and users to `held`.
    pub(crate) fn apply_changes(
        &mut self,
        visit: &mut dyn FnMut(Revision) -> Result<()>,
    ) -> Result<()> {
        let mut reached = self.base.name.to;
        let last = self.revision;
        let until = self.until;
        let held = &mut self.held;
        let has_all = self.has_all;
        let mut seen = OverlapChecksums::for_changes(reached, &self.changes);
        self.archive.read_each_object(&self.changes, &mut |name, object| {
            let Object { revisions, used, state, .. } = object;
            // An object that does not continue from `reached` is covered by a later object.
            if name.from <= reached + 1 {
                seen.check_revisions_match(name, &revisions)?;
                let is_new = |it: &Revision| (reached + 1..=last).contains(&it.revision);
                revisions.into_iter().filter(is_new).try_for_each(&mut *visit)?;
                reached = name.to;
            }
            held.ttls.extend(used.iter().map(|lease| (lease.id, lease.ttl)));
            let is_due = has_all && (name.to < last || name.to == last && name.time <= until);
            if let Some(state) = state.filter(|_| is_due && name.index > held.index) {
                held.apply(name, state)?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        assert!(reached >= last, "the span has revision {last}, and its objects end at {reached}");
        Ok(())
    }
}

/// The checksums of the revisions after a base, kept if objects overlap. Two members of a cluster
/// write equal revisions, but a cluster and its copy do not.
struct OverlapChecksums {
    base: i64,
    sums: Option<Vec<u64>>,
    hasher: RandomState,
}

impl OverlapChecksums {
    fn for_changes(base: i64, changes: &[&Entry]) -> OverlapChecksums {
        let overlaps = changes.windows(2).any(|pair| pair[1].name.from <= pair[0].name.to);
        OverlapChecksums { base, sums: overlaps.then(Vec::new), hasher: RandomState::new() }
    }

    fn check_revisions_match(&mut self, name: &Name, revisions: &[Revision]) -> Result<()> {
        let Some(sums) = &mut self.sums else { return Ok(()) };
        for Revision { revision, keys, .. } in revisions {
            let Ok(place) = usize::try_from(revision - self.base - 1) else { continue };
            let sum = self.hasher.hash_one(keys);
            sums.extend((place == sums.len()).then_some(sum));
            if sums.get(place).is_some_and(|known| *known != sum) {
                let what =
                    format!("two clusters have written revision {revision} of this timeline");
                let fix = format!("choose a later timeline, or --revision {}", revision - 1);
                return Err(Fault::Damaged.error(what, fix).with_unreadable_object(name));
            }
        }
        Ok(())
    }
}

/// Checks that no earlier object is missing: the lease and user changes in `state` must be relative
/// to the raft index `index` or an earlier one.
pub(crate) fn check_state_continuity(name: &Name, state: &State, index: u64) -> Result<()> {
    if state.since <= index {
        return Ok(());
    }
    let what = format!("the object with the index {} before {name} is missing", state.since);
    Err(Fault::Damaged
        .error(what, "put it back, or choose an earlier revision")
        .with_unreadable_object(name))
}

impl LeasesAndAuth {
    fn apply(&mut self, name: &Name, state: State) -> Result<()> {
        check_state_continuity(name, &state, self.index)?;
        if state.since == 0 {
            self.leases.clear();
        }
        for id in state.ended {
            self.leases.remove(&id);
        }
        for lease in state.granted {
            self.leases.insert(lease.id, lease.ttl);
            self.ttls.insert(lease.id, lease.ttl);
        }
        self.accounts = state.accounts.unwrap_or_else(|| std::mem::take(&mut self.accounts));
        self.index = name.index;
        Ok(())
    }
}

/// The fields of a `KeyValue` that a replay needs to track live keys: the key and the lease.
#[derive(prost::Message)]
pub(crate) struct KeyAndLease {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(int64, tag = "6")]
    pub(crate) lease: i64,
}

/// Returns the error for a revision or time that a timeline lacks, with the ranges that it has.
pub(crate) fn not_archived_error(timeline: &Timeline, wanted: &str) -> Error {
    const SHOWN_SPANS_MAX: usize = 5;
    let show = crate::moment::show_time;
    let spans = timeline.intact_spans();
    let spans = spans[spans.len().saturating_sub(SHOWN_SPANS_MAX)..].iter().map(|it| {
        let from = show(it.from_millis + 999);
        let to = show(it.to_millis);
        format!("\n  revisions {} to {}, from {from} to {to}", it.from_revision, it.to_revision)
    });
    let fix = match spans.collect::<String>() {
        none if none.is_empty() => "wait for its first base, or name another timeline".to_owned(),
        spans => format!("choose from what timeline {} has:{spans}", timeline.name),
    };
    Fault::NotCovered.error(format!("{wanted} is in a gap or outside the archive"), fix)
}
