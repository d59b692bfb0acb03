//! The memory that the index takes, and that a request will take: a member under a memory limit
//! refuses a request that cannot fit.
//!
//! A [`Weight`] of `weight.rs` counts every key that is looked at, and guesses the length of old
//! rows. Here only the keys count that stay in memory, and old rows are measured.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;

use super::cursor::Cursor;
use super::range::{Plan, keys_looked_at};
use super::weight::Weight;
use crate::store::body;
use crate::store::index::keyspace::{SLICE_KEYS_MAX, Wants};
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use crate::store::schema::{ROW_BYTES, Version};
use crate::store::view::Source;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

/// The memory of a key that has a lease or older versions, besides those.
const RARE_BYTES: usize = 32;
/// So that one key with a long history cannot distort a sample.
const SAMPLED_VERSIONS_MAX: usize = 64;

impl Reader {
    /// Estimates the memory of the index of keys from a sample, in bytes.
    #[doc(hidden)]
    pub fn index_bytes(&self) -> u64 {
        let shared = self.shared();
        let state = shared.state.read();
        let (keyspace, tree) = (&state.keyspace, state.keyspace.tree());
        let sampled = tree.memory(|key| match key.old_versions().min(SAMPLED_VERSIONS_MAX) {
            0 if key.lease() == 0 => 0,
            versions => RARE_BYTES + versions * size_of::<Version>(),
        });
        // Each revision since the compaction has left a version, also where the sample missed it.
        let revisions = usize::try_from(keyspace.revision - state.published.compacted.max(0));
        let versions = revisions.unwrap_or(0).min(keyspace.bytes() / ROW_BYTES);
        let least =
            tree.memory(|_| 0) + versions.saturating_sub(keyspace.len()) * size_of::<Version>();
        sampled.max(least) as u64
    }

    /// Returns the keys and bytes that are in memory for a response, up to a bound.
    #[doc(hidden)]
    pub fn footprint(&self, request: &Op, max: Weight) -> Weight {
        let previous = |key: &Bytes, range_end: &Bytes| {
            let (key, range_end) = (key.clone(), range_end.clone());
            self.range_footprint(&RangeRequest { key, range_end, ..RangeRequest::default() }, max)
        };
        match request {
            Op::RequestRange(range) => self.range_footprint(range, max),
            Op::RequestPut(put) if put.prev_kv => previous(&put.key, &Bytes::new()),
            Op::RequestDeleteRange(it) if it.prev_kv => previous(&it.key, &it.range_end),
            Op::RequestPut(_) | Op::RequestDeleteRange(_) => Weight::default(),
            Op::RequestTxn(txn) => {
                let [a, b] =
                    [&txn.success, &txn.failure].map(|ops| self.branch_footprint(ops, max));
                Weight { keys: a.keys.max(b.keys), bytes: a.bytes.max(b.bytes), looks: 0 }
            }
        }
    }

    fn branch_footprint(&self, ops: &[RequestOp], max: Weight) -> Weight {
        let mut sum = Weight::default();
        for op in ops.iter().filter_map(|op| op.request.as_ref()) {
            if sum.reaches(max) {
                break;
            }
            let Weight { keys, bytes, .. } = self.footprint(op, max);
            (sum.keys, sum.bytes) = (sum.keys + keys, sum.bytes + bytes);
        }
        sum
    }

    /// Each range has its own view, which keeps a compaction from its rows.
    fn range_footprint(&self, request: &RangeRequest, max: Weight) -> Weight {
        let view = self.view(request.revision);
        view.map_or(Weight::default(), |view| of_range(view.source(), request, max))
    }

    /// Counts the keys that a deletion removes, without a walk.
    #[doc(hidden)]
    pub fn keys_deleted(&self, request: &DeleteRangeRequest) -> usize {
        let range = KeyRange::new(&request.key, &request.range_end);
        if request.range_end.is_empty() || range.is_empty() {
            return 1;
        }
        let shared = self.shared();
        let state = shared.state.read();
        usize::try_from(state.keyspace.count(&range, state.published.revision)).unwrap_or(0)
    }

    /// The same for the branch of a txn that removes more.
    #[doc(hidden)]
    pub fn keys_deleted_in(&self, txn: &TxnRequest) -> usize {
        let of_op = |op: &RequestOp| match &op.request {
            Some(Op::RequestDeleteRange(deletion)) => self.keys_deleted(deletion),
            Some(Op::RequestTxn(nested)) => self.keys_deleted_in(nested),
            _ => 0,
        };
        let of_branch = |ops: &[RequestOp]| ops.iter().map(of_op).sum::<usize>();
        of_branch(&txn.success).max(of_branch(&txn.failure))
    }
}

/// With a limit, the longest rows count: any of them may come first in the order.
fn of_range(source: Source<'_>, request: &RangeRequest, max: Weight) -> Weight {
    let mut weight = Weight::default();
    let Some(plan) = Plan::new(request).ok().filter(|_| !request.count_only) else { return weight };
    let (mut left, mut longest) = (keys_looked_at(request), BinaryHeap::new());
    let wants = Wants { keys: !plan.shows_values(), bodies: false };
    let mut cursor = Cursor::new(&KeyRange::new(&request.key, &request.range_end), wants);
    while left > 0 && !weight.reaches(max) {
        let picks = cursor.slice(source, left.min(SLICE_KEYS_MAX));
        if picks.is_empty() {
            break;
        }
        left -= picks.len();
        for pick in picks.into_iter().filter(|pick| plan.holds_mod(pick.version.main)) {
            let (created, bytes) = match pick.head {
                Some(head) if wants.keys => (head.create_revision, pick.key.len()),
                Some(head) => (head.create_revision, head.row_len as usize),
                None => {
                    let row = source.body(pick);
                    (body::decode(row.clone()).create_revision, row.len())
                }
            };
            if !plan.holds_create(created) {
                continue;
            }
            (weight.keys, weight.bytes) = (weight.keys + 1, weight.bytes + bytes);
            longest.extend((plan.keys_held() < usize::MAX).then_some(Reverse(bytes)));
            if weight.keys > plan.keys_held()
                && let Some(Reverse(shortest)) = longest.pop()
            {
                (weight.keys, weight.bytes) = (weight.keys - 1, weight.bytes - shortest);
            }
        }
    }
    weight
}
