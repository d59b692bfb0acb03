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
        revision: i64,
        until: i64,
        scratch: &Scratch,
    ) -> Result<Replay<'a>> {
        // An intact span is preferred. A marked object is still tried, because it may have been
        // put back.
        let spans = [timeline.intact_spans(), timeline.restorable_spans()].concat();
        let span =
            spans.iter().find(|span| (span.from_revision..=span.to_revision).contains(&revision));
        let span =
            span.ok_or_else(|| not_archived_error(timeline, &format!("revision {revision}")))?;

        // The newest base needs the fewest changes, but its leases and users should not be
        // later than `until`.
        let bases = || {
            timeline
                .complete_bases()
                .filter(|base| (span.from_revision..=revision).contains(&base.name.to))
        };
        let is_early = |base: &&Entry| base.name.to < revision || base.name.time <= until;
        let intact = || bases().filter(|base| timeline.is_intact(base));
        let base = intact().rfind(is_early).or(intact().next()).or(bases().next_back());
        let base = base.expect("a span begins with a base");

        // If the base has the revision, damage to an upload after `until` prevents no restore.
        let is_optional = |entry: &Entry| base.name.to == revision && until < entry.name.time;
        // An object without revisions has `from == to + 1`, and may still change leases and users.
        let is_needed = |entry: &&Entry| {
            let name = &entry.name;
            (name.to, name.index) > (base.name.to, base.name.index)
                && (name.from <= revision || name.to == revision)
                && (!is_optional(entry) || timeline.is_intact(entry))
        };
        let changes: Vec<_> =
            timeline.objects_of_kind(ObjectKind::Changes).filter(is_needed).collect();
        let total = changes.iter().fold(base.bytes, |sum, entry| sum.saturating_add(entry.bytes));
        // The first counter has the total bytes to read.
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

        // A partial listing may lack changes of leases and users, so the replay then applies none.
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
        // The revision up to which the base and the objects so far have no gap.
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
                for revision in revisions {
                    if (reached + 1..=last).contains(&revision.revision) {
                        visit(revision)?;
                    }
                }
                reached = name.to;
            }

            // `used` has the leases of this object's keys, which may have ended since.
            held.ttls.extend(used.iter().map(|lease| (lease.id, lease.ttl)));
            let is_due = has_all && (name.to < last || (name.to == last && name.time <= until));
            if let Some(state) = state
                && is_due
                && name.index > held.index
            {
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
            if place == sums.len() {
                sums.push(sum);
            }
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
    /// Applies the changes of leases and users that the object `name` carries.
    fn apply(&mut self, name: &Name, state: State) -> Result<()> {
        check_state_continuity(name, &state, self.index)?;

        // Such a state lists all leases, and not the changes since an earlier raft index.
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

        if let Some(accounts) = state.accounts {
            self.accounts = accounts;
        }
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
    let spans = spans[spans.len().saturating_sub(SHOWN_SPANS_MAX)..].iter().map(|span| {
        // Times are shown in seconds, so the start is rounded up to lie inside the span.
        let from = show(span.from_millis + 999);
        let to = show(span.to_millis);
        format!("\n  revisions {} to {}, from {from} to {to}", span.from_revision, span.to_revision)
    });

    let fix = match spans.collect::<String>() {
        none if none.is_empty() => "wait for its first base, or name another timeline".to_owned(),
        spans => format!("choose from what timeline {} has:{spans}", timeline.name),
    };
    Fault::NotCovered.error(format!("{wanted} is in a gap or outside the archive"), fix)
}
