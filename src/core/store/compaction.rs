//! Compaction: a number that takes effect at once, and space that comes back
//! later in slices.
//!
//! A purge walks over the rows up to the compact revision, once, and removes
//! those that no read can find any more; on the way it makes the HashKV of that
//! revision, as etcd does. It waits while the server itself reads at a revision
//! below, and leaves the rows that older lists have yet to send (`pins.rs`) to
//! the next purge, which a full store begins without a compaction. After a restart
//! it begins at the first row that is left.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::index::key::Fate;
use super::outcome::Purged;
use super::read::hash::Hasher;
use super::rejection::Rejection;
use super::rows::stored::Stored;
use super::schema::{META, REVISIONS, meta, number, revision_start};
use super::view::Shared;
use crate::engine::Batch;

/// Rows within a slice that a purge before it has removed, about: the engine
/// steps over each of them until it has rewritten its files.
const SLICE_REMOVED_MAX: u64 = 10_000;
/// Revisions that are remembered for this, until the next start. The oldest go
/// first: the engine has rewritten those files long since.
const STOPS_MAX: usize = 1000;
/// Bytes that a slice reads, while the next entry waits. Of a split row it reads only the stub.
const SLICE_BYTES_MAX: usize = 1 << 20;
/// Compactions that wait for their purge: the one under way and the newest. One
/// in between is covered by the newest.
const JOBS_MAX: usize = 2;
/// The percentage of the quota from which leftovers do not wait for the next compaction.
const FULL_PERCENT: i64 = 80;

/// Compactions: how far, and what is still to be purged.
pub(super) struct Jobs {
    /// The compact revision; -1 if there was none.
    pub(super) scheduled: i64,
    queue: VecDeque<Job>,
    /// Rows in a slice.
    slice_rows_max: usize,
    /// Whether the last purge left rows to the next one.
    pub(super) has_leftovers: bool,
    /// Revisions at which a slice stops, because purges have removed many rows
    /// right below.
    stops: BTreeSet<i64>,
    /// The last that was finished, until [`Jobs::take_finished`].
    finished: Option<Purged>,
}

struct Job {
    to: i64,
    /// The older revisions of lists whose rows stay; unknown until it begins.
    listed: Option<Vec<i64>>,
    /// Rows that it removed so far.
    removed: u64,
    /// The first row that was not looked at.
    next: Vec<u8>,
    hasher: Hasher,
    /// Whether the compaction before had finished when this one came: etcd
    /// keeps the hash only then.
    is_whole: bool,
}

impl Jobs {
    /// As a store left them.
    pub(super) fn new(
        scheduled: i64,
        finished: i64,
        has_leftovers: bool,
        slice_rows_max: usize,
    ) -> Jobs {
        let mut queue = VecDeque::new();
        if scheduled != finished {
            queue.push_back(Job::new(finished, scheduled, false));
        }
        let stops = BTreeSet::new();
        Jobs { scheduled, queue, slice_rows_max, has_leftovers, stops, finished: None }
    }

    /// A compaction, at a store of some revision.
    pub(super) fn schedule(
        &mut self,
        to: i64,
        revision: i64,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        if to <= self.scheduled {
            return Err(Rejection::Compacted { oldest: self.scheduled });
        }
        if to > revision {
            return Err(Rejection::FutureRevision);
        }
        batch.put(META, meta::SCHEDULED, &to.to_be_bytes());
        self.queue.truncate(JOBS_MAX - 1);
        self.queue.push_back(Job::new(self.scheduled, to, self.queue.is_empty()));
        self.scheduled = to;
        Ok(())
    }

    /// Repeats the last purge if it has left rows in a store that is nearly full: without writes,
    /// there is no later revision to compact. Returns whether a purge is to be done.
    pub(super) fn maybe_repeat(&mut self, shared: &Shared) -> bool {
        if self.has_leftovers && self.queue.is_empty() && shared.exceeds(FULL_PERCENT) {
            self.queue.push_back(Job::new(self.scheduled, self.scheduled, false));
        }
        !self.queue.is_empty()
    }

    /// Purges a slice; whether there is more to do.
    pub(super) fn purge(&mut self, shared: &Arc<Shared>) -> bool {
        let Some(job) = self.queue.front_mut() else { return false };
        if job.listed.is_none() {
            let is_space_short = shared.exceeds(50);
            job.listed = shared.pins.lock().begin_purge(job.to, is_space_short);
            if job.listed.is_none() {
                return true;
            }
        }
        let (_purging, mut batch) = (shared.purging.lock(), Batch::default());
        let is_done = job.slice(shared, self.slice_rows_max, &mut self.stops, &mut batch);
        let leaves = job.listed.as_ref().is_some_and(|listed| !listed.is_empty());
        if is_done {
            batch.put(META, meta::FINISHED, &job.to.to_be_bytes());
            if leaves != self.has_leftovers {
                batch.put(META, meta::LEFTOVERS, &i64::from(leaves).to_be_bytes());
            }
        }
        shared.engine.write(batch);
        if is_done {
            let hashed = job.hasher.finish();
            let (revision, rows) = (job.to, job.removed);
            self.finished = Some(Purged { revision, rows, hash: hashed.hash });
            // etcd's hash has no rows in it that an earlier purge left.
            if job.is_whole && !self.has_leftovers {
                shared.hashes.lock().push(hashed);
            }
            shared.state.write().finished = job.to;
            self.has_leftovers = leaves;
            self.queue.pop_front();
        }
        !self.queue.is_empty()
    }

    /// Keeps no hash of what waits for its purge.
    pub(super) fn forget_hashes(&mut self) {
        for job in &mut self.queue {
            job.is_whole = false;
        }
    }

    /// The compaction that was finished since the last time, if one was.
    pub(super) fn take_finished(&mut self) -> Option<Purged> {
        self.finished.take()
    }
}

impl Job {
    fn new(from: i64, to: i64, is_whole: bool) -> Job {
        let hasher = Hasher::new(from, to);
        Job { to, listed: None, removed: 0, next: Vec::new(), hasher, is_whole }
    }

    /// Looks at a slice of rows; whether those were the last.
    fn slice(
        &mut self,
        shared: &Shared,
        rows_max: usize,
        stops: &mut BTreeSet<i64>,
        batch: &mut Batch,
    ) -> bool {
        let Job { to, listed, removed, next, hasher, .. } = self;
        let listed = listed.as_deref().unwrap_or_default();
        let (mut rows, mut bytes) = (0, 0);
        let from = std::mem::take(next);
        let main = from.get(..8).and_then(number).unwrap_or(0);
        let stop = stops.range(main + 1..).next().filter(|stop| **stop <= *to).copied();
        let end = revision_start(stop.unwrap_or(*to + 1));
        let mut is_done = stop.is_none();
        shared.engine.scan_long(REVISIONS, &from, Some(&end), &mut |key, row| {
            if rows == rows_max || bytes >= SLICE_BYTES_MAX {
                is_done = false;
                next.extend_from_slice(key);
                return ControlFlow::Break(());
            }
            rows += 1;
            bytes += row.len();
            let (version, row) = Stored::of(key, row);
            let mut state = shared.state.write();
            let fate = state.keyspace.purge(version, row.body.key, row.whole_len(), (*to, listed));
            if fate == Fate::Goes {
                state.keyspace.split -= row.split_bytes();
            }
            drop(state);
            hasher.row(version, &row, fate == Fate::Survives);
            if fate == Fate::Goes {
                *removed += 1;
                if removed.is_multiple_of(SLICE_REMOVED_MAX) {
                    stops.insert(version.main);
                }
                row.delete(key, batch);
            }
            ControlFlow::Continue(())
        });
        if !is_done && next.is_empty() {
            next.extend_from_slice(&end);
        }
        if stops.len() > STOPS_MAX {
            stops.pop_first();
        }
        is_done
    }
}
