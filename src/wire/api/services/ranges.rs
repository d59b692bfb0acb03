//! [`KeyRangeSet`]: a set of keys, as ranges. It finds txns that write a key twice.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// A set of keys, stored as a map from each range's first key to its end. Adjacent and overlapping
/// ranges are merged.
#[derive(Debug, Default)]
pub(crate) struct KeyRangeSet {
    ends: BTreeMap<Bytes, Bytes>,
}

impl KeyRangeSet {
    /// Adds the etcd range from `key` to `range_end`; an empty `range_end` means one key. As in
    /// etcd, a range whose end is one zero byte (all keys from `key` on) is not added, and neither
    /// is one that ends before it begins.
    pub(crate) fn add(&mut self, key: &Bytes, range_end: &Bytes) {
        let end =
            if range_end.is_empty() { [&key[..], &[0]].concat().into() } else { range_end.clone() };
        if *key < end {
            self.insert_and_coalesce(key.clone(), end);
        }
    }

    /// Adds all ranges of another set.
    pub(crate) fn merge(&mut self, other: KeyRangeSet) {
        for (begin, end) in other.ends {
            self.insert_and_coalesce(begin, end);
        }
    }

    /// Whether a key is in the set.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.last_range_starting_by(key).is_some_and(|(_, end)| key < &end[..])
    }

    fn last_range_starting_by(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.ends.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }

    fn insert_and_coalesce(&mut self, mut begin: Bytes, mut end: Bytes) {
        if let Some((earlier, its_end)) = self.last_range_starting_by(&begin)
            && begin <= *its_end
        {
            begin = earlier.clone();
            end = end.max(its_end.clone());
        }

        while let Some((later, its_end)) = self.ends.range(begin.clone()..=end.clone()).next() {
            let later = later.clone();
            end = end.max(its_end.clone());
            self.ends.remove(&later);
        }
        self.ends.insert(begin, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(list: &[(&'static str, &'static str)]) -> KeyRangeSet {
        let mut ranges = KeyRangeSet::default();
        for (key, end) in list {
            ranges.add(&Bytes::from_static(key.as_bytes()), &Bytes::from_static(end.as_bytes()));
        }
        ranges
    }

    #[test]
    fn ranges_that_touch_become_one() {
        let joined = ranges(&[("c", "e"), ("a", "b"), ("b", "c"), ("g", "h"), ("d", "f")]);
        let all: Vec<_> = joined.ends.iter().map(|(a, b)| (&a[..], &b[..])).collect();
        assert_eq!(all, [(&b"a"[..], &b"f"[..]), (b"g", b"h")]);
    }

    #[test]
    fn a_range_has_its_first_key_but_not_its_end() {
        let list = ranges(&[("b", "d"), ("x", "")]);
        let held: Vec<_> = ["a", "b", "c", "d", "x", "x\0"]
            .into_iter()
            .filter(|k| list.contains(k.as_bytes()))
            .collect();
        assert_eq!(held, ["b", "c", "x"]);
    }

    #[test]
    fn a_range_without_an_upper_bound_is_not_added() {
        let list = ranges(&[("b", "\0"), ("\0", "\0"), ("d", "c")]);
        assert!(!list.contains(b"b") && !list.contains(b"z") && !list.contains(b"c"));
    }
}
