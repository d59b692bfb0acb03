//! Makes a tree of sorted entries, node by node, so that no key is compared.

use super::{BRANCH_MAX, Branch, Key, LEAF_MAX, Leaf, Node, Stamped, Tree};

impl<V: Stamped> Tree<V> {
    /// Makes a tree of ascending entries, each with its mark.
    pub(in crate::store) fn of_sorted(entries: impl Iterator<Item = (Key, V, bool)>) -> Self {
        let mut leaves = Vec::new();
        let (mut leaf, mut len) = (Leaf::empty(), 0);
        for (key, value, marked) in entries {
            if leaf.keys.len() == LEAF_MAX {
                let full = std::mem::replace(&mut leaf, Leaf::empty());
                leaves.push((full.keys[0].clone(), Node::Leaf(full)));
            }
            leaf.marks |= u64::from(marked) << leaf.keys.len();
            leaf.keys.push(key);
            leaf.values.push(value);
            len += 1;
        }
        if len == 0 {
            return Self::new();
        }
        leaves.push((leaf.keys[0].clone(), Node::Leaf(leaf)));
        Self { root: above(leaves), len }
    }
}

impl<V> Leaf<V> {
    /// A leaf with room for as many entries as it may have.
    fn empty() -> Self {
        let (keys, values) = (Vec::with_capacity(LEAF_MAX), Vec::with_capacity(LEAF_MAX));
        Self { keys, values, marks: 0 }
    }
}

/// The root above nodes in order, each with the key where it begins: as few
/// branches as hold them, and equally many nodes below each.
fn above<V: Stamped>(mut nodes: Vec<(Key, Node<V>)>) -> Node<V> {
    while nodes.len() > 1 {
        let (len, branches) = (nodes.len(), nodes.len().div_ceil(BRANCH_MAX));
        let mut below = nodes.into_iter();
        let branch = |number| {
            let share = len * (number + 1) / branches - len * number / branches;
            let (starts, children): (Vec<Key>, Vec<_>) = below.by_ref().take(share).unzip();
            let counts = children.iter().map(Node::marked).collect();
            let stamps = children.iter().map(Node::stamp).collect();
            let branch = Branch { separators: starts[1..].to_vec(), children, counts, stamps };
            (starts[0].clone(), Node::Branch(branch))
        };
        nodes = (0..branches).map(branch).collect();
    }
    nodes.remove(0).1
}
