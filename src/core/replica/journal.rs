//! [`Journal`]: the revisions that the archive does not have yet, with their times and authors.
//!
//! The store has no times, and a compaction may remove rows before the next upload. So the applier
//! keeps both here, and never waits for the archive. Beyond the limits, the oldest revisions lose
//! first their keys, which the store may still have, and then their times.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::clock::unix_millis;
use super::fair::Flow;
use crate::budget;
use crate::consensus::Committed;
use crate::store::{Applied, Changes, KeyRange, LeaseChange, Reader, Reply, Store};
use kat_proto::ids;
use kat_proto::kat::archive::Revision;
use kat_proto::kat::log::Stamp;
use kat_proto::mvccpb::KeyValue;

/// The bytes of keys and values. At a quarter of them the archive uploads early.
const BYTES_MAX: usize = 32 << 20;
/// The revisions whose times are kept, and likewise the grants of leases.
const REVISIONS_MAX: usize = 128 << 10;
/// Times stay so long after their upload, for a query that has listed the archive before it.
const TIMES_STAY_MILLIS: i64 = 30_000;
/// The memory of a change, beside its key and value.
const KEY_OVERHEAD: usize = 160;

/// The recent writes of a member.
#[derive(Default)]
pub struct Journal {
    is_on: AtomicBool,
    is_off: AtomicBool,
    inner: Mutex<Inner>,
    due: Notify,
}

#[derive(Default)]
struct Inner {
    /// Without holes.
    revisions: VecDeque<Revision>,
    /// So many of the first revisions have lost their keys.
    stripped: usize,
    bytes: usize,
    /// The index of a grant, the lease and its TTL.
    grants: VecDeque<(u64, i64, i64)>,
}

impl Journal {
    /// Decides whether this member stamps its commands and keeps revisions. Until the first call it
    /// keeps them from the first stamp on: a start replays them before the archive begins.
    pub fn set_on(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
        self.is_off.store(!is_on, Ordering::Relaxed);
        if !is_on {
            *self.inner.lock() = Inner::default();
        }
    }

    /// Returns the stamp for a command of the call that is being polled.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        self.is_on.load(Ordering::Relaxed).then(|| {
            let address = match Flow::current().address().map(|it| it.to_canonical()) {
                Some(IpAddr::V4(address)) => Bytes::copy_from_slice(&address.octets()),
                Some(IpAddr::V6(address)) => Bytes::copy_from_slice(&address.octets()),
                None => Bytes::new(),
            };
            Stamp { millis: unix_millis().max(1), address }
        })
    }

    /// Has the store apply an entry, and keeps its revisions.
    pub(super) fn apply(&self, store: &mut Store, entry: &Committed) -> Applied {
        let mut authors = Vec::new();
        let applied = store.apply_stamped(entry.index, entry.term, &entry.data, &mut authors);
        if !self.is_off.load(Ordering::Relaxed) {
            self.record(entry.index.0, &applied, authors);
        }
        applied
    }

    fn record(&self, index: u64, applied: &Applied, authors: Vec<Revision>) {
        let mut inner = self.inner.lock();
        if authors.is_empty() && inner.revisions.is_empty() && !self.is_on.load(Ordering::Relaxed) {
            return;
        }
        let mut authors = authors.into_iter().peekable();
        for changes in &applied.changes {
            let author = authors.next_if(|author| author.revision == changes.revision.0);
            inner.push(revision(changes, author));
        }
        for change in &applied.leases {
            if let LeaseChange::Granted(id, ttl) = change {
                inner.grants.push_back((index, id.0, *ttl));
            }
        }
        let bytes_max = budget::scaled(BYTES_MAX);
        inner.shrink(bytes_max, budget::scaled(REVISIONS_MAX));
        // Users have no times, so an object of their own dates their changes.
        let has_accounts =
            applied.answers.iter().any(|it| matches!(it.outcome, Ok(Reply::Accounts(_))));
        if has_accounts || inner.bytes > bytes_max / 4 {
            self.due.notify_one();
        }
    }

    /// Returns when an upload should not wait for its interval.
    pub async fn due(&self) {
        self.due.notified().await;
    }

    /// Forgets what the archive has, up to a revision and a raft index.
    pub fn forget_through(&self, revision: i64, index: u64) {
        let (mut guard, mut freed) = (self.inner.lock(), Vec::new());
        let inner = &mut *guard;
        while inner.revisions.get(inner.stripped).is_some_and(|it| it.revision <= revision) {
            freed.push(inner.strip());
        }
        let old = unix_millis() - TIMES_STAY_MILLIS;
        let is_over = |it: &&Revision| it.revision <= revision && it.millis < old;
        let count = inner.revisions.iter().take_while(is_over).count();
        inner.revisions.drain(..count);
        inner.stripped -= count;
        inner.grants.drain(..inner.grants.partition_point(|(at, ..)| *at <= index));
        // The keys are freed without the lock.
        drop(guard);
    }

    /// Returns the recent grants of leases, with their TTLs. The leases may have ended.
    pub fn grants(&self) -> Vec<(i64, i64)> {
        self.inner.lock().grants.iter().map(|(_, id, ttl)| (*id, *ttl)).collect()
    }

    /// Returns the oldest revision from which on all keys up to `last` are in memory.
    pub fn first_before(&self, last: i64) -> Option<i64> {
        let inner = self.inner.lock();
        // A snapshot may have replaced the store since the last write.
        inner.get(last)?;
        inner.revisions.get(inner.stripped).map(|first| first.revision)
    }

    /// Returns the oldest revision from which on [`Journal::read`] has all changes.
    pub fn oldest(&self, reader: &Reader) -> i64 {
        // A store begins at revision 1, and a compaction removes the deletions of its own.
        let stored = reader.compact_revision().max(1) + 1;
        let inner = self.inner.lock();
        let is_joined = inner.revisions.back().is_some_and(|last| last.revision + 1 >= stored);
        let first = inner.revisions.get(inner.stripped).filter(|_| is_joined);
        first.map_or(stored, |first| first.revision.min(stored))
    }

    /// Returns the changes of a range in some revisions from `from` to at most `to`, and the
    /// revision after those; `None` if they are gone. `to` must be applied.
    pub fn read(
        &self,
        reader: &Reader,
        range: &KeyRange,
        (from, to): (i64, i64),
    ) -> Option<(Vec<Revision>, i64)> {
        const SLICE_BYTES: usize = 256 << 10;
        if let Some(found) = self.inner.lock().read(range, (from, to), SLICE_BYTES) {
            return Some(found);
        }
        let history = reader.history(range, ids::Revision(from), SLICE_BYTES).ok();
        let history = history.filter(|_| from > reader.compact_revision())?;
        let inner = self.inner.lock();
        let changes = history.changes.iter().take_while(|it| it.revision.0 <= to);
        let found = changes.map(|it| revision(it, inner.get(it.revision.0).map(author_of)));
        Some((found.collect(), history.next.0.min(to + 1)))
    }
}

impl Inner {
    fn push(&mut self, revision: Revision) {
        if self.revisions.back().is_some_and(|last| last.revision + 1 != revision.revision) {
            // A snapshot has replaced the store.
            *self = Inner::default();
        }
        self.bytes += weight(&revision);
        self.revisions.push_back(revision);
    }

    /// Takes the keys of the oldest revision that has them.
    fn strip(&mut self) -> Vec<KeyValue> {
        let oldest = &mut self.revisions[self.stripped];
        self.bytes -= weight(oldest);
        self.stripped += 1;
        std::mem::take(&mut oldest.keys)
    }

    fn shrink(&mut self, bytes_max: usize, count_max: usize) {
        while self.bytes > bytes_max || self.revisions.len() - self.stripped > count_max {
            self.strip();
        }
        let surplus = self.revisions.len().saturating_sub(count_max);
        self.revisions.drain(..surplus);
        self.stripped -= surplus;
        self.grants.drain(..self.grants.len().saturating_sub(count_max));
    }

    fn place(&self, revision: i64) -> Option<usize> {
        let place = usize::try_from(revision - self.revisions.front()?.revision).ok()?;
        (place < self.revisions.len()).then_some(place)
    }

    fn get(&self, revision: i64) -> Option<&Revision> {
        self.revisions.get(self.place(revision)?)
    }

    fn read(
        &self,
        range: &KeyRange,
        (from, to): (i64, i64),
        bytes_max: usize,
    ) -> Option<(Vec<Revision>, i64)> {
        let first = self.place(from).filter(|place| *place >= self.stripped)?;
        let (mut found, mut next, mut bytes) = (Vec::new(), from, 0);
        for revision in self.revisions.range(first..).take_while(|it| it.revision <= to) {
            let keys = revision.keys.iter().filter(|kv| range.holds(&kv.key));
            let keys: Vec<_> = keys.cloned().collect();
            found.extend((!keys.is_empty()).then(|| Revision { keys, ..author_of(revision) }));
            (next, bytes) = (revision.revision + 1, bytes + weight(revision));
            if bytes >= bytes_max {
                break;
            }
        }
        Some((found, next))
    }
}

fn revision(changes: &Changes, author: Option<Revision>) -> Revision {
    let keys = changes.events.iter().map(|event| match event.deleted {
        true => KeyValue { key: event.kv.key.clone(), ..KeyValue::default() },
        false => event.kv.clone(),
    });
    Revision { revision: changes.revision.0, keys: keys.collect(), ..author.unwrap_or_default() }
}

fn author_of(revision: &Revision) -> Revision {
    let (user, address) = (revision.user.clone(), revision.address.clone());
    Revision { user, address, keys: Vec::new(), ..*revision }
}

fn weight(revision: &Revision) -> usize {
    revision.keys.iter().map(|kv| KEY_OVERHEAD + kv.key.len() + kv.value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(revisions: impl IntoIterator<Item = i64>) -> Inner {
        let mut inner = Inner::default();
        for revision in revisions {
            let keys = vec![KeyValue { key: "k".into(), ..KeyValue::default() }];
            inner.push(Revision { revision, millis: revision, keys, ..Revision::default() });
        }
        inner
    }

    #[test]
    fn the_oldest_revisions_lose_their_keys_before_their_times() {
        let (mut inner, all) = (with(1..=10), KeyRange { from: Bytes::new(), to: None });
        inner.shrink(3 * (KEY_OVERHEAD + 1), 5);
        assert!(inner.get(5).is_none() && inner.get(6).is_some_and(|it| it.millis == 6));
        assert_eq!(inner.read(&all, (7, 10), usize::MAX), None);
        let (found, next) = inner.read(&all, (8, 9), usize::MAX).unwrap();
        assert_eq!((found.len(), next), (2, 10));
    }

    #[test]
    fn the_revisions_before_a_snapshot_are_dropped() {
        let inner = with([1, 2, 9]);
        assert!(inner.get(2).is_none() && inner.get(9).is_some());
    }
}
