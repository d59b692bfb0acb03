//! Estimates the memory of a tree from a sample of its leaves.

use super::map::Tree;
use super::node::{Leaf, Node};

/// The number of leaves in a sample.
const SAMPLED_LEAVES: u32 = 64;
/// 2^64 divided by the golden ratio: its multiples are spread evenly, at every level of the tree.
const GOLDEN_RATIO_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

impl<V> Tree<V> {
    /// Estimates the bytes of all leaves. `beside` returns the heap memory that a value owns.
    pub(crate) fn estimate_memory_bytes(&self, beside: impl Fn(&V) -> usize) -> usize {
        let mut bytes = 0;
        let mut entries = 0;
        for sample in 0..SAMPLED_LEAVES {
            let Leaf { keys, values, .. } =
                self.leaf_at_fraction(GOLDEN_RATIO_STEP.wrapping_mul(sample.into()));
            bytes +=
                size_of::<Node<V>>() + keys.allocated_bytes() + values.capacity() * size_of::<V>();
            bytes += values.iter().map(&beside).sum::<usize>();
            entries += values.len();
        }
        bytes.div_ceil(entries.max(1)).saturating_mul(self.len)
    }

    /// Returns the leaf at about the relative position `fraction / 2^64` in the tree.
    fn leaf_at_fraction(&self, mut fraction: u64) -> &Leaf<V> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Branch(branch) => {
                    let count = branch.children.len() as u64;
                    let at = (u128::from(fraction) * u128::from(count)) >> 64;
                    node = &branch.children[usize::try_from(at).unwrap_or(0)];
                    fraction = fraction.wrapping_mul(count);
                }
            }
        }
    }
}
