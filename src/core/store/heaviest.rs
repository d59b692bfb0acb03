//! Finds the command of a log entry that most likely made it slow, for the applier's warning.

use bytes::Bytes;

use super::command::{Request, read_entry};
use super::stock::is_etcd_entry;
use kat_proto::etcdserverpb::TxnRequest;
use kat_proto::etcdserverpb::request_op::Request as Op;

/// A key of a request, and whether a range begins with it.
type Span<'a> = (bool, &'a Bytes);

/// Returns the key and the user of the largest command that has a range, or else of the largest
/// that has a key. The entry must have been applied. One in etcd's form is not read.
pub(crate) fn heaviest_command(data: &Bytes) -> Option<(Bytes, String)> {
    if is_etcd_entry(data) {
        return None;
    }
    let commands = read_entry(data).into_iter().filter_map(|(_, command, _)| command);
    let ranked = commands.filter_map(|(caller, request)| {
        let (is_range, key) = match &request {
            Request::Put(put) => (false, &put.key),
            Request::DeleteRange(delete) => (!delete.range_end.is_empty(), &delete.key),
            Request::Txn(txn) => widest(txn)?,
            _ => return None,
        };
        Some(((is_range, request.encoded_len()), key.clone(), caller.user))
    });
    ranked.max_by_key(|(rank, ..)| *rank).map(|(_, key, user)| (key, user))
}

/// The last range of a txn, or else its last key.
fn widest(txn: &TxnRequest) -> Option<Span<'_>> {
    let compares = txn.compare.iter().map(|it| (!it.range_end.is_empty(), &it.key));
    let ops =
        txn.failure.iter().chain(&txn.success).filter_map(|op| match op.request.as_ref()? {
            Op::RequestRange(range) => Some((!range.range_end.is_empty(), &range.key)),
            Op::RequestPut(put) => Some((false, &put.key)),
            Op::RequestDeleteRange(delete) => Some((!delete.range_end.is_empty(), &delete.key)),
            Op::RequestTxn(nested) => widest(nested),
        });
    compares.chain(ops).max_by_key(|(is_range, _)| *is_range)
}

#[cfg(test)]
mod tests {
    use super::super::command::{Caller, append_command, begin_entry};
    use super::*;
    use kat_proto::etcdserverpb::{Compare, PutRequest};
    use kat_proto::ids::{MemberId, ProposalId};

    #[test]
    fn a_range_outweighs_a_large_put() {
        let mut entry = begin_entry();
        let mut add = |user: &str, request| {
            let id = ProposalId { member: MemberId(1), boot: 1, count: 1 };
            let caller = Caller { user: user.to_owned(), ..Caller::default() };
            append_command(&mut entry, id, &caller, request);
            let (key, user) = heaviest_command(&entry.clone().into()).unwrap();
            format!("{} {user}", String::from_utf8_lossy(&key))
        };
        let put = |key: &'static str, bytes: usize| {
            let (key, value) = (key.into(), vec![0_u8; bytes].into());
            Request::Put(PutRequest { key, value, ..Default::default() })
        };
        assert_eq!(add("large", put("/a/x", 1000)), "/a/x large");
        assert_eq!(add("small", put("/b/x", 1)), "/a/x large");
        let all = Compare { key: "/c/".into(), range_end: "/c0".into(), ..Default::default() };
        let txn = TxnRequest { compare: vec![all], ..Default::default() };
        assert_eq!(add("scan", Request::Txn(txn)), "/c/ scan");
    }
}
