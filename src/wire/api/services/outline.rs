//! [`Outline`]: the properties of a txn that decide how it is carried out: whether it
//! writes, how much it reads, and whether it must be linearizable.

use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;

/// The properties of a txn, including its nested txns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    /// The operations of both branches.
    pub(crate) ops: usize,
    /// Whether it only reads.
    pub(crate) only_reads: bool,
    /// Whether all its reads are serializable.
    pub(crate) is_serializable: bool,
    /// Whether it has nested txns.
    pub(crate) is_nested: bool,
    /// Whether its response may have keys or values.
    pub(crate) finds: bool,
    /// Whether it reads ranges, not only single keys.
    pub(crate) has_ranges: bool,
}

impl Outline {
    /// The outline of a txn.
    pub(crate) fn of(txn: &pb::TxnRequest) -> Outline {
        let mut outline = Outline {
            ops: 0,
            only_reads: true,
            is_serializable: true,
            is_nested: false,
            finds: false,
            has_ranges: false,
        };
        outline.add(txn);
        outline
    }

    fn add(&mut self, txn: &pb::TxnRequest) {
        self.has_ranges |= txn.compare.iter().any(|compare| !compare.range_end.is_empty());
        for op in txn.success.iter().chain(&txn.failure) {
            self.ops += 1;
            match &op.request {
                Some(Op::RequestRange(range)) => {
                    self.is_serializable &= range.serializable;
                    self.finds |= !range.count_only;
                    self.has_ranges |= !range.range_end.is_empty();
                }
                Some(Op::RequestPut(put)) => {
                    self.only_reads = false;
                    self.finds |= put.prev_kv;
                }
                Some(Op::RequestDeleteRange(deletion)) => {
                    self.only_reads = false;
                    self.finds |= deletion.prev_kv;
                    self.has_ranges |= deletion.prev_kv && !deletion.range_end.is_empty();
                }
                Some(Op::RequestTxn(nested)) => {
                    self.is_nested = true;
                    self.add(nested);
                }
                None => self.only_reads = false,
            }
        }
    }
}

/// How many ranges were read for a response.
pub(crate) fn ranges(txn: &pb::TxnResponse) -> u64 {
    let each = txn.responses.iter().map(|op| match &op.response {
        Some(Reply::ResponseRange(_)) => 1,
        Some(Reply::ResponseTxn(nested)) => ranges(nested),
        _ => 0,
    });
    each.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
        let wrap = |ops: Vec<Op>| {
            ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect::<Vec<_>>()
        };
        let (success, failure) = (wrap(success), wrap(failure));
        pb::TxnRequest { compare: Vec::new(), success, failure }
    }

    fn range(range_end: &'static str, serializable: bool) -> Op {
        let (key, range_end) = ("a".into(), range_end.into());
        Op::RequestRange(pb::RangeRequest { key, range_end, serializable, ..Default::default() })
    }

    #[test]
    fn nested_txns_count_like_their_parent() {
        let outline = |success, failure| Outline::of(&txn(success, failure));
        let get = outline(vec![range("", true)], vec![]);
        assert!(get.only_reads && get.is_serializable && get.finds);
        assert!(!get.has_ranges && !get.is_nested);
        let inner = txn(vec![], vec![range("b", false)]);
        let nested = outline(vec![range("", true), Op::RequestTxn(inner)], vec![]);
        assert!(nested.only_reads && nested.is_nested && nested.has_ranges);
        assert_eq!((nested.ops, nested.is_serializable), (3, false));
        let put = txn(vec![Op::RequestPut(pb::PutRequest::default())], vec![]);
        let writes = outline(vec![Op::RequestTxn(put)], vec![range("", true)]);
        assert!(!writes.only_reads && writes.finds && !writes.has_ranges);
    }
}
