//! [`NestedTxn`]: a txn of any depth, which is read, decided and dropped without recursion.
//!
//! etcd limits the depth only by `--max-txn-ops`. The rest of the store recurses into nested txns,
//! so it gets an equivalent txn of three levels.

use bytes::Bytes;

use super::lenient::{self, FieldValue, InvalidMessage};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

/// The protobuf field number of `compare` in a `TxnRequest`. `SUCCESS_FIELD` and `FAILURE_FIELD`
/// are its branches, and `REQUEST_TXN_FIELD` is the txn in a `RequestOp`.
const COMPARE_FIELD: u64 = 1;
const SUCCESS_FIELD: u64 = 2;
const FAILURE_FIELD: u64 = 3;
const REQUEST_TXN_FIELD: u64 = 4;

/// A txn of any depth as a flat list: the outer txn first, then all its nested txns.
#[derive(Debug, PartialEq)]
pub(super) struct NestedTxn(Vec<TxnNode>);

#[derive(Debug, Default, PartialEq)]
struct TxnNode {
    compare: Vec<Compare>,
    success: Vec<BranchOp>,
    failure: Vec<BranchOp>,
}

#[derive(Debug, PartialEq)]
enum BranchOp {
    Op(RequestOp),
    /// A nested txn, by its position in the flat list.
    Txn(usize),
}

impl NestedTxn {
    /// Decodes a `TxnRequest`.
    pub(super) fn decode(data: Bytes) -> Result<NestedTxn, InvalidMessage> {
        // `found` has the bytes of all txns seen so far, and grows while they are decoded in turn.
        let mut found = vec![data];
        let mut txns = Vec::new();
        while let Some(data) = found.get(txns.len()) {
            let mut txn = TxnNode::default();
            for field in lenient::split_fields(data)? {
                match field {
                    (COMPARE_FIELD, FieldValue::Bytes(bytes)) => {
                        txn.compare.push(lenient::decode_message("etcdserverpb.Compare", &bytes)?);
                    }
                    (SUCCESS_FIELD, FieldValue::Bytes(bytes)) => {
                        txn.success.extend(decode_branch_op(&bytes, &mut found)?);
                    }
                    (FAILURE_FIELD, FieldValue::Bytes(bytes)) => {
                        txn.failure.extend(decode_branch_op(&bytes, &mut found)?);
                    }
                    _ => {}
                }
            }
            txns.push(txn);
        }
        Ok(NestedTxn(txns))
    }

    /// Returns a txn of at most three levels with the same effect, quota cost and required
    /// permissions. `holds` evaluates a list of compares.
    ///
    /// Each txn of the second level becomes one without compares. Its `success` has the operations
    /// on the path that is taken. Its `failure` never runs, and has all compares and operations.
    pub(super) fn flatten(&self, holds: impl Fn(&[Compare]) -> bool) -> TxnRequest {
        let flatten = |steps: &[BranchOp]| -> Vec<RequestOp> {
            let flat = |step: &BranchOp| match *step {
                BranchOp::Op(ref op) => op.clone(),
                BranchOp::Txn(at) => nested_txn_op(
                    Vec::new(),
                    self.executed_ops(at, &holds),
                    self.all_descendant_txns(at),
                ),
            };
            steps.iter().map(flat).collect()
        };

        let TxnNode { compare, success, failure } = &self.0[0];
        TxnRequest {
            compare: compare.clone(),
            success: flatten(success),
            failure: flatten(failure),
        }
    }

    /// Returns the operations that the txn at position `at` would execute, in order.
    fn executed_ops(&self, at: usize, holds: &impl Fn(&[Compare]) -> bool) -> Vec<RequestOp> {
        let first = BranchOp::Txn(at);
        let mut waiting = vec![&first];
        let mut ops = Vec::new();
        while let Some(step) = waiting.pop() {
            match step {
                BranchOp::Op(op) => ops.push(op.clone()),
                BranchOp::Txn(at) => {
                    let TxnNode { compare, success, failure } = &self.0[*at];
                    waiting.extend(if holds(compare) { success } else { failure }.iter().rev());
                }
            }
        }
        ops
    }

    /// Returns the txn at position `at` and all txns nested in it, as a flat list. Each keeps its
    /// compares and its other operations.
    fn all_descendant_txns(&self, at: usize) -> Vec<RequestOp> {
        let mut waiting = vec![at];
        let mut txns = Vec::new();
        while let Some(at) = waiting.pop() {
            let TxnNode { compare, success, failure } = &self.0[at];
            let mut ops = Vec::new();
            for step in success.iter().chain(failure) {
                match step {
                    BranchOp::Op(op) => ops.push(op.clone()),
                    BranchOp::Txn(at) => waiting.push(*at),
                }
            }
            txns.push(nested_txn_op(compare.clone(), ops, Vec::new()));
        }
        txns
    }
}

/// Decodes a `RequestOp`, and queues a nested txn's bytes in `found`. Returns `None` for an
/// operation without a request, which etcd skips.
fn decode_branch_op(
    data: &Bytes,
    found: &mut Vec<Bytes>,
) -> Result<Option<BranchOp>, InvalidMessage> {
    let op: RequestOp = lenient::decode_message("etcdserverpb.RequestOp", data)?;
    if !matches!(op.request, Some(Op::RequestTxn(_))) {
        return Ok(op.request.is_some().then_some(BranchOp::Op(op)));
    }
    found.push(last_field_bytes(data, REQUEST_TXN_FIELD)?);
    Ok(Some(BranchOp::Txn(found.len() - 1)))
}

/// Returns the bytes of the last field numbered `wanted` in a message; empty if there is none.
pub(super) fn last_field_bytes(data: &Bytes, wanted: u64) -> Result<Bytes, InvalidMessage> {
    let found = lenient::split_fields(data)?.into_iter().rev().find_map(|field| match field {
        (number, FieldValue::Bytes(bytes)) if number == wanted => Some(bytes),
        _ => None,
    });
    Ok(found.unwrap_or_default())
}

fn nested_txn_op(
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
    failure: Vec<RequestOp>,
) -> RequestOp {
    RequestOp { request: Some(Op::RequestTxn(TxnRequest { compare, success, failure })) }
}
