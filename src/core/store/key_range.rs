//! [`KeyRange`]: the keys that a request, a permission or a watcher refers to.

use bytes::Bytes;

/// A half-open range of keys, which may hold a single key or have no upper bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    /// The first key of the range.
    pub from: Bytes,
    /// The exclusive end of the range; `None` if the range has no upper bound.
    pub to: Option<Bytes>,
}

impl KeyRange {
    /// Converts etcd's `key` and `range_end`. An empty end selects one key. An end of one zero byte
    /// selects all keys from `key` on, which is every key if `key` is empty.
    pub fn new(key: &Bytes, range_end: &Bytes) -> KeyRange {
        let to = match range_end.as_ref() {
            [] => Some(key_successor(key)),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        KeyRange { from: key.clone(), to }
    }

    /// Returns whether the range contains `key`.
    pub fn holds(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.to.as_ref().is_none_or(|to| *key < **to)
    }

    /// Returns the range's key, if the range covers exactly one key.
    pub fn single(&self) -> Option<&Bytes> {
        let rest = self.to.as_ref()?.strip_prefix(self.from.as_ref())?;
        (rest == [0]).then_some(&self.from)
    }

    /// Returns whether the range can contain no key, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }
}

/// Returns the smallest key that sorts after `key`.
pub(super) fn key_successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(&key.into(), &end.into())
    }

    #[test]
    fn the_end_of_a_range_has_three_meanings() {
        let single = range("a", "");
        assert!(single.holds(b"a") && !single.holds(b"a\0") && !single.holds(b"b"));
        assert_eq!(single.single(), Some(&"a".into()));
        let rest = range("a", "\0");
        assert!(rest.holds(b"a") && rest.holds(b"\xff\xff") && !rest.holds(b"A"));
        let half_open = range("a", "c");
        assert!(half_open.holds(b"b\xff") && !half_open.holds(b"c"));
        assert!(half_open.single().is_none() && rest.single().is_none());
        let everything = range("", "\0");
        assert!(everything.holds(b"\0"));
    }

    #[test]
    fn a_range_that_ends_before_it_begins_is_empty() {
        assert!(range("b", "a").is_empty() && range("b", "b").is_empty());
        assert!(!range("b", "").is_empty() && !range("b", "\0").is_empty());
    }
}
