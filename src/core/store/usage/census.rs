//! [`PrefixCensus`]: the sizes of all large prefixes at one time. Comparing two shows which prefix
//! grows.
//!
//! A census samples keys at even distances in bytes, and records their prefixes at every depth. So
//! a missing prefix is smaller than that distance, and the cost does not grow with the number of
//! keys.

use std::collections::BTreeMap;

use super::group::{ChildPrefix, GROUP_PREFIX_BYTES_MAX, child_prefix, is_auto_quota_exempt};
use super::sizes::RangeSize;
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::{QuotaBytes, Tree};
use crate::store::key_range::key_successor;

const SAMPLED_KEYS: u64 = 256;
const PREFIX_DEPTH_MAX: usize = 12;
/// The number of sibling prefixes closed by the `auto` quota, from which further growth closes
/// their parent prefix instead.
const CLOSED_SIBLINGS_MAX: usize = 3;

/// A function that selects the bytes to compare: live bytes only, or history too.
pub(super) type SizeSelector = fn(RangeSize) -> u64;

/// The sizes of a store's large prefixes at one time.
#[derive(Default)]
pub(super) struct PrefixCensus {
    pub(super) total: RangeSize,
    /// The sampled prefixes that are one level below each sampled prefix.
    children: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    sums: BTreeMap<Vec<u8>, RangeSize>,
    /// The sampled prefixes that the `auto` quota never closes. The census does not descend below
    /// them.
    vital: Vec<Vec<u8>>,
}

impl PrefixCensus {
    pub(super) fn sample_tree(tree: &Tree<KeyIndex>) -> PrefixCensus {
        let total = RangeSize::of_prefix(tree, &[]);
        let mut census =
            PrefixCensus { total, sums: [(Vec::new(), total)].into(), ..PrefixCensus::default() };
        let skips = (0..SAMPLED_KEYS).map(|at| (total.bytes() * at / SAMPLED_KEYS).cast_signed());
        for (key, _) in
            skips.filter_map(|skip| tree.entry_at_byte_offset(&[], skip, QuotaBytes::total))
        {
            census.record_key_prefixes(tree, &key.to_vec());
        }
        census
    }

    /// Records the size of each prefix of a sampled key, level by level, and links it to its
    /// parent.
    fn record_key_prefixes(&mut self, tree: &Tree<KeyIndex>, key: &[u8]) {
        let name = &key[..key.len().min(GROUP_PREFIX_BYTES_MAX)];
        let mut parent = &key[..0];
        for _ in 0..PREFIX_DEPTH_MAX {
            let (prefix, is_last) = match child_prefix(name, parent.len()) {
                ChildPrefix::Part(part) => (part, false),
                ChildPrefix::Stem(stem) => (stem, true),
                ChildPrefix::Key => (name, true),
            };

            if !self.sums.contains_key(prefix) {
                let sums = if is_last && prefix == key {
                    RangeSize::of_range(tree, key, Some(&key_successor(key)))
                } else {
                    RangeSize::of_prefix(tree, prefix)
                };
                self.sums.insert(prefix.to_vec(), sums);

                // `vital` has the prefixes that the `auto` quota never closes, and the loop ends at
                // one.
                if is_auto_quota_exempt(tree, prefix) {
                    self.vital.push(prefix.to_vec());
                }
                // A last part counts as a child only if it is smaller than its parent.
                if !is_last || parent.is_empty() || sums != self.sums[parent] {
                    self.children.entry(parent.to_vec()).or_default().push(prefix.to_vec());
                }
            }

            if is_last || self.vital.iter().any(|exempt| exempt == prefix) {
                return;
            }
            parent = prefix;
        }
    }

    /// Returns a lower bound for the bytes by which `prefix` has grown since the `earlier` sizes
    /// were sampled.
    pub(super) fn growth_since(
        &self,
        earlier: &PrefixCensus,
        prefix: &[u8],
        measure: SizeSelector,
    ) -> u64 {
        let before = earlier.sums.get(prefix).copied().map(measure);
        measure(self.sums[prefix])
            .saturating_sub(before.unwrap_or(earlier.total.bytes() / SAMPLED_KEYS))
    }

    /// Returns the prefix that causes the store's growth: descends into the fastest-growing child
    /// until the growth is spread over many children. The result is empty if the growing keys share
    /// no prefix, or if it is too early to tell and `can_wait` is set.
    pub(super) fn fastest_growing_prefix(
        &self,
        earlier: &PrefixCensus,
        measure: SizeSelector,
        closed: &[&[u8]],
        can_wait: bool,
    ) -> &[u8] {
        // The growth of closed and exempt prefixes counts only for the whole store.
        let gross = |prefix: &[u8]| self.growth_since(earlier, prefix, measure);
        let known = closed.iter().copied().filter(|prefix| self.sums.contains_key(*prefix));
        let others: Vec<_> = known.chain(self.vital.iter().map(Vec::as_slice)).collect();
        let growth = |prefix: &[u8]| {
            let below =
                others.iter().filter(|other| !prefix.is_empty() && other.starts_with(prefix));
            gross(prefix).saturating_sub(below.map(|other| gross(other)).sum())
        };

        let mut parent: &[u8] = &[];
        while let Some(children) = self.children.get(parent)
            && let Some(top) = children.iter().max_by_key(|child| growth(child))
        {
            // The parent is the cause if its growth is spread over many children, or keeps moving
            // on from closed children to new ones.
            // Growth counts as spread if no child has more than a quarter of it, or a tenth at the
            // top level.
            let shares = if parent.is_empty() { 10 } else { 4 };
            let is_spread = growth(top) <= growth(parent) / shares;
            let closed_siblings =
                closed.iter().filter(|other| other.starts_with(parent) && !other.starts_with(top));
            let has_moved_on = !parent.is_empty() && CLOSED_SIBLINGS_MAX <= closed_siblings.count();
            if is_spread || has_moved_on {
                break;
            }

            // A small group has just begun to grow, or is one of a series, such as one job's keys.
            if !parent.is_empty() && measure(self.sums[top]) <= growth(parent) / 3 * 2 {
                return if can_wait { &[] } else { parent };
            }
            parent = top;
        }
        parent
    }
}
