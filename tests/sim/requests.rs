//! The requests of simulated clients, and the values in their answers.

use kat_core::store::{FORMAT, Reader, Reply};
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op, response_op,
};
use kat_proto::ids::LeaseId;
use kat_proto::kat::log::ClusterVersion;
use kat_proto::kat::log::command::Request;
use kat_proto::mvccpb::KeyValue;

use crate::checkers::{Leases, Value};

/// Two keys that are only ever written together.
pub const PAIR: [&str; 2] = ["pair/1", "pair/2"];

/// A key that goes with a lease.
pub fn lease_key(lease: LeaseId, value: Value) -> Vec<u8> {
    format!("{}{lease}/{value}", Leases::PREFIX).into_bytes()
}

/// From this value on, each fourth one is large.
pub const LARGE_FROM: Value = 1 << 32;

/// The bytes of a value.
pub fn text(value: Value) -> Vec<u8> {
    let zeros = if LARGE_FROM <= value && value.is_multiple_of(4) { 2100 } else { 0 };
    [vec![b'0'; zeros], value.to_string().into_bytes()].concat()
}

/// The decision for the newest format.
pub fn upgrade() -> Request {
    let (version, writer) = ("3.7.0".to_owned(), "sim".to_owned());
    Request::ClusterVersion(ClusterVersion { version, format: FORMAT, writer })
}

/// A put.
pub fn put(key: &[u8], value: Value, lease: Option<LeaseId>) -> Request {
    Request::Put(put_request(key, value, lease))
}

fn put_request(key: &[u8], value: Value, lease: Option<LeaseId>) -> PutRequest {
    PutRequest {
        key: key.to_vec().into(),
        value: text(value).into(),
        lease: lease.map_or(0, |lease| lease.0),
        ..PutRequest::default()
    }
}

fn put_op(key: &[u8], value: Value) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put_request(key, value, None))) }
}

/// A deletion.
pub fn delete(key: &[u8]) -> Request {
    Request::DeleteRange(DeleteRangeRequest {
        key: key.to_vec().into(),
        ..DeleteRangeRequest::default()
    })
}

/// A txn without operations, which succeeds if the key holds this value.
pub fn compare(key: &[u8], expected: Option<Value>) -> TxnRequest {
    let (target, union) = match expected {
        Some(value) => (CompareTarget::Value, TargetUnion::Value(text(value).into())),
        None => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
    };
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_vec().into(),
        target_union: Some(union),
        ..Compare::default()
    };
    TxnRequest { compare: vec![compare], ..TxnRequest::default() }
}

/// A put, if the key holds `from`; else a look at what it holds.
pub fn swap(key: &[u8], from: Option<Value>, to: Value) -> TxnRequest {
    let look = request_op::Request::RequestRange(range_request(key));
    TxnRequest {
        success: vec![put_op(key, to)],
        failure: vec![RequestOp { request: Some(look) }],
        ..compare(key, from)
    }
}

/// Both keys of the pair at once.
pub fn put_pair(value: Value) -> Request {
    let success = PAIR.iter().map(|key| put_op(key.as_bytes(), value)).collect();
    Request::Txn(TxnRequest { success, ..TxnRequest::default() })
}

/// A lease.
pub fn grant(id: LeaseId, seconds: u64) -> Request {
    let ttl = i64::try_from(seconds).expect("a few seconds");
    Request::LeaseGrant(LeaseGrantRequest { ttl, id: id.0 })
}

/// A compaction.
pub fn compact(revision: i64) -> Request {
    Request::Compact(CompactionRequest { revision, physical: false })
}

fn range_request(key: &[u8]) -> RangeRequest {
    RangeRequest { key: key.to_vec().into(), ..RangeRequest::default() }
}

/// The revision in the header of a reply.
pub fn revision(reply: &Reply) -> i64 {
    let header = match reply {
        Reply::Put(response) => &response.header,
        Reply::DeleteRange(response) => &response.header,
        Reply::Txn(response) => &response.header,
        Reply::Compact(response) => &response.header,
        Reply::LeaseGrant(response) => &response.header,
        other => panic!("no client asked for {other:?}"),
    };
    stands_at(header.as_ref())
}

fn stands_at(header: Option<&ResponseHeader>) -> i64 {
    header.expect("every answer has a header").revision
}

fn held(kv: &KeyValue) -> Value {
    let text = std::str::from_utf8(&kv.value).expect("values are numbers in words");
    text.parse().expect("values are numbers")
}

/// What a swap that failed saw.
pub fn seen_by_txn(response: &TxnResponse) -> Option<Value> {
    match &response.responses[0].response {
        Some(response_op::Response::ResponseRange(range)) => range.kvs.first().map(held),
        other => panic!("a swap that fails looks: {other:?}"),
    }
}

/// Reads a range that the store must not refuse.
pub fn range(reader: &Reader, request: &RangeRequest) -> Result<RangeResponse, String> {
    reader.range(request).map_err(|why| format!("a read was refused: {why}"))
}

/// The value of a key and the revision at which it was read.
pub fn read(reader: &Reader, key: &[u8]) -> Result<(i64, Option<Value>), String> {
    let response = range(reader, &range_request(key))?;
    Ok((stands_at(response.header.as_ref()), response.kvs.first().map(held)))
}

/// Checks that a txn without operations agrees with a get on the same store.
pub fn check_compare(reader: &Reader, key: &[u8], txn: &TxnRequest) -> Result<(), String> {
    let (revision, value) = read(reader, key)?;
    let holds = txn.compare.is_empty() || *txn == compare(key, value);
    match reader.txn(txn) {
        Ok(found) if (found.succeeded, stands_at(found.header.as_ref())) == (holds, revision) => {
            Ok(())
        }
        other => Err(format!("{txn:?} on {value:?} at revision {revision}: {other:?}")),
    }
}

/// Tells whether a key exists, and is older than the last write.
pub fn is_older(reader: &Reader, key: &[u8]) -> bool {
    let found = range(reader, &range_request(key)).unwrap_or_default();
    found.kvs.first().is_some_and(|kv| kv.mod_revision < reader.revision())
}

/// Value and revision of each key of the pair that there is.
pub fn read_pair(reader: &Reader) -> Result<(i64, Vec<(Value, i64)>), String> {
    let request = RangeRequest { range_end: "pair0".into(), ..range_request(b"pair/") };
    let response = range(reader, &request)?;
    let pair = response.kvs.iter().map(|kv| (held(kv), kv.mod_revision)).collect();
    Ok((stands_at(response.header.as_ref()), pair))
}
