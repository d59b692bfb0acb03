//! The permissions of users on ranges of keys.
//!
//! A user has the union of its roles' permissions: ranges of several roles that overlap or touch
//! count as one range. A user with the role `root` may do everything (`gate.rs`).

use std::collections::BTreeSet;

use bytes::Bytes;

use super::key_range::KeyRange;
use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type;

/// The kind of access to a key that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access.
    Read,
    /// Write access: a put or a deletion.
    Write,
}

/// Returns whether a permission has a non-empty key and a non-empty range. etcd up to 3.5.7 stores
/// invalid permissions, which allow nothing in any release.
pub(super) fn is_valid_permission(permission: &Permission) -> bool {
    !permission.key.is_empty() && !KeyRange::new(&permission.key, &permission.range_end).is_empty()
}

/// Whether the type of a permission includes an access. An unknown type includes none.
pub(super) fn grants_access(permission: &Permission, access: Access) -> bool {
    matches!(
        (Type::try_from(permission.perm_type), access),
        (Ok(Type::Readwrite), _)
            | (Ok(Type::Read), Access::Read)
            | (Ok(Type::Write), Access::Write)
    )
}

/// The key ranges that a user may read and write, merged from all its roles.
#[derive(Default)]
pub(super) struct MergedPermissions {
    read: KeyRangeSet,
    write: KeyRangeSet,
    /// The ranges including the permissions whose key is empty, if the user has any.
    with_empty_keys: Option<Box<MergedPermissions>>,
}

impl MergedPermissions {
    /// Merges permissions into one set of readable ranges and one set of writable ranges.
    pub(super) fn from_permissions<'a>(
        permissions: impl Iterator<Item = &'a Permission>,
    ) -> MergedPermissions {
        let all: Vec<_> = permissions.collect();
        let valid: Vec<_> =
            all.iter().copied().filter(|permission| is_valid_permission(permission)).collect();
        let has_empty_key = all.iter().any(|permission| permission.key.is_empty());
        let with_empty_keys = has_empty_key.then(|| Box::new(MergedPermissions::merge(&all)));
        MergedPermissions { with_empty_keys, ..MergedPermissions::merge(&valid) }
    }

    fn merge(permissions: &[&Permission]) -> MergedPermissions {
        let cover = |access| {
            let granted = permissions.iter().filter(|permission| grants_access(permission, access));
            let ranges =
                granted.map(|permission| KeyRange::new(&permission.key, &permission.range_end));
            KeyRangeSet::from_ranges(ranges.collect())
        };
        MergedPermissions {
            read: cover(Access::Read),
            write: cover(Access::Write),
            with_empty_keys: None,
        }
    }

    /// Returns the user's key ranges including permissions with an empty key, which kat 0.2.0
    /// treats as the smallest key; `None` if the user has no such permission.
    pub(super) fn including_empty_key_grants(&self) -> Option<&MergedPermissions> {
        self.with_empty_keys.as_deref()
    }

    /// Returns the keys to which the user has `access`.
    pub(super) fn allowed_keys(&self, access: Access) -> &KeyRangeSet {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}

/// A set of keys, as sorted ranges of which no two overlap or touch.
#[derive(Default)]
pub(super) struct KeyRangeSet(Vec<KeyRange>);

impl KeyRangeSet {
    /// Builds the set by sorting the ranges, and merging those that overlap or touch.
    fn from_ranges(mut ranges: Vec<KeyRange>) -> KeyRangeSet {
        ranges.sort();

        let mut merged: Vec<KeyRange> = Vec::with_capacity(ranges.len());
        for range in ranges {
            // A range whose `to` is `None` has no upper bound.
            match merged.last_mut() {
                Some(last) if last.to.as_ref().is_none_or(|to| range.from <= *to) => {
                    let reaches_on = match (&last.to, &range.to) {
                        (None, _) => false,
                        (Some(_), None) => true,
                        (Some(end), Some(further)) => further > end,
                    };
                    if reaches_on {
                        last.to = range.to;
                    }
                }
                _ => merged.push(range),
            }
        }
        KeyRangeSet(merged)
    }

    /// Returns the range that contains `key`, if any.
    fn range_containing(&self, key: &Bytes) -> Option<&KeyRange> {
        let behind = self.0.partition_point(|held| held.from <= *key);
        self.0[..behind].last().filter(|held| held.holds(key))
    }

    /// Returns whether the set contains every key of `range`.
    pub(super) fn contains_range(&self, range: &KeyRange) -> bool {
        let Some(held) = self.range_containing(&range.from) else { return false };
        match (&held.to, &range.to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(wanted)) => wanted <= end,
        }
    }

    /// Returns whether the set contains all `keys`. Takes one step per range, not per key.
    pub(super) fn contains_all_keys(&self, keys: &BTreeSet<Bytes>) -> bool {
        let mut next = keys.first();
        while let Some(key) = next {
            let Some(held) = self.range_containing(key) else { return false };
            next = held.to.as_ref().and_then(|to| keys.range(to.clone()..).next());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(&key.into(), &end.into())
    }

    fn cover(ranges: &[(&'static str, &'static str)]) -> KeyRangeSet {
        KeyRangeSet::from_ranges(ranges.iter().map(|(key, end)| range(key, end)).collect())
    }

    #[test]
    fn ranges_that_overlap_or_touch_count_as_one() {
        let cover = cover(&[("m", "p"), ("a", "c"), ("c", "e"), ("b", "d"), ("e", "")]);
        assert!(cover.contains_range(&range("a", "e\0")) && cover.contains_range(&range("e", "")));
        assert!(
            !cover.contains_range(&range("a", "f")) && !cover.contains_range(&range("e\0", ""))
        );
        assert!(
            cover.contains_range(&range("m", "p")) && !cover.contains_range(&range("m", "p\0"))
        );
        assert!(
            !cover.contains_range(&range("d", "n")) && !cover.contains_range(&range("a", "\0"))
        );
    }

    #[test]
    fn keys_are_all_covered_or_one_is_not() {
        let cover = cover(&[("a", "c"), ("f", "h"), ("m", "")]);
        let holds = |keys: &[&'static str]| {
            cover.contains_all_keys(&keys.iter().map(|key| Bytes::from(*key)).collect())
        };
        assert!(holds(&[]) && holds(&["a", "b", "bz", "f", "m"]) && holds(&["g"]));
        for other in ["A", "c", "d", "h", "l", "n"] {
            assert!(!holds(&["a", "b", "f", "g", "m", other]), "{other}");
        }
    }

    #[test]
    fn a_range_within_another_does_not_shorten_it() {
        let cover = cover(&[("a", "z"), ("b", "c"), ("a", "m")]);
        assert!(cover.contains_range(&range("a", "z")) && !cover.contains_range(&range("z", "")));
    }

    #[test]
    fn what_has_no_end_covers_everything_behind_it() {
        let cover = cover(&[("k", "\0"), ("x", "y")]);
        assert!(cover.contains_range(&range("k", "\0")) && cover.contains_range(&range("z", "")));
        assert!(
            !cover.contains_range(&range("j", "\0")) && !cover.contains_range(&range("j", "k"))
        );
    }

    #[test]
    fn an_empty_range_is_covered_only_where_it_lies() {
        let cover = cover(&[("a", "c")]);
        assert!(!cover.contains_range(&range("z", "b")) && cover.contains_range(&range("b", "b")));
        assert!(!KeyRangeSet::default().contains_range(&range("a", "")));
    }
}
