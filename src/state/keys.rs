//! Keys and transactions: their requests, and the translation of their responses.

use etcd_client::{Compare as Check, CompareOp, KeyValue, PutOptions};
use etcd_client::{Txn, TxnOp, TxnOpResponse};

use crate::checks::check_transaction;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::route::EndpointClients;
use crate::types::{Compare, KV, Op, OpResult, OpType, TxnResult};
use kat_proto::ids::{LeaseId, Revision};

pub(crate) fn header_revision(header: Option<&etcd_client::ResponseHeader>) -> Revision {
    Revision(header.map_or(0, etcd_client::ResponseHeader::revision))
}

/// Converts etcd's key-value pair to a `KV`. Fails if the key is not UTF-8.
pub(crate) fn convert_key_value(kv: &KeyValue) -> Result<KV> {
    let key = kv.key_str().ok().ok_or_else(|| Error::key_not_utf8(kv.key()))?.to_owned();
    Ok(KV { key, value: kv.value().to_vec(), version: Revision(kv.mod_revision()) })
}

/// Returns the smallest key that starts with `prefix`.
pub(crate) fn prefix_start_key(prefix: &str) -> &[u8] {
    if prefix.is_empty() { &[0] } else { prefix.as_bytes() }
}

/// Returns the `range_end` that selects all keys that start with `prefix`.
pub(crate) fn prefix_range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    match end.last_mut() {
        // UTF-8 never contains 0xff, so this cannot overflow.
        Some(last) => *last += 1,
        None => end.push(0),
    }
    end
}

/// Runs a transaction whose puts attach their keys to `lease`; 0 means no lease.
pub(crate) async fn run_transaction(
    connection: &Connection,
    checks: &[Compare],
    branches: [&[Op]; 2],
    lease: LeaseId,
) -> Result<TxnResult> {
    check_transaction(checks, branches)?;

    // etcd answers a txn without operations from one member's state, which may be old.
    let is_bare = branches.iter().all(|ops| ops.is_empty());
    let padding = if is_bare { checks.first().map(|check| Op::get(&check.key)) } else { None };
    let branches = if is_bare { [&[][..], padding.as_slice()] } else { branches };

    let call = |mut clients: EndpointClients| async move {
        clients.kv.txn(build_etcd_txn(checks, branches, lease)).await
    };

    // A read-only transaction is safe to send twice.
    let is_read = branches.into_iter().flatten().all(|op| op.op_type == OpType::Get);
    let answer = if is_read {
        connection.send_read("transaction", call).await?
    } else {
        connection.send_write("transaction", call).await?
    };

    // The caller has not asked for the padding's result.
    let results = if is_bare {
        Vec::new()
    } else {
        answer.op_responses().iter().map(convert_op_response).collect::<Result<_>>()?
    };
    let revision = header_revision(answer.header());
    Ok(TxnResult { committed: answer.succeeded(), revision, results })
}

fn build_etcd_txn(checks: &[Compare], [on_success, on_failure]: [&[Op]; 2], lease: LeaseId) -> Txn {
    let leased = || Some(PutOptions::new().with_lease(lease.0));
    let check = |check: &Compare| match check.expected_version.0 {
        0 => Check::create_revision(check.key.as_str(), CompareOp::Equal, 0),
        version => Check::mod_revision(check.key.as_str(), CompareOp::Equal, version),
    };
    let op = |op: &Op| match op.op_type {
        OpType::Put => TxnOp::put(op.key.as_str(), op.value.as_slice(), leased()),
        OpType::Delete => TxnOp::delete(op.key.as_str(), None),
        OpType::Get => TxnOp::get(op.key.as_str(), None),
    };
    Txn::new()
        .when(checks.iter().map(check).collect::<Vec<_>>())
        .and_then(on_success.iter().map(op).collect::<Vec<_>>())
        .or_else(on_failure.iter().map(op).collect::<Vec<_>>())
}

fn convert_op_response(response: &TxnOpResponse) -> Result<OpResult> {
    Ok(match response {
        TxnOpResponse::Put(_) => OpResult::Put,
        TxnOpResponse::Delete(deleted) => OpResult::Delete { existed: deleted.deleted() > 0 },
        TxnOpResponse::Get(found) => {
            OpResult::Get(found.kvs().first().map(convert_key_value).transpose()?)
        }
        TxnOpResponse::Txn(_) => {
            return Err(Error::misuse("the response does not match the request"));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_where_its_last_byte_grows() {
        assert_eq!(prefix_range_end("/kat/"), b"/kat0");
        assert_eq!(prefix_range_end("ä"), [0xc3, 0xa5]);
        assert_eq!(prefix_range_end(""), [0], "which stands for all the rest");
    }
}
