//! Which keys take the most space, by the first parts of their names.
//!
//! An operator whose store is full has to know what to delete. The keys are walked in their order:
//! those with the same prefix are neighbours, so that memory does not grow with their number.

use bytes::Bytes;

use super::cursor::Cursor;
use crate::store::index::keyspace::{SLICE_KEYS_MAX, Wants};
use crate::store::key_range::KeyRange;
use crate::store::view::Source;

/// The longest prefixes have so many parts, each of which ends with a slash. Kubernetes has three
/// before the names of its objects: `/`, `registry/` and `pods/`.
const PARTS_MAX: usize = 3;
/// How many prefixes are returned.
const LARGEST: usize = 3;

/// Live keys that begin alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSize {
    /// How they begin. It is a whole key if that has fewer parts.
    pub prefix: Bytes,
    /// What the newest versions of these keys take.
    pub bytes: u64,
}

/// Returns the prefixes whose live keys take the most space, the largest first: as long ones as
/// possible that still have half of all data.
pub(crate) fn largest(source: Source<'_>) -> Vec<PrefixSize> {
    let all = KeyRange::new(&"\0".into(), &"\0".into());
    let mut cursor = Cursor::new(&all, Wants { keys: true, bodies: false });
    let mut sums: Vec<_> = (1..=PARTS_MAX).map(Sums::new).collect();
    let mut total = 0;
    loop {
        let picks = cursor.slice(source, SLICE_KEYS_MAX);
        if picks.is_empty() {
            break;
        }
        for pick in picks {
            // The index has no length of a key that was written since the walk began.
            let bytes = pick.row_len().unwrap_or_default() as u64;
            total += bytes;
            sums.iter_mut().for_each(|sums| sums.add(&pick.key, bytes));
        }
    }
    let mut found = Vec::new();
    for sums in sums {
        let largest = sums.finish();
        if found.is_empty() || largest.iter().map(|it| it.bytes).sum::<u64>() >= total / 2 {
            found = largest;
        }
    }
    found
}

/// The sums for prefixes with so many parts.
struct Sums {
    parts: usize,
    /// The prefix of the last key.
    current: PrefixSize,
    largest: Vec<PrefixSize>,
}

impl Sums {
    fn new(parts: usize) -> Sums {
        Sums { parts, current: PrefixSize::default(), largest: Vec::new() }
    }

    fn add(&mut self, key: &[u8], bytes: u64) {
        let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        let end = slashes.map(|(at, _)| at + 1).nth(self.parts - 1);
        let prefix = &key[..end.unwrap_or(key.len())];
        if self.current.prefix != prefix {
            self.close();
            self.current.prefix = Bytes::copy_from_slice(prefix);
        }
        self.current.bytes += bytes;
    }

    fn close(&mut self) {
        let last = std::mem::take(&mut self.current);
        let at = self.largest.partition_point(|it| it.bytes >= last.bytes);
        if at < LARGEST && last.bytes > 0 {
            self.largest.insert(at, last);
            self.largest.truncate(LARGEST);
        }
    }

    fn finish(mut self) -> Vec<PrefixSize> {
        self.close();
        self.largest
    }
}
