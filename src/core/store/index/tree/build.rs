//! Bulk-loads a tree from sorted entries, node by node, without any search.
//!
//! A [`RunBuilder`] packs ascending entries into the leaves of a [`SortedRun`]. Runs are merged,
//! and the last one gets the branches of a [`Tree`].

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::map::Tree;
use super::node::{BRANCH_CHILDREN_MAX, Branch, LEAF_ENTRIES_MAX, Leaf, Node, TreeValue};
use crate::store::index::sorted_keys::{KeyRef, SortedKeys, common_prefix_len};

/// A sorted run of entries, packed into non-empty leaves.
pub(in crate::store::index) struct SortedRun<V> {
    leaves: Vec<Leaf<V>>,
    len: usize,
}

/// A builder that packs ascending entries into a run.
pub(in crate::store::index) struct RunBuilder<V> {
    run: SortedRun<V>,
    /// The entries of the next leaf: all keys in one buffer, and where each begins and ends.
    bytes: Vec<u8>,
    bounds: Vec<(usize, usize)>,
    values: Vec<V>,
    marks: u64,
}

impl<V> Default for RunBuilder<V> {
    fn default() -> Self {
        let run = SortedRun { leaves: Vec::new(), len: 0 };
        RunBuilder { run, bytes: Vec::new(), bounds: Vec::new(), values: Vec::new(), marks: 0 }
    }
}

impl<V> RunBuilder<V> {
    /// Adds an entry, whose key must be greater than all earlier keys. `marked` says whether the
    /// tree counts the entry as live.
    pub(in crate::store::index) fn push(&mut self, key: &[u8], value: V, marked: bool) {
        if self.values.len() == LEAF_ENTRIES_MAX {
            self.finish_leaf();
        }
        if self.values.is_empty() {
            self.values.reserve_exact(LEAF_ENTRIES_MAX);
        }
        self.bounds.push((self.bytes.len(), self.bytes.len() + key.len()));
        self.bytes.extend_from_slice(key);
        self.marks |= u64::from(marked) << self.values.len();
        self.values.push(value);
    }

    /// Returns the value of the last added entry, if that entry's key is `key`.
    pub(in crate::store::index) fn last_value_for_key(&mut self, key: &[u8]) -> Option<&mut V> {
        let (start, _) = self.bounds.last()?;
        if self.bytes[*start..] == *key { self.values.last_mut() } else { None }
    }

    /// Sets whether the last added entry, which [`RunBuilder::last_value_for_key`] has returned,
    /// counts as live.
    pub(in crate::store::index) fn set_last_entry_mark(&mut self, marked: bool) {
        let at = self.values.len() - 1;
        self.marks = self.marks & !(1 << at) | u64::from(marked) << at;
    }

    pub(in crate::store::index) fn finish(mut self) -> SortedRun<V> {
        self.finish_leaf();
        self.run
    }

    fn finish_leaf(&mut self) {
        if self.values.is_empty() {
            return;
        }
        let keys = SortedKeys::from_sorted(
            self.bounds.iter().map(|(start, end)| &self.bytes[*start..*end]),
        );
        let mut values = std::mem::take(&mut self.values);
        values.shrink_to_fit();
        let leaf = Leaf { keys, values, marks: self.marks };

        self.bytes.clear();
        self.bounds.clear();
        self.marks = 0;
        self.push_leaf(leaf);
    }

    fn push_leaf(&mut self, leaf: Leaf<V>) {
        self.finish_leaf();
        self.run.len += leaf.values.len();
        self.run.leaves.push(leaf);
    }
}

/// A cursor over one input run of a merge. It frees each leaf that it has passed.
struct MergeInput<V> {
    leaves: std::vec::IntoIter<Leaf<V>>,
    keys: SortedKeys,
    values: std::vec::IntoIter<V>,
    marks: u64,
}

/// The next key of one input of a merge. The order of the fields is the order of the merge.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NextKey {
    /// The first bytes after the prefix that all keys share, which decide most comparisons.
    head: u128,
    key: Vec<u8>,
    /// The position of the input, so that the earlier run comes first if keys are equal.
    source: usize,
}

impl<V> MergeInput<V> {
    fn new(run: SortedRun<V>) -> Self {
        let keys = SortedKeys::default();
        let values = Vec::new().into_iter();
        MergeInput { leaves: run.leaves.into_iter(), keys, values, marks: 0 }
    }

    /// Copies the next key into `key`. Returns false at the end of the run.
    fn peek_key(&self, key: &mut Vec<u8>) -> bool {
        match (self.values.len(), self.leaves.as_slice()) {
            (0, []) => return false,
            (0, [next, ..]) => next.keys.get(0).copy_to(key),
            (left, _) => self.keys.get(self.keys.len() - left).copy_to(key),
        }
        true
    }

    /// Takes the run's next leaf whole, if all its keys are below `limit`; `None` means no limit.
    fn take_leaf_below(&mut self, limit: Option<&[u8]>) -> Option<Leaf<V>> {
        let is_within_leaf = self.values.len() > 0;
        if is_within_leaf {
            return None;
        }

        let next = self.leaves.as_slice().first()?;
        let is_below =
            limit.is_none_or(|limit| next.keys.binary_search(limit) == Err(next.keys.len()));
        if is_below { self.leaves.next() } else { None }
    }

    /// Takes the next entry, whose key [`MergeInput::peek_key`] has returned. Returns its value,
    /// and whether it is marked as live.
    fn take_entry(&mut self) -> (V, bool) {
        if self.values.len() == 0 {
            let Leaf { keys, values, marks } = self.leaves.next().expect("a key was seen");
            self.keys = keys;
            self.values = values.into_iter();
            self.marks = marks;
        }
        let marked = self.marks & 1 == 1;
        self.marks >>= 1;
        (self.values.next().expect("no leaf is empty"), marked)
    }
}

impl<V: TreeValue> SortedRun<V> {
    pub(in crate::store::index) fn len(&self) -> usize {
        self.len
    }

    /// Merges sorted runs into one. For a key in two runs, `combine` adds the later run's value to
    /// the earlier run's value, and returns whether the result is marked as live.
    pub(in crate::store::index) fn merge(
        runs: Vec<SortedRun<V>>,
        combine: impl Fn(&mut V, V) -> bool,
    ) -> SortedRun<V> {
        // Each run is sorted, so a prefix of all first and last keys is a prefix of all keys.
        let ends: Vec<_> = runs.iter().flat_map(SortedRun::first_and_last_key).collect();
        let prefix = ends.iter().map(|key| common_prefix_len(key, &ends[0])).min().unwrap_or(0);

        let mut sources: Vec<_> = runs.into_iter().map(MergeInput::new).collect();
        let mut waiting = BinaryHeap::new();
        for (number, source) in sources.iter().enumerate() {
            let mut key = Vec::new();
            if source.peek_key(&mut key) {
                let head = sort_prefix_u128(&key[prefix..]);
                waiting.push(Reverse(NextKey { head, key, source: number }));
            }
        }

        let mut builder = RunBuilder::default();
        // The run with the smallest key stays out of the heap: it often has the next keys too.
        let mut least = waiting.pop().map(|Reverse(least)| least);
        while let Some(next) = &mut least {
            let key = &mut next.key;
            let source = &mut sources[next.source];

            // A whole leaf moves at once if its keys precede the next key of every other run.
            let limit = waiting.peek().map(|Reverse(other)| &other.key[..]);
            if let Some(earlier) = builder.last_value_for_key(key) {
                let marked = combine(earlier, source.take_entry().0);
                builder.set_last_entry_mark(marked);
            } else if let Some(leaf) = source.take_leaf_below(limit) {
                builder.push_leaf(leaf);
            } else {
                let (value, marked) = source.take_entry();
                builder.push(key, value, marked);
            }

            if !source.peek_key(key) {
                least = waiting.pop().map(|Reverse(least)| least);
                continue;
            }
            next.head = sort_prefix_u128(&key[prefix..]);
            if let Some(mut top) = waiting.peek_mut()
                && top.0 < *next
            {
                std::mem::swap(&mut top.0, next);
            }
        }

        builder.finish()
    }

    /// Returns the first and the last key, if there are any.
    fn first_and_last_key(&self) -> impl Iterator<Item = Vec<u8>> {
        let first = self.leaves.first().map(|leaf| leaf.keys.get(0));
        let last = self.leaves.last().map(|leaf| leaf.keys.get(leaf.keys.len() - 1));
        first.into_iter().chain(last).map(KeyRef::to_vec)
    }

    /// Returns the first key of one leaf in `every`, as a sample of the run's keys.
    pub(in crate::store::index) fn sample_keys(
        &self,
        every: usize,
    ) -> impl Iterator<Item = Vec<u8>> {
        self.leaves.iter().step_by(every).map(|leaf| leaf.keys.get(0).to_vec())
    }

    /// Splits the run: keeps the entries that sort before `key`, and returns the others.
    pub(in crate::store::index) fn split_off(&mut self, key: &[u8]) -> SortedRun<V> {
        let at = self.leaves.partition_point(|leaf| leaf.lower_bound(key) > 0);
        let mut leaves = self.leaves.split_off(at);

        // The last leaf that begins before `key` may reach beyond it.
        if let Some(last) = self.leaves.last_mut()
            && last.lower_bound(key) < last.keys.len()
        {
            leaves.insert(0, last.split_off(last.lower_bound(key)).1);
        }

        self.leaves.shrink_to_fit();
        let len = leaves.iter().map(|leaf| leaf.keys.len()).sum();
        self.len -= len;
        SortedRun { leaves, len }
    }

    /// Turns the run into a tree, by building the branches above its leaves.
    pub(in crate::store::index) fn into_tree(self) -> Tree<V> {
        if self.leaves.is_empty() {
            return Tree::new();
        }
        let between = self.leaves.windows(2).map(|pair| pair[0].separator_before(&pair[1]));
        let separators: Vec<_> = [Vec::new()].into_iter().chain(between).collect();
        let nodes = separators.into_iter().zip(self.leaves.into_iter().map(Node::Leaf));
        Tree { root: build_branches(nodes.collect()), len: self.len }
    }
}

/// Returns the first 16 bytes of `suffix` as a number, which sorts as those bytes do.
fn sort_prefix_u128(suffix: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = suffix.len().min(16);
    bytes[..length].copy_from_slice(&suffix[..length]);
    u128::from_be_bytes(bytes)
}

/// Builds the branches above sorted nodes, each given with the separator before it, and returns the
/// root. Each level has as few branches as possible, evenly filled.
fn build_branches<V: TreeValue>(mut nodes: Vec<(Vec<u8>, Node<V>)>) -> Node<V> {
    while nodes.len() > 1 {
        let len = nodes.len();
        let branches = nodes.len().div_ceil(BRANCH_CHILDREN_MAX);
        let mut below = nodes.into_iter();
        let branch = |number| {
            let share = len * (number + 1) / branches - len * number / branches;
            let (mut starts, children): (Vec<_>, Vec<_>) = below.by_ref().take(share).unzip();
            let summaries = children.iter().map(Node::summary).collect();
            let separators = SortedKeys::from_sorted(starts[1..].iter().map(Vec::as_slice));
            (starts.swap_remove(0), Node::Branch(Branch { separators, children, summaries }))
        };
        nodes = (0..branches).map(branch).collect();
    }
    nodes.remove(0).1
}
