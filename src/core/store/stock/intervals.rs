//! etcd's permission check for an empty range, whose end is not after its key.
//!
//! etcd keeps the permissions of a user in a red-black tree, and its search for such a range skips
//! subtrees. If a client has an empty range in a txn with writes, the shape of that tree decides on
//! all stock members whether the txn is allowed. So kat builds the same shape (Cormen et al.,
//! chapter 13).

use bytes::Bytes;

use super::releases::{ApplyRules, EtcdBehaviourChange};
use crate::store::key_range::KeyRange;
use kat_proto::authpb::Permission;

/// The start or end of an interval. etcd orders the empty key after all other keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum IntervalBound {
    Key(Bytes),
    Last,
}

impl IntervalBound {
    fn from_key(key: Option<&Bytes>) -> IntervalBound {
        key.filter(|key| !key.is_empty()).cloned().map_or(IntervalBound::Last, IntervalBound::Key)
    }
}

struct IntervalNode {
    from: IntervalBound,
    to: IntervalBound,
    is_red: bool,
    /// The left and the right subtree.
    children: [IntervalTree; 2],
}

type IntervalTree = Option<Box<IntervalNode>>;

/// Returns whether etcd's permission check passes for `wanted`, a range whose end is not after its
/// start. `permissions` must be in the order of the user's roles.
pub(in crate::store) fn allows_empty_range<'a>(
    permissions: impl Iterator<Item = &'a Permission>,
    wanted: &KeyRange,
    rules: ApplyRules,
) -> bool {
    // The result depends on the shape of etcd's red-black tree, so the same tree is built here.
    let mut root = None;
    for permission in permissions {
        let range = KeyRange::new(&permission.key, &permission.range_end);
        let from = IntervalBound::from_key(Some(&range.from));
        let to = IntervalBound::from_key(range.to.as_ref());
        let new = Box::new(IntervalNode { from, to, is_red: true, children: [None, None] });
        let mut top = insert_interval(root, new, rules.has(EtcdBehaviourChange::OrderedIntervals));
        top.is_red = false;
        root = Some(top);
    }

    finds_overlapping_interval(
        &root,
        &IntervalBound::from_key(Some(&wanted.from)),
        &IntervalBound::from_key(wanted.to.as_ref()),
    )
}

fn finds_overlapping_interval(
    tree: &IntervalTree,
    key: &IntervalBound,
    end: &IntervalBound,
) -> bool {
    let Some(node) = tree else { return false };
    if *key < node.from {
        return finds_overlapping_interval(&node.children[0], key, end);
    }
    *key < node.to
        || (node.from < *end
            && node.children.iter().any(|child| finds_overlapping_interval(child, key, end)))
}

/// Inserts a node, and returns the subtree's new root. Rebalances if a child and grandchild are
/// both red.
fn insert_interval(
    tree: IntervalTree,
    new: Box<IntervalNode>,
    orders_ends: bool,
) -> Box<IntervalNode> {
    let Some(mut top) = tree else { return new };
    let is_before = new.from < top.from || (orders_ends && new.from == top.from && new.to < top.to);

    // Child 0 is the left one, and child 1 the right one.
    let (side, other) = if is_before { (0, 1) } else { (1, 0) };
    let mut child = insert_interval(top.children[side].take(), new, orders_ends);

    // If the child's sibling is black, one or two rotations resolve the red pair.
    let has_red_pair = child.is_red && child.children.iter().any(is_red);
    if has_red_pair && !is_red(&top.children[other]) {
        if is_red(&child.children[other]) {
            child = rotate_child_up(child, other);
        }
        child.is_red = false;
        top.is_red = true;
        top.children[side] = Some(child);
        return rotate_child_up(top, side);
    }

    // If the sibling is red, both become black, and the next level checks `top`.
    top.children[side] = Some(child);
    if has_red_pair {
        top.is_red = true;
        for child in top.children.iter_mut().flatten() {
            child.is_red = false;
        }
    }
    top
}

/// Rotates a subtree, so that the child on one side becomes its root.
fn rotate_child_up(mut top: Box<IntervalNode>, side: usize) -> Box<IntervalNode> {
    let mut child = top.children[side].take().expect("a red node is on that side");
    top.children[side] = child.children[1 - side].take();
    child.children[1 - side] = Some(top);
    child
}

fn is_red(tree: &IntervalTree) -> bool {
    tree.as_ref().is_some_and(|node| node.is_red)
}
