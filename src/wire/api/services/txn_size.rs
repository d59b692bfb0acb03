//! Counts the operations of a txn before it is decoded.
//!
//! An operation takes two bytes in the message and a hundred times that in memory, and gzip
//! compresses many operations into few bytes. So a txn with too many operations is refused
//! while it is still encoded. A malformed message passes: its error comes from the decoder.

use crate::api::status::{self, Refusal};
use kat_proto::varint;

/// The protobuf field numbers of a txn's lists: the compares, and both branches.
const COMPARE_FIELD_NUMBER: u64 = 1;
const SUCCESS_FIELD_NUMBER: u64 = 2;
const FAILURE_FIELD_NUMBER: u64 = 3;
/// The protobuf field number of a nested txn in an operation.
const NESTED_TXN_FIELD_NUMBER: u64 = 4;

/// The depth of nested txns that are counted; the decoder refuses deeper ones.
const TXN_NESTING_DEPTH_MAX: usize = 100;

/// A txn, including its nested txns, may have this many times the per-list limit of operations in
/// total. etcd limits only each list, so it allows millions of operations in one request.
const TOTAL_OPS_LIMIT_FACTOR: usize = 128;

/// The memory, in bytes, of a decoded operation and its response.
const DECODED_OP_BYTES: usize = 320;

/// Returns the maximum number of compares and operations in a txn, including its nested txns.
pub(crate) fn total_ops_max(ops_max: usize) -> usize {
    ops_max.saturating_mul(TOTAL_OPS_LIMIT_FACTOR)
}

/// Refuses an encoded txn with a list that is too long, or with too many operations in total.
/// Returns the memory, in bytes, that its operations use once they are decoded.
pub(crate) fn check_encoded_txn(message: &[u8], ops_max: usize) -> Result<usize, Refusal> {
    let mut left = total_ops_max(ops_max);
    if has_too_many_ops(message, ops_max, &mut left, TXN_NESTING_DEPTH_MAX) {
        Err(status::TOO_MANY_OPS)
    } else {
        Ok(DECODED_OP_BYTES * (total_ops_max(ops_max) - left))
    }
}

/// Returns whether a list of an encoded txn exceeds `ops_max`, or all lists together exceed `left`,
/// which is reduced by their length. Descends `depth` levels into nested txns.
fn has_too_many_ops(txn: &[u8], ops_max: usize, left: &mut usize, depth: usize) -> bool {
    let mut counts = [0_usize; 3];
    let lists = LengthDelimitedFields(txn)
        .filter(|(number, _)| (COMPARE_FIELD_NUMBER..=FAILURE_FIELD_NUMBER).contains(number));
    for (number, bytes) in lists {
        let count = match number {
            COMPARE_FIELD_NUMBER => &mut counts[0],
            SUCCESS_FIELD_NUMBER => &mut counts[1],
            _ => &mut counts[2],
        };
        *count += 1;
        if *count > ops_max || *left == 0 {
            return true;
        }
        *left -= 1;

        // Only an operation can be a nested txn.
        if number == COMPARE_FIELD_NUMBER || depth == 0 {
            continue;
        }
        for (number, nested) in LengthDelimitedFields(bytes) {
            if number == NESTED_TXN_FIELD_NUMBER
                && has_too_many_ops(nested, ops_max, left, depth - 1)
            {
                return true;
            }
        }
    }
    false
}

/// Iterates over the length-delimited fields of a protobuf message, up to the first malformed
/// field.
struct LengthDelimitedFields<'a>(&'a [u8]);

impl<'a> Iterator for LengthDelimitedFields<'a> {
    type Item = (u64, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // A tag has the field's number, and its wire type in the lowest three bits: 0 is a
            // varint, 1 has eight bytes, 2 has a length, and 5 has four bytes.
            let tag = varint::take(&mut self.0)?;
            match tag & 7 {
                0 => varint::take(&mut self.0).map(|_| ())?,
                1 => self.0.split_off(..8).map(|_| ())?,
                2 => {
                    let length = usize::try_from(varint::take(&mut self.0)?).ok()?;
                    return Some((tag >> 3, self.0.split_off(..length)?));
                }
                5 => self.0.split_off(..4).map(|_| ())?,
                _ => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use kat_proto::etcdserverpb as pb;
    use kat_proto::etcdserverpb::request_op::Request as Op;

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    fn puts(count: usize) -> Vec<pb::RequestOp> {
        let put = pb::PutRequest { key: "k".into(), lease: -1, ..Default::default() };
        vec![op(Op::RequestPut(put)); count]
    }

    fn nest(mut txn: pb::TxnRequest, depth: usize) -> pb::TxnRequest {
        for _ in 0..depth {
            let failure = vec![op(Op::RequestTxn(txn))];
            txn = pb::TxnRequest { success: puts(1), failure, ..Default::default() };
        }
        txn
    }

    #[test]
    fn a_list_that_is_too_long_is_refused_at_any_depth() {
        let compare = |count| vec![pb::Compare { key: "k".into(), ..Default::default() }; count];
        for depth in [0, 1, 20] {
            for (count, is_refused) in [(3, false), (4, true)] {
                for txn in [
                    pb::TxnRequest { compare: compare(count), ..Default::default() },
                    pb::TxnRequest { success: puts(count), ..Default::default() },
                    pb::TxnRequest { failure: puts(count), ..Default::default() },
                ] {
                    let message = nest(txn, depth).encode_to_vec();
                    assert_eq!(
                        check_encoded_txn(&message, 3).is_err(),
                        is_refused,
                        "{depth} {count}"
                    );
                }
            }
        }
    }

    #[test]
    fn too_many_operations_in_short_lists_are_refused() {
        // Each list has ten operations; there are a thousand in the innermost lists.
        let mut txn = pb::TxnRequest { success: puts(10), ..Default::default() };
        for _ in 0..2 {
            let success = vec![op(Op::RequestTxn(txn)); 10];
            txn = pb::TxnRequest { success, ..Default::default() };
        }
        let message = txn.encode_to_vec();
        assert!(check_encoded_txn(&message, 10).is_ok(), "1110 are fewer than 1280");
        let success = vec![op(Op::RequestTxn(txn)); 2];
        let message = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
        assert_eq!(check_encoded_txn(&message, 10), Err(status::TOO_MANY_OPS));
    }

    #[test]
    fn malformed_messages_pass() {
        for bytes in [&b"\x12\x7f"[..], b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff", b"\x13", b""] {
            assert!(check_encoded_txn(bytes, 1).is_ok(), "{bytes:?}");
        }
        // Fields of other types are skipped.
        let odd = [&b"\x38\x05\x41\0\0\0\0\0\0\0\0\x45\0\0\0\0"[..], &[0x12, 0].repeat(2)].concat();
        assert!(check_encoded_txn(&odd, 1).is_err() && check_encoded_txn(&odd, 2).is_ok());
    }
}
