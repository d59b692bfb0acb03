//! etcd's permission check for an empty range, whose end is not after its key.
//!
//! etcd keeps the permissions of a user in a red-black tree, and its search for such a range skips
//! subtrees. If a client has an empty range in a txn with writes, the shape of that tree decides on
//! all stock members whether the txn is allowed. So kat builds the same shape (Cormen et al.,
//! chapter 13).

use bytes::Bytes;

use super::releases::{ReleaseChange, Rules};
use crate::store::key_range::KeyRange;
use kat_proto::authpb::Permission;

/// The start or end of an interval. etcd orders the empty key after all other keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Bound {
    Key(Bytes),
    Last,
}

impl Bound {
    fn of(key: Option<&Bytes>) -> Bound {
        key.filter(|key| !key.is_empty()).cloned().map_or(Bound::Last, Bound::Key)
    }
}

struct Node {
    from: Bound,
    to: Bound,
    is_red: bool,
    /// The left and the right subtree.
    children: [Tree; 2],
}

type Tree = Option<Box<Node>>;

/// Returns whether etcd's permission check passes for `wanted`, a range whose end is not after its
/// start. `permissions` must be in the order of the user's roles.
pub(in crate::store) fn allows_empty<'a>(
    permissions: impl Iterator<Item = &'a Permission>,
    wanted: &KeyRange,
    rules: Rules,
) -> bool {
    let mut root = None;
    for permission in permissions {
        let range = KeyRange::new(&permission.key, &permission.range_end);
        let (from, to) = (Bound::of(Some(&range.from)), Bound::of(range.to.as_ref()));
        let new = Box::new(Node { from, to, is_red: true, children: [None, None] });
        let mut top = insert(root, new, rules.has(ReleaseChange::OrderedIntervals));
        top.is_red = false;
        root = Some(top);
    }
    finds(&root, &Bound::of(Some(&wanted.from)), &Bound::of(wanted.to.as_ref()))
}

fn finds(tree: &Tree, key: &Bound, end: &Bound) -> bool {
    let Some(node) = tree else { return false };
    if *key < node.from {
        return finds(&node.children[0], key, end);
    }
    *key < node.to || node.from < *end && node.children.iter().any(|it| finds(it, key, end))
}

/// Inserts a node, and returns the subtree's new root. Rebalances if a child and grandchild are
/// both red.
fn insert(tree: Tree, new: Box<Node>, orders_ends: bool) -> Box<Node> {
    let Some(mut top) = tree else { return new };
    let is_before = new.from < top.from || orders_ends && new.from == top.from && new.to < top.to;
    let (side, other) = if is_before { (0, 1) } else { (1, 0) };
    let mut child = insert(top.children[side].take(), new, orders_ends);
    let has_red_pair = child.is_red && child.children.iter().any(is_red);
    if has_red_pair && !is_red(&top.children[other]) {
        if is_red(&child.children[other]) {
            child = raise(child, other);
        }
        (child.is_red, top.is_red) = (false, true);
        top.children[side] = Some(child);
        return raise(top, side);
    }
    top.children[side] = Some(child);
    if has_red_pair {
        top.is_red = true;
        top.children.iter_mut().flatten().for_each(|child| child.is_red = false);
    }
    top
}

/// Rotates a subtree, so that the child on one side becomes its root.
fn raise(mut top: Box<Node>, side: usize) -> Box<Node> {
    let mut child = top.children[side].take().expect("a red node is on that side");
    top.children[side] = child.children[1 - side].take();
    child.children[1 - side] = Some(top);
    child
}

fn is_red(tree: &Tree) -> bool {
    tree.as_ref().is_some_and(|node| node.is_red)
}
