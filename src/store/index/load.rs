//! [`Loader`]: fills the index from the rows of a store that is opened.
//!
//! Rows come in the order of their revisions, and so their keys in any order. A
//! search for one key in a large index waits for memory several times. So rows
//! gather here first, and enter the index sorted by key: the first million makes
//! up the tree node by node, without any search, and those behind it pass the
//! same nodes as their neighbours, which are in the processor's cache by then.

use std::collections::VecDeque;

use super::key::KeyIndex;
use super::keyspace::{Head, Keyspace, ROW_BYTES, row_len};
use super::tree::Key;
use crate::store::body::Body;
use crate::store::lease::Leases;
use crate::store::schema::Version;

/// Rows that gather before they enter the index. More would need more memory for
/// a moment, and fewer have fewer neighbours in a large index.
const ROWS_MAX: usize = 1 << 20;
/// Bytes of their keys, likewise.
const KEY_BYTES_MAX: usize = 64 << 20;

/// Rows on their way into the index.
#[derive(Default)]
pub(crate) struct Loader {
    rows: Vec<Row>,
    /// The keys of all rows, one behind the other.
    keys: Vec<u8>,
    /// What the rows take.
    bytes: usize,
}

/// What the index keeps of a row, and where its key ends in the buffer.
#[derive(Clone, Copy)]
struct Row {
    version: Version,
    head: Head,
    key_end: usize,
}

/// A row to be sorted: the part of its key that most comparisons need, and its
/// place among the rows.
type Place = (u64, u32);

impl Loader {
    /// Takes a row; rows come in ascending order.
    pub(crate) fn push(&mut self, version: Version, body: &Body<'_>, row: &[u8]) {
        self.keys.extend_from_slice(body.key);
        let &Body { create_revision, version: count, lease, .. } = body;
        let head = Head { create_revision, version: count, lease, row_len: row_len(row) };
        self.rows.push(Row { version, head, key_end: self.keys.len() });
        self.bytes += ROW_BYTES + row.len();
    }

    /// Whether the rows should enter the index before more of them come.
    pub(crate) fn is_full(&self) -> bool {
        self.rows.len() >= ROWS_MAX || self.keys.len() >= KEY_BYTES_MAX
    }

    fn key(&self, place: u32) -> &[u8] {
        let place = place as usize;
        let start = if place == 0 { 0 } else { self.rows[place - 1].key_end };
        &self.keys[start..self.rows[place].key_end]
    }

    /// The places of the rows, by key and then by revision.
    fn sorted(&self) -> Vec<Place> {
        let places = 0..u32::try_from(self.rows.len()).expect("there are at most ROWS_MAX");
        let first = if self.rows.is_empty() { &[][..] } else { self.key(0) };
        // Keys often begin alike: what they share tells nothing.
        let shared = places.clone().fold(first.len(), |shared, place| {
            let pairs = first[..shared].iter().zip(self.key(place));
            pairs.take_while(|(one, other)| one == other).count()
        });
        let mut sorted: Vec<Place> =
            places.map(|place| (number(&self.key(place)[shared..]), place)).collect();
        sorted.sort_unstable_by(|one, other| {
            let by_key = || self.key(one.1)[shared..].cmp(&self.key(other.1)[shared..]);
            one.0.cmp(&other.0).then_with(by_key).then(one.1.cmp(&other.1))
        });
        sorted
    }

    /// Puts all rows into the index, and attaches their keys to leases.
    pub(crate) fn flush(&mut self, keyspace: &mut Keyspace, leases: &mut Leases) {
        let sorted = self.sorted();
        let keys = Keys { rows: self, groups: sorted.chunks(NEAR), near: Loader::default(), at: 0 };
        keyspace.load(keys, self.bytes, |key, before, after| leases.attach(key, before, after));
        self.clear();
    }

    fn clear(&mut self) {
        self.rows.clear();
        self.keys.clear();
        self.bytes = 0;
    }

    /// Copies rows, so that they are next to one another.
    fn copy(&mut self, rows: &Loader, places: &[Place]) {
        self.clear();
        for (_, place) in places {
            self.keys.extend_from_slice(rows.key(*place));
            self.rows.push(Row { key_end: self.keys.len(), ..rows.rows[*place as usize] });
        }
    }
}

/// Sorted rows that are copied at once: a loop that does nothing else waits for
/// memory once for many of them.
const NEAR: usize = 256;

/// The keys in order, each with its versions.
struct Keys<'a> {
    rows: &'a Loader,
    groups: std::slice::Chunks<'a, Place>,
    /// Copies of the rows that come next, and which of them is the next.
    near: Loader,
    at: u32,
}

impl Keys<'_> {
    /// The next row, and its key.
    fn peek(&mut self) -> Option<(Row, &[u8])> {
        if self.at as usize == self.near.rows.len() {
            self.near.copy(self.rows, self.groups.next()?);
            self.at = 0;
        }
        Some((self.near.rows[self.at as usize], self.near.key(self.at)))
    }
}

impl Iterator for Keys<'_> {
    type Item = (Key, KeyIndex);

    fn next(&mut self) -> Option<(Key, KeyIndex)> {
        let (mut row, key) = self.peek()?;
        let key = Key::from(key);
        let mut index = KeyIndex::new(row.version);
        self.at += 1;
        while let Some((newer, _)) = self.peek().filter(|(_, other)| **other == *key) {
            index.push(newer.version);
            row = newer;
            self.at += 1;
        }
        index.fill(row.head, None);
        Some((key, index))
    }
}

/// Rows of the cache's first content: few enough that they cost next to nothing
/// beside all rows.
const NEWEST_ROWS_MAX: usize = 30_000;
/// Rows of a group, and groups.
const GROUP_ROWS: usize = 1000;
const GROUPS_MAX: usize = NEWEST_ROWS_MAX / GROUP_ROWS;

/// Where the newest rows begin, with which the cache is filled: known only once
/// all rows have passed.
pub(crate) struct Newest {
    groups: VecDeque<Group>,
    bytes_max: usize,
}

/// Rows side by side, from a revision on.
struct Group {
    from: i64,
    rows: usize,
    bytes: usize,
}

impl Newest {
    /// Of rows that take at most so many bytes.
    pub(crate) fn new(bytes_max: usize) -> Newest {
        Newest { groups: VecDeque::with_capacity(GROUPS_MAX + 1), bytes_max }
    }

    /// A row passes.
    pub(crate) fn push(&mut self, revision: i64, bytes: usize) {
        let group_bytes = self.bytes_max / GROUPS_MAX;
        match self.groups.back_mut() {
            Some(group) if group.rows < GROUP_ROWS && group.bytes + bytes <= group_bytes => {
                group.rows += 1;
                group.bytes += bytes;
            }
            _ => {
                self.groups.push_back(Group { from: revision, rows: 1, bytes });
                if self.groups.len() > GROUPS_MAX {
                    self.groups.pop_front();
                }
            }
        }
    }

    /// The revision from which on the rows take at most so many bytes.
    pub(crate) fn from(&self, bytes_max: usize) -> Option<i64> {
        let mut bytes = 0;
        let fits = |group: &&Group| {
            bytes += group.bytes;
            bytes <= bytes_max
        };
        self.groups.iter().rev().take_while(fits).last().map(|group| group.from)
    }
}

/// The first bytes of a key as a number that compares as they do.
fn number(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let len = key.len().min(8);
    bytes[..len].copy_from_slice(&key[..len]);
    u64::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::proto::mvccpb::KeyValue;
    use crate::store::body;
    use crate::store::key_range::KeyRange;

    /// What is found after so many rows entered the index at once.
    fn load(at_once: usize) -> String {
        let (mut keyspace, mut leases) = (Keyspace::new(1, 0), Leases::default());
        let mut loader = Loader::default();
        for (main, number) in (2..1000).zip(2_usize..) {
            // Keys of all lengths, each of which begins the longer ones.
            let key = &b"a long key, all of which counts"[..=number * number % 31];
            let deleted = main % 7 == 0;
            let kv = KeyValue { create_revision: main, lease: main % 5, ..KeyValue::default() };
            let mut kv = if deleted { KeyValue::default() } else { kv };
            let row = body::encode(&mut kv, key);
            let body = Body::parse(&row).expect("it was encoded");
            loader.push(Version { main, sub: 0, deleted }, &body, &row);
            if loader.rows.len() == at_once {
                loader.flush(&mut keyspace, &mut leases);
            }
        }
        loader.flush(&mut keyspace, &mut leases);
        let all = KeyRange::new(&Bytes::new(), &Bytes::from_static(&[0]));
        let (picks, _) = keyspace.slice((b"", None), 500, usize::MAX, Default::default());
        let versions: Vec<_> = picks.iter().map(|pick| pick.version).collect();
        let keys = (1..32).map(|len| keyspace.get(&b"a long key, all of which counts"[..len]));
        let keys: Vec<_> = keys.collect();
        let counts = (keyspace.len(), keyspace.count(&all, 1000), keyspace.bytes());
        format!("{counts:?} {versions:?} {keys:?}")
    }

    #[test]
    fn rows_make_the_same_index_however_many_enter_it_at_once() {
        let one_by_one = load(1);
        assert!(one_by_one.contains("older: [Version"), "{one_by_one}");
        assert_eq!(load(10), one_by_one);
        assert_eq!(load(usize::MAX), one_by_one);
    }

    #[test]
    fn the_newest_rows_are_those_that_fit() {
        let mut newest = Newest::new(30_000);
        (1..10_000).for_each(|revision| newest.push(revision, 100));
        // Whole groups of ten.
        assert_eq!(newest.from(30_000), Some(9701));
        assert_eq!(newest.from(15_000), Some(9851));
        assert_eq!(newest.from(0), None);
    }
}
