//! [`Keyspace`]: the index of all keys, and the newest values as far as they
//! fit.
//!
//! It is the only place that knows which versions of a key there are; the rows
//! themselves are in the engine. A reader asks for versions at a revision, and
//! gets the bodies that happen to be in memory along with them.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::key::{Fate, KeyIndex, Trimmed};
use super::tree::{Key, Tree};
use crate::proto::mvccpb::KeyValue;
use crate::store::body;
use crate::store::events::Previous;
use crate::store::key_range::{KeyRange, successor};
use crate::store::schema::{Version, signed};

/// Keys looked at under one lock.
pub(crate) const SLICE_KEYS_MAX: usize = 1024;
/// What a row takes besides its body, in etcd's file and about so in ours.
pub(crate) const ROW_BYTES: usize = 33;

/// What the cache may take in any case. Beyond, it takes a quarter of what the
/// rows take, as far as the store's options let it.
const CACHE_BYTES_MIN: usize = 8 << 20;

/// Entries of the cache's queue that one change looks at, because the applier
/// holds the lock meanwhile: more than the one that it may add, so that the
/// cache shrinks to its limit in the course of the following changes.
const EVICTIONS: usize = 4;
/// One entry more for each so many bytes of the change's own body, so that long
/// ones find room among short ones.
const EVICTION_BYTES: usize = 256;

/// All keys, with their versions.
///
/// - `flips` are the creations and deletions since the last entry that readers
///   see, ascending, so that the tree's count can be corrected to what it was
///   then.
pub(crate) struct Keyspace {
    tree: Tree<KeyIndex>,
    /// The revision of the newest version.
    pub(crate) revision: i64,
    flips: Vec<Flip>,
    cache: Cache,
    bytes: usize,
}

/// A key that was created or deleted.
pub(crate) struct Flip {
    main: i64,
    key: Key,
    is_alive: bool,
}

/// Bodies of newest versions, oldest out first, those written again later.
///
/// - A change evicts a few bodies at most, so that the cache may exceed its
///   limit for a while. It never exceeds `bytes_max` by more than an eighth: a
///   body that would is not kept.
/// - `queue` holds each key of the index once at most. It also holds keys that
///   are gone, until their turn comes: a few for each change since.
struct Cache {
    bytes: usize,
    bytes_max: usize,
    queue: VecDeque<Key>,
}

/// What a read wants to know besides versions: each costs a look at memory that
/// is far away.
#[derive(Clone, Copy, Default)]
pub(crate) struct Wants {
    pub(crate) keys: bool,
    pub(crate) bodies: bool,
}

/// A version that a read found, and what memory knows of it, if that is wanted.
pub(crate) struct Pick {
    /// Empty if it is not wanted.
    pub(crate) key: Bytes,
    pub(crate) version: Version,
    pub(crate) head: Option<Head>,
    pub(crate) body: Option<Bytes>,
}

/// What the index knows of a version that is the newest of its key.
#[derive(Clone, Copy, Default)]
pub(crate) struct Head {
    pub(crate) create_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) row_len: u32,
}

/// What a put did.
pub(crate) struct Written {
    pub(crate) kv: KeyValue,
    pub(crate) body: Bytes,
    pub(crate) previous: Previous,
    /// The lease that the key had.
    pub(crate) lease: i64,
}

/// What a key was before a change.
struct Past {
    /// The key itself, if it is new.
    key: Option<Key>,
    previous: Previous,
    lease: i64,
    freed: usize,
    /// Whether it was alive before or after, and not both.
    flips: bool,
    /// Whether the cache does not have it yet.
    queues: bool,
}

impl Keyspace {
    /// A keyspace without keys.
    pub(crate) fn new(revision: i64, cache_bytes: usize) -> Keyspace {
        let cache = Cache { bytes: 0, bytes_max: cache_bytes, queue: VecDeque::new() };
        Keyspace { tree: Tree::new(), revision, flips: Vec::new(), cache, bytes: 0 }
    }

    /// Bytes of all rows.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Readers now see everything. The caller drops what was counted until here
    /// once it has released the lock: an entry may delete any number of keys.
    #[must_use]
    pub(crate) fn settle(&mut self) -> Vec<Flip> {
        std::mem::take(&mut self.flips)
    }

    /// Takes keys that the engine holds, ascending, and the bytes of their rows.
    /// What it has of a key already is older. `attach` is told the leases that a
    /// key had and has.
    pub(crate) fn load(
        &mut self,
        keys: impl Iterator<Item = (Key, KeyIndex)>,
        rows: usize,
        mut attach: impl FnMut(&[u8], i64, i64),
    ) {
        self.bytes += rows;
        if self.tree.len() == 0 {
            self.tree = Tree::of_sorted(keys.map(|(key, index)| {
                attach(&key, 0, index.lease());
                let is_alive = index.is_alive();
                (key, index, is_alive)
            }));
            return;
        }
        for (key, newer) in keys {
            let (lease, is_alive) = (newer.lease(), newer.is_alive());
            let before = self.tree.update(&key, |index| {
                let before = index.lease();
                index.append(&newer);
                (before, is_alive)
            });
            attach(&key, before.unwrap_or(0), lease);
            if before.is_none() {
                self.tree.insert(key, newer, is_alive);
            }
        }
    }

    /// Writes a key.
    pub(crate) fn put(
        &mut self,
        version: Version,
        key: &[u8],
        value: Bytes,
        lease: i64,
    ) -> Written {
        let mut kv = KeyValue {
            key: Bytes::new(),
            create_revision: version.main,
            mod_revision: version.main,
            version: 1,
            value,
            lease,
        };
        let mut body = Bytes::new();
        let room = self.cache.room();
        let kept = |body: &Bytes| Some(body).filter(|body| body.len() <= room).cloned();
        let found = self.tree.update(key, |index| {
            if index.is_alive() {
                kv.create_revision = index.create_revision;
                kv.version = index.version + 1;
            }
            body = body::encode(&mut kv, key);
            (index.overwrite(version, head(&kv, &body), kept(&body)), true)
        });
        let past = found.unwrap_or_else(|| {
            body = body::encode(&mut kv, key);
            self.create(version, key, head(&kv, &body), kept(&body))
        });
        let added = if body.len() <= room { body.len() } else { 0 };
        self.cache.bytes = self.cache.bytes + added - past.freed;
        self.account(version, key, body.len(), &past);
        self.evict(body.len());
        Written { kv, body, previous: past.previous, lease: past.lease }
    }

    fn create(&mut self, version: Version, key: &[u8], head: Head, body: Option<Bytes>) -> Past {
        let mut index = KeyIndex::new(version);
        index.queued = body.is_some();
        index.fill(head, body);
        let key = Key::from(key);
        let queues = index.queued;
        self.tree.insert(key.clone(), index, !version.deleted);
        Past { previous: Previous::None, lease: 0, freed: 0, flips: true, queues, key: Some(key) }
    }

    /// Deletes a key that lives: what it held, and its lease.
    pub(crate) fn delete(&mut self, version: Version, key: &[u8]) -> (Previous, i64) {
        let past = self.tree.update(key, |index| {
            assert!(index.is_alive(), "only what lives is deleted");
            (index.overwrite(version, Head::default(), None), false)
        });
        let past = past.expect("only what lives is deleted");
        self.cache.bytes -= past.freed;
        self.account(version, key, body::tombstone_len(key), &past);
        self.evict(0);
        (past.previous, past.lease)
    }

    fn account(&mut self, version: Version, key: &[u8], row: usize, past: &Past) {
        self.bytes += ROW_BYTES + row;
        let key = || past.key.clone().unwrap_or_else(|| Key::from(key));
        if past.flips {
            self.flips.push(Flip { main: version.main, key: key(), is_alive: !version.deleted });
        }
        if past.queues {
            self.cache.queue.push_back(key());
        }
    }

    /// Keeps a body that a reader had to fetch.
    pub(crate) fn remember(&mut self, key: &[u8], version: Version, body: Bytes) {
        let Some(index) = self.tree.get_mut(key) else { return };
        if index.latest() != version || index.body.is_some() {
            return;
        }
        let added = body.len();
        if added > self.cache.room() {
            return self.evict(added);
        }
        self.cache.bytes += added;
        index.body = Some(body);
        index.touched = true;
        if !index.queued {
            index.queued = true;
            self.cache.queue.push_back(Key::from(key));
        }
        self.evict(added);
    }

    /// What the cache should take.
    pub(crate) fn cache_bytes_max(&self) -> usize {
        (self.bytes / 4).max(CACHE_BYTES_MIN).min(self.cache.bytes_max)
    }

    /// Evicts a few bodies while the rest exceeds the limit, and removes a few
    /// keys that are gone from the queue: more of them behind a long body.
    fn evict(&mut self, body: usize) {
        let bytes_max = self.cache_bytes_max();
        let Cache { bytes, queue, .. } = &mut self.cache;
        for _ in 0..EVICTIONS + body / EVICTION_BYTES {
            if *bytes <= bytes_max && queue.len() <= self.tree.len() {
                return;
            }
            let Some(key) = queue.pop_front() else { return };
            let Some(index) = self.tree.get_mut(&key) else { continue };
            let is_kept = index.body.is_some() && index.touched;
            if is_kept {
                index.touched = false;
                queue.push_back(key);
                continue;
            }
            index.queued = false;
            *bytes -= index.body.take().map_or(0, |body| body.len());
        }
    }

    /// What is known of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyIndex> {
        self.tree.get(key)
    }

    /// What a key holds at a revision, or that it holds nothing; `None` if the
    /// engine must be asked.
    pub(crate) fn in_memory(&self, key: &[u8], at: i64) -> Option<Option<Bytes>> {
        let Some(index) = self.tree.get(key) else { return Some(None) };
        match index.visible(at) {
            None => Some(None),
            Some(version) if version == index.latest() => index.body.clone().map(Some),
            Some(_) => None,
        }
    }

    /// One version of a key, which the caller knows by name.
    pub(crate) fn pick(&self, key: &[u8], at: i64) -> Option<Pick> {
        let index = self.tree.get(key)?;
        let version = index.visible(at)?;
        Some(Pick::new(Bytes::new(), index, version, true))
    }

    /// The keys from one on, at a revision; and where to go on.
    pub(crate) fn slice(
        &self,
        (from, to): (&[u8], Option<&[u8]>),
        at: i64,
        max: usize,
        wants: Wants,
    ) -> (Vec<Pick>, Option<Bytes>) {
        let mut picks = Vec::new();
        let mut seen = 0;
        for (key, index) in self.tree.range(from, to) {
            if let Some(version) = index.visible(at) {
                let name = if wants.keys { Bytes::copy_from_slice(key) } else { Bytes::new() };
                picks.push(Pick::new(name, index, version, wants.bodies));
            }
            seen += 1;
            if picks.len() == max || seen == SLICE_KEYS_MAX {
                return (picks, Some(successor(key)));
            }
        }
        (picks, None)
    }

    /// Adds the versions that a range's keys had from revision `since` until before
    /// `end`, key by key, and stops when there are `max`. Returns where to go on.
    pub(crate) fn versions(
        &self,
        (from, to): (&[u8], Option<&[u8]>),
        (since, end): (i64, i64),
        max: usize,
        versions: &mut Vec<Version>,
    ) -> Option<Bytes> {
        let mut seen = 0;
        let walk = self.tree.stamped((from, to), since, &mut |key, index| {
            let new = index.since(since).take_while(|version| version.main < end);
            versions.extend(new.take(max - versions.len()));
            seen += 1;
            if versions.len() == max || seen == SLICE_KEYS_MAX {
                return ControlFlow::Break(successor(key));
            }
            ControlFlow::Continue(())
        });
        walk.break_value()
    }

    /// How many keys live in a range at a revision that is no older than what
    /// readers see.
    pub(crate) fn count(&self, range: &KeyRange, at: i64) -> i64 {
        let mut count = signed(self.tree.count(&range.from, range.to.as_deref()) as u64);
        let seen = self.flips.partition_point(|flip| flip.main <= at);
        for flip in self.flips[seen..].iter().filter(|flip| range.holds(&flip.key)) {
            count += if flip.is_alive { -1 } else { 1 };
        }
        count
    }

    /// Keys alive.
    pub(crate) fn len(&self) -> usize {
        self.tree.count(&[], None)
    }

    /// A row at or below a compaction: what becomes of it, while lists still read
    /// at some older revisions. The first such row of a key that goes takes all
    /// of them out of the index.
    pub(crate) fn purge(
        &mut self,
        version: Version,
        key: &[u8],
        row: usize,
        (to, listed): (i64, &[i64]),
    ) -> Fate {
        let Some(index) = self.tree.get_mut(key) else {
            self.bytes -= ROW_BYTES + row;
            return Fate::Goes;
        };
        if index.survivor(to) == Some(version) {
            return Fate::Survives;
        }
        if index.retains(version, to, listed) {
            return Fate::Retained;
        }
        self.bytes -= ROW_BYTES + row;
        if let Trimmed::Gone = index.trim(to, listed) {
            self.tree.remove(key);
            self.evict(0);
        }
        Fate::Goes
    }
}

impl Cache {
    /// The longest body that may still come in.
    fn room(&self) -> usize {
        (self.bytes_max + self.bytes_max / 8).saturating_sub(self.bytes)
    }
}

impl Pick {
    fn new(key: Bytes, index: &KeyIndex, version: Version, wants_body: bool) -> Pick {
        if index.latest() != version {
            return Pick { key, version, head: None, body: None };
        }
        let head = Head {
            create_revision: index.create_revision,
            version: index.version,
            lease: index.lease(),
            row_len: index.row_len,
        };
        let body = if wants_body { index.body.clone() } else { None };
        Pick { key, version, head: Some(head), body }
    }

    /// How long the row is, if that is known without reading it.
    pub(crate) fn row_len(&self) -> Option<usize> {
        let known = || self.head.map(|head| head.row_len as usize);
        self.body.as_ref().map(Bytes::len).or_else(known)
    }
}

impl KeyIndex {
    /// Says what the newest version holds.
    pub(crate) fn fill(&mut self, head: Head, body: Option<Bytes>) {
        self.row_len = head.row_len;
        self.create_revision = head.create_revision;
        self.version = head.version;
        self.set_lease(head.lease);
        self.body = body;
    }

    fn overwrite(&mut self, version: Version, head: Head, body: Option<Bytes>) -> Past {
        let (was_alive, lease) = (self.is_alive(), self.lease());
        let is_creation = !version.deleted && head.create_revision == version.main;
        // What a transaction changes twice had, before it, what it had before the first time.
        let is_first = self.latest().main < version.main;
        let queues = body.is_some() && !self.queued;
        let old = self.body.take();
        self.push(version);
        self.fill(head, body);
        self.touched = true;
        self.queued |= queues;
        Past {
            key: None,
            freed: old.as_ref().map_or(0, Bytes::len),
            previous: match old {
                _ if is_creation => Previous::None,
                Some(body) if is_first => Previous::Known(body),
                _ => Previous::Unknown,
            },
            lease,
            flips: was_alive == version.deleted,
            queues,
        }
    }
}

fn head(kv: &KeyValue, row: &[u8]) -> Head {
    let KeyValue { create_revision, version, lease, .. } = *kv;
    Head { create_revision, version, lease, row_len: row_len(row) }
}

/// A row came in one message, and those are shorter than that.
pub(crate) fn row_len(row: &[u8]) -> u32 {
    u32::try_from(row.len()).expect("a row fits into a message")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(main: i64, deleted: bool) -> Version {
        Version { main, sub: 0, deleted }
    }

    fn put(keyspace: &mut Keyspace, main: i64, key: &str) {
        keyspace.put(version(main, false), key.as_bytes(), "value".into(), 0);
    }

    #[test]
    fn a_count_is_that_of_the_entry_that_readers_see() {
        let mut keyspace = Keyspace::new(1, 0);
        let all = KeyRange::new(&"a".into(), &"z".into());
        put(&mut keyspace, 2, "a");
        put(&mut keyspace, 3, "b");
        keyspace.delete(version(4, true), b"a");
        put(&mut keyspace, 5, "a");
        keyspace.delete(version(6, true), b"b");
        let counts: Vec<_> = (1..8).map(|at| keyspace.count(&all, at)).collect();
        assert_eq!(counts, [0, 1, 2, 1, 2, 1, 1]);
        let other = KeyRange::new(&"b".into(), &Bytes::new());
        assert_eq!((keyspace.count(&other, 4), keyspace.count(&other, 6)), (1, 0));
        assert_eq!(keyspace.settle().len(), 5);
        assert_eq!(keyspace.count(&all, 6), 1);
    }

    #[test]
    fn the_cache_keeps_what_fits_and_what_is_written_again() {
        let mut keyspace = Keyspace::new(1, 200);
        put(&mut keyspace, 2, "hot");
        for main in 3..100 {
            put(&mut keyspace, main, &format!("key {main}"));
            put(&mut keyspace, main + 100, &format!("key {main}"));
            keyspace.put(version(1000 + main, false), b"hot", "value".into(), 0);
            assert!(keyspace.cache.bytes <= 225);
            assert!(keyspace.cache.queue.len() <= keyspace.tree.len());
        }
        assert!(matches!(keyspace.in_memory(b"hot", 2000), Some(Some(_))));
        assert!(keyspace.in_memory(b"key 3", 2000).is_none());
        let held = keyspace.tree.range(b"", None).filter_map(|(_, index)| index.body.as_ref());
        assert_eq!(held.map(Bytes::len).sum::<usize>(), keyspace.cache.bytes);
    }

    /// Bodies in memory, and keys that were touched since the cache looked at them.
    fn cached(keyspace: &Keyspace) -> (usize, usize) {
        let indexes = || keyspace.tree.range(b"", None).map(|(_, index)| index);
        let bodies = indexes().filter(|index| index.body.is_some()).count();
        (bodies, indexes().filter(|index| index.touched).count())
    }

    #[test]
    fn no_change_evicts_more_than_a_few_bodies() {
        const KEYS: i64 = 4000;
        let mut keyspace = Keyspace::new(1, 1 << 20);
        for main in 0..2 * KEYS {
            put(&mut keyspace, 2 + main, &format!("key {}", main % KEYS));
        }
        assert_eq!(cached(&keyspace), (4000, 4000));
        // As if most rows had been purged: a share of what is left is less.
        keyspace.cache.bytes_max /= 100;
        let mut before = cached(&keyspace);
        let mut changes = 0;
        while keyspace.cache.bytes > keyspace.cache.bytes_max {
            put(&mut keyspace, 3 * KEYS + changes, "another");
            let after = cached(&keyspace);
            let looked_at = before.0.abs_diff(after.0) + before.1.abs_diff(after.1);
            assert!(looked_at <= EVICTIONS + 2, "{before:?} became {after:?}");
            before = after;
            changes += 1;
        }
        assert!(changes < KEYS, "each change evicts more than it adds");
    }

    #[test]
    fn the_cache_takes_long_bodies_in_while_it_is_full_of_short_ones() {
        let mut keyspace = Keyspace::new(1, 1 << 20);
        for main in 2..40_000 {
            put(&mut keyspace, main, &format!("key {main}"));
        }
        let long = Bytes::from(vec![b'x'; 100_000]);
        for main in 40_000..40_200 {
            let key = format!("key {main}");
            keyspace.put(version(main, false), key.as_bytes(), long.clone(), 0);
            assert!(keyspace.cache.bytes <= (1 << 20) + (1 << 17));
        }
        assert!(matches!(keyspace.in_memory(b"key 40199", 50_000), Some(Some(_))));
    }

    #[test]
    fn what_is_read_finds_room_in_a_full_cache() {
        let mut keyspace = Keyspace::new(1, 1 << 20);
        (2..40_000).for_each(|main| put(&mut keyspace, main, &format!("key {main}")));
        assert!(keyspace.in_memory(b"key 2", 2).is_none());
        keyspace.cache.bytes_max = 1 << 10;
        let is_kept = (0..20_000).any(|_| {
            keyspace.remember(b"key 2", version(2, false), Bytes::from_static(b"row"));
            keyspace.in_memory(b"key 2", 2).is_some()
        });
        assert!(is_kept);
    }

    #[test]
    fn keys_that_come_and_go_leave_nothing_behind() {
        let mut keyspace = Keyspace::new(1, 1 << 20);
        let mut main = 2;
        for _ in 0..100 {
            put(&mut keyspace, main, "lock");
            keyspace.delete(version(main + 1, true), b"lock");
            let (value, tombstone) = (version(main, false), version(main + 1, true));
            let row = body::encode(&mut KeyValue::default(), b"lock").len();
            assert_eq!(keyspace.purge(value, b"lock", 20, (main + 2, &[])), Fate::Goes);
            assert_eq!(keyspace.purge(tombstone, b"lock", row, (main + 2, &[])), Fate::Goes);
            main += 2;
        }
        drop(keyspace.settle());
        assert_eq!((keyspace.len(), keyspace.tree.len(), keyspace.cache.bytes), (0, 0, 0));
        assert!(keyspace.cache.queue.len() <= 1 && keyspace.flips.is_empty());
    }
}
