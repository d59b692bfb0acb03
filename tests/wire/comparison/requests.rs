//! Short constructors for requests; scripts add further fields with `..`.

use bytes::Bytes;
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
};

/// The range end for all keys from the first on.
pub(crate) const ON: &str = "\0";

pub(crate) fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

pub(crate) fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest { range_end: range_end.into(), ..get(key) }
}

/// All keys.
pub(crate) fn all() -> RangeRequest {
    range("\0", ON)
}

pub(crate) fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub(crate) fn delete(key: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }
}

pub(crate) fn delete_range(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { range_end: range_end.into(), ..delete(key) }
}

pub(crate) fn compact(revision: i64) -> CompactionRequest {
    CompactionRequest { revision, physical: true }
}

/// A txn. Without compares, it runs the first list of operations.
pub(crate) fn txn<const C: usize, const S: usize, const F: usize>(
    compare: [Compare; C],
    success: [RequestOp; S],
    failure: [RequestOp; F],
) -> TxnRequest {
    TxnRequest { compare: compare.into(), success: success.into(), failure: failure.into() }
}

/// A txn that puts a key and deletes it. etcd's check for duplicates misses nested txns.
pub(crate) fn put_then_delete(key: &'static str) -> TxnRequest {
    txn([], [put(key, "twice").op(), delete(key).op()].map(|op| txn([], [op], []).op()), [])
}

/// A txn that deletes all keys from one on, and puts it. etcd's check misses this range end.
pub(crate) fn delete_then_put(key: &'static str) -> TxnRequest {
    txn([], [delete_range(key, ON).op(), put(key, "twice").op()], [])
}

/// A compare of one field of a key.
pub(crate) fn check(key: &'static str, result: CompareResult, union: TargetUnion) -> Compare {
    let target = match union {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    }
}

/// Holds if the key does not exist.
pub(crate) fn absent(key: &'static str) -> Compare {
    check(key, CompareResult::Equal, TargetUnion::Version(0))
}

/// Holds if the key exists.
pub(crate) fn present(key: &'static str) -> Compare {
    check(key, CompareResult::Greater, TargetUnion::Version(0))
}

/// A request that can be an operation of a txn.
pub(crate) trait Operation {
    fn op(self) -> RequestOp;
}

macro_rules! operations {
    ($($request:ident: $arm:ident)*) => {
        $(
            impl Operation for $request {
                fn op(self) -> RequestOp {
                    RequestOp { request: Some(Request::$arm(self)) }
                }
            }
        )*
    };
}

operations! {
    RangeRequest: RequestRange
    PutRequest: RequestPut
    DeleteRangeRequest: RequestDeleteRange
    TxnRequest: RequestTxn
}

pub(crate) fn watch(key: &'static str, range_end: &'static str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..WatchCreateRequest::default()
    }
}

pub(crate) fn create(request: WatchCreateRequest) -> RequestUnion {
    RequestUnion::CreateRequest(request)
}

pub(crate) fn cancel(watch_id: i64) -> RequestUnion {
    RequestUnion::CancelRequest(WatchCancelRequest { watch_id })
}

pub(crate) fn progress() -> RequestUnion {
    RequestUnion::ProgressRequest(WatchProgressRequest {})
}
