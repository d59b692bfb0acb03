//! [`CallSubject`]: the operation and the keys under which a call is counted.

use bytes::Bytes;

use kat_core::store::{CostliestOp, group_of};
use kat_proto::etcdserverpb as pb;

/// Keys in the load statistics are truncated to this many bytes.
pub(super) const KEY_BYTES_MAX: usize = 256;

/// The operation name under which watchers are counted.
pub(crate) const WATCH: &str = "watch";
/// The names of the operations that may store values.
pub(super) const STORING_OPS: [&str; 2] = ["put", "txn"];

/// The keys that a call accesses: one key, or all keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Target {
    /// Returns the target for a single key, truncated to `KEY_BYTES_MAX`.
    pub(crate) fn key(key: &Bytes) -> Target {
        Target { key: key.slice(..key.len().min(KEY_BYTES_MAX)), is_prefix: false }
    }

    /// Returns the single key or the longest prefix that covers the etcd range from `key` to `end`.
    pub(crate) fn range(key: &Bytes, end: &[u8]) -> Target {
        if end == [0] {
            return Target { key: Bytes::new(), is_prefix: true };
        }
        if end.is_empty() || end.strip_prefix(&key[..]) == Some(&[0][..]) {
            return Target::key(key);
        }
        let common = key.iter().zip(end).take_while(|(first, last)| first == last).count();
        // The range of a prefix ends at that prefix with its last byte raised by one.
        let is_raised = end.len() == common + 1
            && key.get(common).and_then(|byte| byte.checked_add(1)) == Some(end[common]);
        let len = common + usize::from(is_raised);
        Target { key: key.slice(..len.min(KEY_BYTES_MAX)), is_prefix: true }
    }

    /// Returns the prefix under which the load statistics group this target.
    pub(super) fn group(&self) -> &[u8] {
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
pub(crate) struct CallSubject {
    pub(super) op: &'static str,
    pub(super) target: Option<Target>,
}

impl CallSubject {
    /// Returns the subject of a call that names no key.
    pub(crate) fn named(op: &'static str) -> CallSubject {
        CallSubject { op, target: None }
    }

    /// Returns the subject of an operation on the etcd range from `key` to `end`.
    pub(crate) fn new(op: &'static str, key: &Bytes, end: &[u8]) -> CallSubject {
        CallSubject { op, target: Some(Target::range(key, end)) }
    }

    /// Returns the subject of a lock or election call, whose keys are under the prefix `name/`.
    pub(crate) fn queue(op: &'static str, name: &[u8]) -> CallSubject {
        let name = &name[..name.len().min(KEY_BYTES_MAX - 1)];
        let target = Target { key: [name, &b"/"[..]].concat().into(), is_prefix: true };
        CallSubject { op, target: Some(target) }
    }

    /// Returns the subject of a Range request, whose operation is `get`, `count` or `list`.
    pub(crate) fn range(range: &pb::RangeRequest) -> CallSubject {
        let op = match (range.range_end.is_empty(), range.count_only) {
            (true, _) => "get",
            (false, true) => "count",
            (false, false) => "list",
        };
        CallSubject::new(op, &range.key, &range.range_end)
    }

    /// Returns the operation and keys under which a txn branch is counted: those of its costliest
    /// compare or operation, `part`.
    pub(crate) fn branch(part: Option<CostliestOp<'_>>) -> CallSubject {
        part.map_or(CallSubject::named("txn"), |part| CallSubject::new(part.op, part.key, part.end))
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
            let target = Target::range(&key.into(), end.as_bytes());
            assert_eq!(target.group(), group.as_bytes(), "{key:?} {end:?}");
        }
        assert!(!Target::range(&"a".into(), b"a\0").is_prefix);
        assert_eq!(Target::key(&vec![7; 1 << 20].into()).key.len(), KEY_BYTES_MAX);
    }
}
