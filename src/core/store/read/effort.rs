//! Estimates the work that a request causes the log and the applier, before it is proposed.
//!
//! The unit is the work of writing one byte, a few nanoseconds. Unlike a `Weight`, the estimate
//! walks no range: it takes the number of keys from the index, and their size from the first few.
//! It decides only the order of proposals, never an outcome.

use bytes::Bytes;
use prost::Message as _;

use super::range::keys_looked_at;
use crate::store::command::Request;
use crate::store::index::keyspace::{Pick, Wants};
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use kat_proto::etcdserverpb::compare::CompareTarget;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kat_proto::ids::LeaseId;

/// A call with its command.
const COMMAND: usize = 2 << 10;
/// A key that is put or deleted.
const WRITE: usize = 512;
/// A key that is looked at in the index.
const LOOK: usize = 16;
/// A row that is read, and the bytes of rows that count as one unit.
const READ: usize = 256;
const READ_BYTES: usize = 4;
/// Keys whose rows stand for those of their range.
const SAMPLE_KEYS: usize = 16;
/// Estimates end here. Costlier requests are applied one at a time anyway.
const EFFORT_MAX: usize = 64 << 20;

impl Reader {
    /// Estimates the work of a request. Returns `None` for the rare commands of operators and of
    /// members, and for checkpoints, which renewals wait for.
    pub(crate) fn effort(&self, request: &Request) -> Option<u32> {
        let effort = match request {
            Request::Put(put) => put.key.len() + put.value.len() + self.old_value_effort(put),
            Request::DeleteRange(deletion) => {
                deletion.encoded_len().saturating_add(self.deletion_effort(deletion))
            }
            Request::Txn(txn) => txn.encoded_len() + self.txn_effort(txn),
            Request::LeaseGrant(_) => WRITE,
            Request::LeaseRevoke(revoke) => {
                self.weigh_lease(LeaseId(revoke.id)).keys.saturating_mul(WRITE)
            }
            // Its bytes still count: they are in the log.
            other => Some(other.encoded_len()).filter(|bytes| *bytes > COMMAND)?,
        };
        u32::try_from(COMMAND.saturating_add(effort).min(EFFORT_MAX)).ok()
    }

    /// All compares hold as a rule, and the costlier branch is taken.
    fn txn_effort(&self, txn: &TxnRequest) -> usize {
        let branch = |ops: &[RequestOp]| {
            sum(ops.iter().filter_map(|op| op.request.as_ref()).map(|op| self.op_effort(op)))
        };
        let compares = sum(txn.compare.iter().map(|compare| self.compare_effort(compare)));
        compares + branch(&txn.success).max(branch(&txn.failure))
    }

    fn op_effort(&self, op: &Op) -> usize {
        match op {
            Op::RequestPut(put) => WRITE + self.old_value_effort(put),
            Op::RequestRange(range) => self.range_effort(range),
            Op::RequestDeleteRange(deletion) => self.deletion_effort(deletion),
            // The decoder bounds the nesting.
            Op::RequestTxn(txn) => self.txn_effort(txn),
        }
    }

    /// A put that keeps its value writes it again.
    fn old_value_effort(&self, put: &PutRequest) -> usize {
        match (put.ignore_value, put.prev_kv) {
            (true, _) => self.row_bytes(&put.key),
            (false, true) => self.row_bytes(&put.key) / READ_BYTES,
            (false, false) => 0,
        }
    }

    fn compare_effort(&self, compare: &Compare) -> usize {
        let reads = compare.target == i32::from(CompareTarget::Value);
        if compare.range_end.is_empty() && !reads {
            return LOOK;
        }
        let (keys, read) = self.sample(&compare.key, &compare.range_end);
        keys.saturating_mul(if reads { read } else { LOOK })
    }

    fn range_effort(&self, range: &RangeRequest) -> usize {
        if range.count_only && range.revision <= 0 {
            return READ;
        }
        let (keys, read) = self.sample(&range.key, &range.range_end);
        let each = if range.count_only { LOOK } else { read };
        keys.min(keys_looked_at(range)).saturating_mul(each)
    }

    fn deletion_effort(&self, deletion: &DeleteRangeRequest) -> usize {
        if deletion.range_end.is_empty() && !deletion.prev_kv {
            return WRITE;
        }
        let (keys, read) = self.sample(&deletion.key, &deletion.range_end);
        keys.saturating_mul(WRITE + if deletion.prev_kv { read } else { 0 })
    }

    fn row_bytes(&self, key: &[u8]) -> usize {
        self.shared().state.read().keyspace.get(key).map_or(0, |index| index.row_len() as usize)
    }

    /// Returns the number of keys in a range, at least 1, and the effort of reading one of them.
    fn sample(&self, key: &Bytes, range_end: &Bytes) -> (usize, usize) {
        if range_end.is_empty() {
            return (1, READ + self.row_bytes(key) / READ_BYTES);
        }
        let range = KeyRange::new(key, range_end);
        if range.is_empty() {
            return (1, LOOK);
        }
        let shared = self.shared();
        let state = shared.state.read();
        let (within, at) = ((&*range.from, range.to.as_deref()), state.published.revision);
        let keys = usize::try_from(state.keyspace.count(&range, at)).unwrap_or(0);
        let (picks, _) = state.keyspace.slice(within, at, SAMPLE_KEYS, Wants::default());
        let bytes: usize = picks.iter().filter_map(Pick::row_len).sum();
        (keys.max(1), READ + bytes / picks.len().max(1) / READ_BYTES)
    }
}

/// Adds efforts until they reach the maximum; the others are not estimated.
fn sum(mut efforts: impl Iterator<Item = usize>) -> usize {
    let add = |sum: usize, effort| sum.checked_add(effort).filter(|sum| *sum < EFFORT_MAX);
    efforts.try_fold(0, add).unwrap_or(EFFORT_MAX)
}
