//! Iterates over the entries of a tree, from leaf to leaf.

use super::node::{Leaf, Node};
use crate::store::index::sorted_keys::KeyRef;

/// An iterator over a range of a tree's entries.
pub(super) struct RangeIter<'a, V> {
    /// The siblings still to visit at each level of the path from the root, topmost first.
    pub(super) above: Vec<&'a [Node<V>]>,
    pub(super) leaf: &'a Leaf<V>,
    pub(super) at: usize,
    /// The leaf and position at which to stop. The position may be one past the leaf's last entry.
    pub(super) end: Option<(&'a Leaf<V>, usize)>,
}

impl<'a, V> Iterator for RangeIter<'a, V> {
    type Item = (KeyRef<'a>, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.end.is_some_and(|(leaf, at)| at == self.at && std::ptr::eq(leaf, self.leaf)) {
                return None;
            }
            if let Some(value) = self.leaf.values.get(self.at) {
                let key = self.leaf.keys.get(self.at);
                self.at += 1;
                return Some((key, value));
            }
            self.leaf = self.next_leaf()?;
            self.at = 0;
        }
    }
}

impl<'a, V> RangeIter<'a, V> {
    /// Advances to the next leaf in key order; `None` after the last one.
    fn next_leaf(&mut self) -> Option<&'a Leaf<V>> {
        // Climb to the lowest level that has a sibling left.
        let mut node = loop {
            let siblings = self.above.last_mut()?;
            if let Some((first, rest)) = siblings.split_first() {
                *siblings = rest;
                break first;
            }
            self.above.pop();
        };

        // Descend to that sibling's first leaf.
        loop {
            match node {
                Node::Leaf(leaf) => return Some(leaf),
                Node::Branch(branch) => {
                    self.above.push(&branch.children[1..]);
                    node = &branch.children[0];
                }
            }
        }
    }
}
