//! [`IntervalTree`]: an interval tree of the watched ranges, which finds those that contain a key.
//!
//! The tree is ordered by the start keys. Each node stores the greatest end in its subtree, so a
//! search skips subtrees that end before the key. Inserting, removing and finding a range take
//! logarithmic time, which matters because they run under the lock that the applier needs.
//!
//! The tree is a treap: each node has a random rank, and no node ranks below its children. Clients
//! choose the ranges but not the ranks, so they cannot unbalance the tree.

use std::cmp::Ordering;

use ahash::RandomState;
use bytes::Bytes;

use crate::store::KeyRange;

/// An interval tree that maps key ranges to values.
#[derive(Debug)]
pub(super) struct IntervalTree<V> {
    root: Subtree<V>,
    ranks: RandomState,
    inserted: u64,
}

type Subtree<V> = Option<Box<TreapNode<V>>>;

/// A treap node: one range with its value, and the subtrees of smaller and greater ranges.
#[derive(Debug)]
struct TreapNode<V> {
    range: KeyRange,
    value: V,
    rank: u64,
    /// The greatest range end in this subtree; `None` is the end of the keyspace.
    furthest: Option<Bytes>,
    left: Subtree<V>,
    right: Subtree<V>,
}

impl<V> Default for IntervalTree<V> {
    fn default() -> IntervalTree<V> {
        IntervalTree { root: None, ranks: RandomState::new(), inserted: 0 }
    }
}

impl<V: Default> IntervalTree<V> {
    /// Returns the value of a range, after inserting the default value if the range is new.
    pub(super) fn get_or_insert(&mut self, range: &KeyRange) -> &mut V {
        if find_range_value(&mut self.root, range).is_none() {
            self.inserted += 1;
            let node = TreapNode {
                range: range.clone(),
                value: V::default(),
                rank: self.ranks.hash_one(self.inserted),
                furthest: range.to.clone(),
                left: None,
                right: None,
            };
            insert_node(&mut self.root, Box::new(node));
        }
        find_range_value(&mut self.root, range).expect("it was inserted")
    }
}

impl<V> IntervalTree<V> {
    /// Returns the value of a range; `None` if the range is not in the tree.
    pub(super) fn get_mut(&mut self, range: &KeyRange) -> Option<&mut V> {
        find_range_value(&mut self.root, range)
    }

    /// Removes a range, and returns its value.
    pub(super) fn remove(&mut self, range: &KeyRange) -> Option<V> {
        remove_range(&mut self.root, range)
    }

    /// Visits the values of the ranges that contain `key`.
    pub(super) fn visit_containing(&mut self, key: &[u8], visit: &mut impl FnMut(&mut V)) {
        visit_containing(&mut self.root, key, visit);
    }

    /// Visits all ranges with their values, in order.
    pub(super) fn visit_in_order(&self, visit: &mut impl FnMut(&KeyRange, &V)) {
        visit_in_order(&self.root, visit);
    }
}

impl<V> TreapNode<V> {
    /// Recomputes the greatest range end of this subtree after a change to its children.
    fn update_max_end(&mut self) {
        let mut furthest = &self.range.to;
        for child in [&self.left, &self.right].into_iter().flatten() {
            if is_range_end_greater(&child.furthest, furthest) {
                furthest = &child.furthest;
            }
        }
        self.furthest = furthest.clone();
    }
}

fn is_range_end_greater(end: &Option<Bytes>, other: &Option<Bytes>) -> bool {
    match (end, other) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(end), Some(other)) => end > other,
    }
}

fn find_range_value<'a, V>(mut tree: &'a mut Subtree<V>, range: &KeyRange) -> Option<&'a mut V> {
    while let Some(node) = tree {
        tree = match range.cmp(&node.range) {
            Ordering::Less => &mut node.left,
            Ordering::Greater => &mut node.right,
            Ordering::Equal => return Some(&mut node.value),
        };
    }
    None
}

/// Inserts a node whose range is not in the tree yet.
fn insert_node<V>(tree: &mut Subtree<V>, mut new: Box<TreapNode<V>>) {
    match tree {
        Some(node) if new.rank <= node.rank => {
            let side = if new.range < node.range { &mut node.left } else { &mut node.right };
            insert_node(side, new);
            node.update_max_end();
        }
        _ => {
            (new.left, new.right) = split_tree(tree.take(), &new.range);
            new.update_max_end();
            *tree = Some(new);
        }
    }
}

/// Splits a tree into the ranges before `at` and those after it. `at` must not be in the tree.
fn split_tree<V>(tree: Subtree<V>, at: &KeyRange) -> (Subtree<V>, Subtree<V>) {
    let Some(mut node) = tree else { return (None, None) };
    if node.range < *at {
        let (left, right) = split_tree(node.right.take(), at);
        node.right = left;
        node.update_max_end();
        (Some(node), right)
    } else {
        let (left, right) = split_tree(node.left.take(), at);
        node.left = right;
        node.update_max_end();
        (left, Some(node))
    }
}

fn remove_range<V>(tree: &mut Subtree<V>, range: &KeyRange) -> Option<V> {
    let node = tree.as_mut()?;
    let removed = match range.cmp(&node.range) {
        Ordering::Less => remove_range(&mut node.left, range),
        Ordering::Greater => remove_range(&mut node.right, range),
        Ordering::Equal => {
            let node = *tree.take()?;
            *tree = merge_trees(node.left, node.right);
            return Some(node.value);
        }
    };
    node.update_max_end();
    removed
}

/// Merges two trees. All ranges of `left` must sort before those of `right`.
fn merge_trees<V>(left: Subtree<V>, right: Subtree<V>) -> Subtree<V> {
    match (left, right) {
        (Some(mut left), Some(right)) if left.rank >= right.rank => {
            left.right = merge_trees(left.right.take(), Some(right));
            left.update_max_end();
            Some(left)
        }
        (Some(left), Some(mut right)) => {
            right.left = merge_trees(Some(left), right.left.take());
            right.update_max_end();
            Some(right)
        }
        (left, right) => left.or(right),
    }
}

fn visit_containing<V>(tree: &mut Subtree<V>, key: &[u8], visit: &mut impl FnMut(&mut V)) {
    let Some(node) = tree else { return };
    if node.furthest.as_ref().is_some_and(|end| **end <= *key) {
        return;
    }
    visit_containing(&mut node.left, key, visit);
    if *node.range.from > *key {
        return;
    }
    if node.range.holds(key) {
        visit(&mut node.value);
    }
    visit_containing(&mut node.right, key, visit);
}

fn visit_in_order<V>(tree: &Subtree<V>, visit: &mut impl FnMut(&KeyRange, &V)) {
    if let Some(node) = tree {
        visit_in_order(&node.left, visit);
        visit(&node.range, &node.value);
        visit_in_order(&node.right, visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGES: u32 = 100_000;

    fn depth(tree: &Subtree<()>) -> usize {
        tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    fn check_order(tree: &Subtree<()>) {
        let Some(node) = tree else { return };
        for child in [&node.left, &node.right].into_iter().flatten() {
            assert!(child.rank <= node.rank);
            assert!(!is_range_end_greater(&child.furthest, &node.furthest));
        }
        assert!(!is_range_end_greater(&node.range.to, &node.furthest));
        check_order(&node.left);
        check_order(&node.right);
    }

    fn range(from: u32, to: u32) -> KeyRange {
        KeyRange {
            from: Bytes::copy_from_slice(&from.to_be_bytes()),
            to: Some(Bytes::copy_from_slice(&to.to_be_bytes())),
        }
    }

    #[test]
    fn the_tree_stays_balanced_whatever_clients_watch() {
        type Make = fn(u32) -> KeyRange;
        let side_by_side: Make = |number| range(number, number + 1);
        let downwards: Make = |number| range(RANGES - number, RANGES - number + 1);
        let nested: Make = |number| range(number, 2 * RANGES - number);
        for make in [side_by_side, downwards, nested] {
            let mut ranges = IntervalTree::<()>::default();
            (0..RANGES).for_each(|number| *ranges.get_or_insert(&make(number)) = ());
            // A search that is not balanced would be as deep as there are ranges.
            assert!(depth(&ranges.root) < 100, "{}", depth(&ranges.root));
            check_order(&ranges.root);
            for number in (0..RANGES).filter(|number| number % 100 != 0) {
                assert!(ranges.remove(&make(number)).is_some());
            }
            assert!(depth(&ranges.root) < 60, "{}", depth(&ranges.root));
            check_order(&ranges.root);
            let mut left = 0;
            ranges.visit_in_order(&mut |_, ()| left += 1);
            assert_eq!(left, RANGES / 100);
        }
    }
}
