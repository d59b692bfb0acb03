//! Sums the bytes of any key range in two descents of the tree, and finds the entry at a byte
//! offset.

use super::map::Tree;
use super::node::{Node, TreeValue};
use super::summary::QuotaBytes;
use crate::store::index::sorted_keys::KeyRef;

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
        // An entry or subtree that ends before the offset is subtracted from it.
        let mut is_inside = |held| {
            let bytes = measure(held);
            if left < bytes {
                return true;
            }
            left -= bytes;
            false
        };

        let mut node = &self.root;
        loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.summaries.iter().position(|child| is_inside(child.held))?;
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
