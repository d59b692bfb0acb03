//! Sums the bytes of any key range in two descents of the tree, and finds the entry at a byte
//! offset.

use std::ops::{Add, Sub};

use super::{Key, Node, Tree, TreeValue};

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
    pub(crate) fn all(self) -> i64 {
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
pub(super) struct Summary {
    pub(super) marked: usize,
    /// An upper bound for the revision of the last change in the subtree.
    pub(super) stamp: i64,
    pub(super) held: QuotaBytes,
}

impl Summary {
    const EMPTY: Summary =
        Summary { marked: 0, stamp: i64::MIN, held: QuotaBytes { live: 0, history: 0 } };

    pub(super) fn and(self, other: Summary) -> Summary {
        let (marked, held) = (self.marked + other.marked, self.held + other.held);
        Summary { marked, stamp: self.stamp.max(other.stamp), held }
    }
}

impl<V: TreeValue> Tree<V> {
    /// Returns the number of marked (live) entries, and the bytes of all entries, in the key range
    /// `from..to`. `None` means no upper bound.
    pub(crate) fn sum(&self, from: &[u8], to: Option<&[u8]>) -> (usize, QuotaBytes) {
        let until = to.map_or_else(|| self.root.summary(), |to| self.root.before(to.max(from)));
        let before = self.root.before(from);
        (until.marked - before.marked, until.held - before.held)
    }

    /// Returns the entry at which the running total of bytes, counted from the key `from`, exceeds
    /// `skip`. `measure` selects the bytes that count.
    pub(crate) fn seek(
        &self,
        from: &[u8],
        skip: i64,
        measure: fn(QuotaBytes) -> i64,
    ) -> Option<(Key<'_>, &V)> {
        let mut left = measure(self.root.before(from).held) + skip;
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
    pub(super) fn summary(&self) -> Summary {
        self.first_parts(self.len())
    }

    /// Returns the totals of the first `count` entries of a leaf, or children of a branch.
    fn first_parts(&self, count: usize) -> Summary {
        match self {
            Node::Leaf(leaf) => {
                let of =
                    |value: &V| Summary { marked: 0, stamp: value.stamp(), held: value.held() };
                let marks = Summary { marked: leaf.marked_before(count), ..Summary::EMPTY };
                leaf.values[..count].iter().map(of).fold(marks, Summary::and)
            }
            Node::Branch(branch) => {
                branch.summaries[..count].iter().copied().fold(Summary::EMPTY, Summary::and)
            }
        }
    }

    /// Returns the totals of the entries that sort before `key`.
    fn before(&self, key: &[u8]) -> Summary {
        match self {
            Node::Leaf(leaf) => self.first_parts(leaf.position(key)),
            Node::Branch(branch) => {
                let at = branch.child(key);
                self.first_parts(at).and(branch.children[at].before(key))
            }
        }
    }
}
