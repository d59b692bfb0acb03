//! [`CallLoadLabel`]: the operation and the keys under which a call is counted.

use bytes::Bytes;

use kat_core::store::{CostliestOp, group_of};
use kat_proto::etcdserverpb as pb;

/// Keys in the load statistics are truncated to this many bytes.
pub(super) const RECORDED_KEY_BYTES_MAX: usize = 256;

/// The operation name under which watchers are counted.
pub(crate) const WATCH_OP_NAME: &str = "watch";
/// The names of the operations that may store values.
pub(super) const VALUE_WRITING_OPS: [&str; 2] = ["put", "txn"];

/// The keys that a call accesses: one key, or all keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyOrPrefix {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl KeyOrPrefix {
    /// Returns the target for a single key, truncated to `RECORDED_KEY_BYTES_MAX`.
    pub(crate) fn from_key(key: &Bytes) -> KeyOrPrefix {
        KeyOrPrefix { key: key.slice(..key.len().min(RECORDED_KEY_BYTES_MAX)), is_prefix: false }
    }

    /// Returns the single key or the longest prefix that covers the etcd range from `key` to `end`.
    pub(crate) fn from_range(key: &Bytes, end: &[u8]) -> KeyOrPrefix {
        if end == [0] {
            return KeyOrPrefix { key: Bytes::new(), is_prefix: true };
        }
        if end.is_empty() || end.strip_prefix(&key[..]) == Some(&[0][..]) {
            return KeyOrPrefix::from_key(key);
        }

        let common = key.iter().zip(end).take_while(|(first, last)| first == last).count();
        // The range of a prefix ends at that prefix with its last byte raised by one.
        let is_raised = end.len() == common + 1
            && key.get(common).and_then(|byte| byte.checked_add(1)) == Some(end[common]);
        let len = common + usize::from(is_raised);
        KeyOrPrefix { key: key.slice(..len.min(RECORDED_KEY_BYTES_MAX)), is_prefix: true }
    }

    /// Returns the prefix under which the load statistics group this target.
    pub(super) fn grouping_prefix(&self) -> &[u8] {
        let group = group_of(&self.key);
        if !self.is_prefix || self.key.ends_with(b"/") || group.len() == self.key.len() {
            return group;
        }
        // The last part of `/jobs` is not the name of a key: its group is `/jobs`, not `/`.
        let below = group_of(&[&self.key[..], &b"/"[..]].concat()).len();
        if below > self.key.len() { &self.key } else { group }
    }
}

/// The operation name and the keys, if any, under which the load statistics count a call.
#[derive(Clone, Debug)]
pub(crate) struct CallLoadLabel {
    pub(super) op: &'static str,
    pub(super) target: Option<KeyOrPrefix>,
}

impl CallLoadLabel {
    /// Returns the subject of a call that names no key.
    pub(crate) fn without_key(op: &'static str) -> CallLoadLabel {
        CallLoadLabel { op, target: None }
    }

    /// Returns the subject of an operation on the etcd range from `key` to `end`.
    pub(crate) fn new(op: &'static str, key: &Bytes, end: &[u8]) -> CallLoadLabel {
        CallLoadLabel { op, target: Some(KeyOrPrefix::from_range(key, end)) }
    }

    /// Returns the subject of a lock or election call, whose keys are under the prefix `name/`.
    pub(crate) fn for_lock_queue(op: &'static str, name: &[u8]) -> CallLoadLabel {
        let name = &name[..name.len().min(RECORDED_KEY_BYTES_MAX - 1)];
        let target = KeyOrPrefix { key: [name, &b"/"[..]].concat().into(), is_prefix: true };
        CallLoadLabel { op, target: Some(target) }
    }

    /// Returns the subject of a Range request, whose operation is `get`, `count` or `list`.
    pub(crate) fn for_range_request(range: &pb::RangeRequest) -> CallLoadLabel {
        let op = match (range.range_end.is_empty(), range.count_only) {
            (true, _) => "get",
            (false, true) => "count",
            (false, false) => "list",
        };
        CallLoadLabel::new(op, &range.key, &range.range_end)
    }

    /// Returns the operation and keys under which a txn branch is counted: those of its costliest
    /// compare or operation, `part`.
    pub(crate) fn for_txn_branch(part: Option<CostliestOp<'_>>) -> CallLoadLabel {
        part.map_or(CallLoadLabel::without_key("txn"), |part| {
            CallLoadLabel::new(part.op, part.key, part.end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_under_the_prefix_that_covers_it() {
        let cases = [
            ("/registry/pods/", "/registry/pods0", "/registry/pods/"),
            ("/registry/pods/ns/web\0", "/registry/pods0", "/registry/pods/"),
            ("/registry/pods/ns/", "/registry/pods/ns0", "/registry/pods/"),
            ("/registry/pods/ns/web", "", "/registry/pods/"),
            ("/jobs", "/jobt", "/jobs"),
            ("/a/1", "/z/9", "/"),
            ("/a/", "\0", ""),
            ("\0", "\0", ""),
        ];
        for (key, end, group) in cases {
            let target = KeyOrPrefix::from_range(&key.into(), end.as_bytes());
            assert_eq!(target.grouping_prefix(), group.as_bytes(), "{key:?} {end:?}");
        }
        assert!(!KeyOrPrefix::from_range(&"a".into(), b"a\0").is_prefix);
        assert_eq!(
            KeyOrPrefix::from_key(&vec![7; 1 << 20].into()).key.len(),
            RECORDED_KEY_BYTES_MAX
        );
    }
}
