//! Sums the bytes of any key range in two descents of the tree, and finds the entry at a byte
//! offset.

use std::ops::{Add, Sub};

use super::{KeyRef, Node, Tree, TreeValue};

/// The bytes that rows count against the quota, live and history, or a change of those bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaBytes {
    /// The bytes of the newest versions of live keys.
    pub(crate) live: i64,
    /// The bytes of older versions and of deletions.
    pub(crate) history: i64,
}

impl QuotaBytes {
    /// Returns the live bytes plus the history bytes.
    pub(crate) fn total(self) -> i64 {
        self.live + self.history
    }
}

impl Add for QuotaBytes {
    type Output = QuotaBytes;

    fn add(self, other: QuotaBytes) -> QuotaBytes {
        QuotaBytes { live: self.live + other.live, history: self.history + other.history }
    }
}

impl Sub for QuotaBytes {
    type Output = QuotaBytes;

    fn sub(self, other: QuotaBytes) -> QuotaBytes {
        QuotaBytes { live: self.live - other.live, history: self.history - other.history }
    }
}

/// A branch's totals for one child's subtree. A write changes all fields, so they are kept
/// together.
#[derive(Clone, Copy)]
pub(super) struct SubtreeSummary {
    pub(super) marked: usize,
    /// An upper bound for the revision of the last change in the subtree.
    pub(super) stamp: i64,
    pub(super) held: QuotaBytes,
}

impl SubtreeSummary {
    const EMPTY: SubtreeSummary =
        SubtreeSummary { marked: 0, stamp: i64::MIN, held: QuotaBytes { live: 0, history: 0 } };

    pub(super) fn combine(self, other: SubtreeSummary) -> SubtreeSummary {
        let marked = self.marked + other.marked;
        let held = self.held + other.held;
        SubtreeSummary { marked, stamp: self.stamp.max(other.stamp), held }
    }
}

impl<V: TreeValue> Tree<V> {
    /// Returns the number of marked (live) entries, and the bytes of all entries, in the key range
    /// `from..to`. `None` means no upper bound.
    pub(crate) fn range_totals(&self, from: &[u8], to: Option<&[u8]>) -> (usize, QuotaBytes) {
        let until =
            to.map_or_else(|| self.root.summary(), |to| self.root.summary_before_key(to.max(from)));
        let before = self.root.summary_before_key(from);
        (until.marked - before.marked, until.held - before.held)
    }

    /// Returns the entry at which the running total of bytes, counted from the key `from`, exceeds
    /// `skip`. `measure` selects the bytes that count.
    pub(crate) fn entry_at_byte_offset(
        &self,
        from: &[u8],
        skip: i64,
        measure: fn(QuotaBytes) -> i64,
    ) -> Option<(KeyRef<'_>, &V)> {
        let mut left = measure(self.root.summary_before_key(from).held) + skip;
        let mut is_inside = |held| {
            let is_inside = left < measure(held);
            left -= if is_inside { 0 } else { measure(held) };
            is_inside
        };
        let mut node = &self.root;
        loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.summaries.iter().position(|it| is_inside(it.held))?;
                    node = &branch.children[at];
                }
                Node::Leaf(leaf) => {
                    let at = leaf.values.iter().position(|value| is_inside(value.held()))?;
                    return Some((leaf.keys.get(at), &leaf.values[at]));
                }
            }
        }
    }
}

impl<V: TreeValue> Node<V> {
    /// Returns the totals of all entries below the node.
    pub(super) fn summary(&self) -> SubtreeSummary {
        self.summary_of_first(self.len())
    }

    /// Returns the totals of the first `count` entries of a leaf, or children of a branch.
    fn summary_of_first(&self, count: usize) -> SubtreeSummary {
        match self {
            Node::Leaf(leaf) => {
                let of = |value: &V| SubtreeSummary {
                    marked: 0,
                    stamp: value.stamp(),
                    held: value.held(),
                };
                let marks = SubtreeSummary {
                    marked: leaf.count_marked_before(count),
                    ..SubtreeSummary::EMPTY
                };
                leaf.values[..count].iter().map(of).fold(marks, SubtreeSummary::combine)
            }
            Node::Branch(branch) => branch.summaries[..count]
                .iter()
                .copied()
                .fold(SubtreeSummary::EMPTY, SubtreeSummary::combine),
        }
    }

    /// Returns the totals of the entries that sort before `key`.
    fn summary_before_key(&self, key: &[u8]) -> SubtreeSummary {
        match self {
            Node::Leaf(leaf) => self.summary_of_first(leaf.lower_bound(key)),
            Node::Branch(branch) => {
                let at = branch.child_index(key);
                self.summary_of_first(at).combine(branch.children[at].summary_before_key(key))
            }
        }
    }
}
