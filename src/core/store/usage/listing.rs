//! [`Listing`]: the groups below a prefix with their sizes, and the keys with the longest history.
//!
//! A walk goes from group to group, and each step takes a few descents of the tree under a short
//! lock. After [`LISTING_WALK_STEPS`] groups, each step also skips `1 / LISTING_WALK_STEPS` of all
//! bytes. So a walk ends after twice as many steps, and misses only groups that are smaller than
//! that share.

use std::cmp::Reverse;

use super::group::{ChildPrefix, child_prefix, is_kubernetes_key, prefix_range_end};
use super::sizes::{RangeSize, SMALLEST_CLIENT_KEY};
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::{QuotaBytes, Tree, TreeValue as _};
use crate::store::key_range::key_successor;
use crate::store::reader::Reader;
use crate::store::view::SharedStore;

/// The number of prefixes that a size listing visits one by one, before it begins to skip small
/// ones.
const LISTING_WALK_STEPS: i64 = 1024;
/// The most bytes of a key, after the prefix, by which keys are grouped. This bounds the memory.
const GROUPED_SUFFIX_BYTES_MAX: usize = 256;
/// The number of largest top-level prefixes that a listing may replace by their child prefixes. A
/// prefix is replaced only if it has at most [`EXPANDED_ROW_CHILDREN_MAX`] children.
const EXPANDED_ROWS_MAX: usize = 8;
const EXPANDED_ROW_CHILDREN_MAX: i64 = 128;
/// The number of old versions from which a key's history counts as long. A history with a tenth of
/// the prefix's bytes counts as long too.
const LONG_HISTORY_VERSIONS_MIN: u64 = 10;

/// One row of a size listing: all keys with a prefix, or a single key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixRow {
    /// The prefix or the key.
    pub prefix: Vec<u8>,
    /// Whether the row is a single key, without the longer keys that begin with it.
    pub is_key: bool,
    /// The number and size of the row's keys.
    pub sums: RangeSize,
}

impl PrefixRow {
    /// Returns the exclusive end of the row's key range; `None` if the range is unbounded.
    pub(super) fn range_end(&self) -> Option<Vec<u8>> {
        if self.is_key {
            Some(key_successor(&self.prefix).into())
        } else {
            prefix_range_end(&self.prefix)
        }
    }
}

/// The sizes of the child prefixes and keys one level below a prefix.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The totals of the whole prefix.
    pub total: PrefixRow,
    /// The child prefixes and keys, which do not overlap, the largest first. Their sizes are exact.
    pub rows: Vec<PrefixRow>,
    /// Whether `rows` covers every key. If not, small prefixes were skipped.
    pub is_complete: bool,
}

/// A key with many old versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongHistory {
    /// The key, or the beginning of a very long one.
    pub key: Vec<u8>,
    /// The number of the key's old versions.
    pub versions: u64,
    /// The bytes of the key's old versions.
    pub bytes: u64,
}

impl Reader {
    /// Lists the child prefixes one level below `prefix`, with their sizes. For the empty prefix, a
    /// large top-level prefix with few children is replaced by those children.
    pub fn list_prefixes(&self, prefix: &[u8]) -> Listing {
        let shared = self.shared_store();
        if prefix.is_empty() {
            return list_top_level_prefixes(&shared, LISTING_WALK_STEPS);
        }

        let mut listing = list_child_prefixes(&shared, prefix, LISTING_WALK_STEPS);
        // A single group that holds all keys says nothing, so list the level below it.
        if let [only] = &listing.rows[..]
            && !only.is_key
            && !matches!(child_prefix(&only.prefix, prefix.len()), ChildPrefix::Part(_))
        {
            listing = Listing {
                total: listing.total,
                ..list_child_prefixes(&shared, &only.prefix, LISTING_WALK_STEPS)
            };
        }
        listing
    }

    /// Returns the keys below a prefix whose history is long, the largest history first.
    pub fn long_histories(&self, prefix: &[u8]) -> Vec<LongHistory> {
        let mut found = Vec::new();
        let visit = |_: &Tree<KeyIndex>, key: &[u8], index: &KeyIndex| {
            let name = key[..key.len().min(prefix.len() + GROUPED_SUFFIX_BYTES_MAX)].to_vec();
            let versions = index.old_version_count() as u64;
            let bytes = index.held().history;
            found.push(LongHistory { key: name, versions, bytes: bytes.unsigned_abs() });
            Some(key_successor(key).into())
        };

        let (total, _) = visit_sampled_keys(
            &self.shared_store(),
            prefix,
            LISTING_WALK_STEPS,
            |held| held.history,
            visit,
        );

        // A key with few versions counts too, if its history is a tenth of the prefix's size.
        let is_heavy = |key: &LongHistory| key.versions > 2 && key.bytes >= total.bytes() / 10;
        found.retain(|key| key.versions >= LONG_HISTORY_VERSIONS_MIN || is_heavy(key));
        found.sort_by_key(|key| Reverse(key.bytes));
        found
    }
}

/// Lists the store's top-level prefixes, and replaces a large one that has few children by those
/// children. `steps` limits the scan.
pub(super) fn list_top_level_prefixes(shared: &SharedStore, steps: i64) -> Listing {
    let mut listing = list_child_prefixes(shared, &[], steps);
    for (place, row) in std::mem::take(&mut listing.rows).into_iter().enumerate() {
        let may_split = place < EXPANDED_ROWS_MAX && !row.is_key && !is_kubernetes_key(&row.prefix);
        if !may_split {
            listing.rows.push(row);
            continue;
        }

        let parts = list_child_prefixes(shared, &row.prefix, EXPANDED_ROW_CHILDREN_MAX);
        let is_dominant = |part: &PrefixRow| {
            part.prefix.ends_with(b"/") && part.sums.bytes() >= row.sums.bytes() / 4
        };
        if parts.is_complete && parts.rows.first().is_some_and(is_dominant) {
            listing.rows.extend(parts.rows);
        } else {
            listing.rows.push(row);
        }
    }

    listing.rows.sort_by_key(|row| Reverse(row.sums.bytes()));
    listing
}

/// Lists the child prefixes one level below `prefix`, with their sizes. After `steps` children,
/// small ones are skipped.
pub(super) fn list_child_prefixes(shared: &SharedStore, prefix: &[u8], steps: i64) -> Listing {
    let mut rows: Vec<PrefixRow> = Vec::new();
    let visit = |tree: &Tree<KeyIndex>, key: &[u8], index: &KeyIndex| {
        let row = listing_row_for_key(tree, prefix.len(), key, index);
        // A stem also covers the groups before it that begin with it.
        while rows.pop_if(|last| !row.is_key && last.prefix.starts_with(&row.prefix)).is_some() {}
        let end = row.range_end();
        rows.push(row);
        end
    };

    let (sums, is_complete) = visit_sampled_keys(shared, prefix, steps, QuotaBytes::total, visit);
    rows.sort_by_key(|row| Reverse(row.sums.bytes()));
    Listing { total: PrefixRow { prefix: prefix.to_vec(), is_key: false, sums }, rows, is_complete }
}

/// Returns the listing row that contains `key`, one level below the key's first `from` bytes.
fn listing_row_for_key(
    tree: &Tree<KeyIndex>,
    from: usize,
    key: &[u8],
    index: &KeyIndex,
) -> PrefixRow {
    let group = |prefix: &[u8]| PrefixRow {
        prefix: prefix.to_vec(),
        is_key: false,
        sums: RangeSize::of_prefix(tree, prefix),
    };

    let QuotaBytes { live, history } = index.held();
    let own = RangeSize {
        keys: index.is_alive().into(),
        live: live.unsigned_abs(),
        history: history.unsigned_abs(),
    };

    let name = &key[..key.len().min(from + GROUPED_SUFFIX_BYTES_MAX)];
    match child_prefix(name, from) {
        ChildPrefix::Part(part) => return group(part),
        ChildPrefix::Stem(stem) => {
            // A stem forms a group only if it has other keys too.
            let row = group(stem);
            if row.sums != own {
                return row;
            }
        }
        ChildPrefix::Key => {}
    }

    // A key that is too long for a row's name is listed as the prefix to which it was cut.
    if name.len() < key.len() {
        return group(name);
    }
    PrefixRow { prefix: key.to_vec(), is_key: true, sums: own }
}

/// Visits keys below `prefix` for which `measure` is nonzero, and skips ahead after `steps` visits.
/// `visit` returns the key at which to continue. Returns the prefix's total size, and whether
/// nothing was skipped.
pub(super) fn visit_sampled_keys(
    shared: &SharedStore,
    prefix: &[u8],
    steps: i64,
    measure: fn(QuotaBytes) -> i64,
    mut visit: impl FnMut(&Tree<KeyIndex>, &[u8], &KeyIndex) -> Option<Vec<u8>>,
) -> (RangeSize, bool) {
    let total = RangeSize::of_prefix(shared.state.read().keyspace.tree(), prefix);
    let held = QuotaBytes { live: total.live.cast_signed(), history: total.history.cast_signed() };
    let mut from = prefix.max(SMALLEST_CLIENT_KEY).to_vec();

    for step in 0..=2 * steps {
        let is_complete = step <= steps;

        // Each later step skips an equal share of the bytes, so `steps` more reach the end.
        let skip = if is_complete { 0 } else { measure(held) / steps };

        // Each step reacquires the lock, so that the applier waits for one step at most.
        let state = shared.state.read();
        let tree = state.keyspace.tree();
        let Some((key, index)) = tree.entry_at_byte_offset(&from, skip, measure) else {
            return (total, is_complete);
        };
        let key = key.to_vec();
        if !key.starts_with(prefix) {
            return (total, is_complete);
        }

        match visit(tree, &key, index) {
            Some(next) => from = next,
            None => return (total, is_complete),
        }
    }
    (total, false)
}
