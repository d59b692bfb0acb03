//! [`NestedTxn`]: a txn of any depth, which is read, decided and dropped without recursion.
//!
//! etcd limits the depth only by `--max-txn-ops`. The rest of the store recurses into nested txns,
//! so it gets an equivalent txn of three levels.

use bytes::Bytes;

use super::lenient::{self, InvalidMessage, Value};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

/// The protobuf field number of `compare` in a `TxnRequest`. `SUCCESS` and `FAILURE` are its
/// branches, and `TXN` is the txn in a `RequestOp`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
const TXN: u64 = 4;

/// A txn of any depth as a flat list: the outer txn first, then all its nested txns.
#[derive(Debug, PartialEq)]
pub(super) struct NestedTxn(Vec<Txn>);

#[derive(Debug, Default, PartialEq)]
struct Txn {
    compare: Vec<Compare>,
    success: Vec<Step>,
    failure: Vec<Step>,
}

#[derive(Debug, PartialEq)]
enum Step {
    Op(RequestOp),
    /// A nested txn, by its position in the flat list.
    Txn(usize),
}

impl NestedTxn {
    /// Decodes a `TxnRequest`.
    pub(super) fn decode(data: Bytes) -> Result<NestedTxn, InvalidMessage> {
        let (mut found, mut txns) = (vec![data], Vec::new());
        while let Some(data) = found.get(txns.len()) {
            let mut txn = Txn::default();
            for field in lenient::fields(data)? {
                match field {
                    (COMPARE, Value::Bytes(bytes)) => {
                        txn.compare.push(lenient::decode("etcdserverpb.Compare", &bytes)?);
                    }
                    (SUCCESS, Value::Bytes(bytes)) => txn.success.extend(step(&bytes, &mut found)?),
                    (FAILURE, Value::Bytes(bytes)) => txn.failure.extend(step(&bytes, &mut found)?),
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
        let flatten = |steps: &[Step]| -> Vec<RequestOp> {
            let flat = |step: &Step| match *step {
                Step::Op(ref op) => op.clone(),
                Step::Txn(at) => nest(Vec::new(), self.taken(at, &holds), self.all(at)),
            };
            steps.iter().map(flat).collect()
        };
        let Txn { compare, success, failure } = &self.0[0];
        TxnRequest {
            compare: compare.clone(),
            success: flatten(success),
            failure: flatten(failure),
        }
    }

    /// Returns the operations that the txn at position `at` would execute, in order.
    fn taken(&self, at: usize, holds: &impl Fn(&[Compare]) -> bool) -> Vec<RequestOp> {
        let first = Step::Txn(at);
        let (mut waiting, mut ops) = (vec![&first], Vec::new());
        while let Some(step) = waiting.pop() {
            match step {
                Step::Op(op) => ops.push(op.clone()),
                Step::Txn(at) => {
                    let Txn { compare, success, failure } = &self.0[*at];
                    waiting.extend(if holds(compare) { success } else { failure }.iter().rev());
                }
            }
        }
        ops
    }

    /// Returns the txn at position `at` and all txns nested in it, as a flat list. Each keeps its
    /// compares and its other operations.
    fn all(&self, at: usize) -> Vec<RequestOp> {
        let (mut waiting, mut txns) = (vec![at], Vec::new());
        while let Some(at) = waiting.pop() {
            let (Txn { compare, success, failure }, mut ops) = (&self.0[at], Vec::new());
            for step in success.iter().chain(failure) {
                match step {
                    Step::Op(op) => ops.push(op.clone()),
                    Step::Txn(at) => waiting.push(*at),
                }
            }
            txns.push(nest(compare.clone(), ops, Vec::new()));
        }
        txns
    }
}

/// Decodes a `RequestOp`, and queues a nested txn's bytes in `found`. Returns `None` for an
/// operation without a request, which etcd skips.
fn step(data: &Bytes, found: &mut Vec<Bytes>) -> Result<Option<Step>, InvalidMessage> {
    let op: RequestOp = lenient::decode("etcdserverpb.RequestOp", data)?;
    if !matches!(op.request, Some(Op::RequestTxn(_))) {
        return Ok(op.request.is_some().then_some(Step::Op(op)));
    }
    found.push(field(data, TXN)?);
    Ok(Some(Step::Txn(found.len() - 1)))
}

/// Returns the bytes of the last field numbered `wanted` in a message; empty if there is none.
pub(super) fn field(data: &Bytes, wanted: u64) -> Result<Bytes, InvalidMessage> {
    let found = lenient::fields(data)?.into_iter().rev().find_map(|field| match field {
        (number, Value::Bytes(bytes)) if number == wanted => Some(bytes),
        _ => None,
    });
    Ok(found.unwrap_or_default())
}

fn nest(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    RequestOp { request: Some(Op::RequestTxn(TxnRequest { compare, success, failure })) }
}
