//! Checks the fields of KV requests and peer URLs, before a request costs anything.
//!
//! The order of the checks is part of etcd's API: if a request has two mistakes, the client
//! gets the error that etcd finds first. etcd's search for keys that a txn writes twice
//! misses two cases. They are missed here too, because programs may depend on them: a
//! deletion without an upper bound never conflicts, and a put in one nested txn is not
//! compared with deletions in later ones.

use bytes::Bytes;

use crate::api::services::ranges::KeyRangeSet;
use crate::api::status::{self, Refusal};
use kat_proto::endpoint::Endpoint;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget};
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request as Op;

type ValidationResult = Result<(), Refusal>;

/// Validates the key and sort options of a Range request, alone or in a txn.
pub(crate) fn check_range(request: &pb::RangeRequest) -> ValidationResult {
    check_key_not_empty(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(status::INVALID_SORT_OPTION) }
}

/// Validates a `RangeStream` request, which allows no revision filters, and no explicit sort order
/// except ascending by key.
pub(crate) fn check_range_stream(request: &pb::RangeRequest) -> ValidationResult {
    check_range(request)?;
    let is_by_key =
        request.sort_order() == SortOrder::Ascend && request.sort_target() == SortTarget::Key;
    if request.sort_order() != SortOrder::None && !is_by_key {
        return Err(status::NO_SORTED_STREAM);
    }
    if has_filters(request) { Err(status::NO_FILTERED_STREAM) } else { Ok(()) }
}

/// Whether keys are filtered by their revisions.
pub(crate) fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Validates a Put request, alone or in a txn: it needs a key, and must not set a value or lease
/// that it asks to ignore.
pub(crate) fn check_put(request: &pb::PutRequest) -> ValidationResult {
    check_key_not_empty(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(status::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(status::LEASE_PROVIDED);
    }
    Ok(())
}

/// Checks that a DeleteRange request, alone or in a txn, has a key.
pub(crate) fn check_delete_range(request: &pb::DeleteRangeRequest) -> ValidationResult {
    check_key_not_empty(&request.key)
}

/// Checks a txn: first the fields of all operations, then whether a key is written twice.
pub(crate) fn check_txn(request: &pb::TxnRequest, ops_max: usize) -> ValidationResult {
    check_txn_fields(request, ops_max)?;
    TxnWriteSet::from_ops(&request.success)?;
    TxnWriteSet::from_ops(&request.failure)?;
    Ok(())
}

/// Validates peer URLs, and returns them normalized and sorted.
pub(crate) fn normalize_peer_urls(urls: &[String]) -> Result<Vec<String>, Refusal> {
    let url = |url: &String| Endpoint::parse(url.trim()).map(|url| url.to_string());
    let urls: Result<Vec<_>, _> = urls.iter().map(url).collect();
    let mut urls = urls.map_err(|_why| status::MEMBER_BAD_URLS)?;
    urls.sort_unstable();
    if urls.is_empty() { Err(status::MEMBER_BAD_URLS) } else { Ok(urls) }
}

fn check_key_not_empty(key: &Bytes) -> ValidationResult {
    if key.is_empty() { Err(status::EMPTY_KEY) } else { Ok(()) }
}

/// Validates the compares and operations of a txn. A nested txn may have `ops_max` operations per
/// list, less the length of its parent's longest list.
fn check_txn_fields(request: &pb::TxnRequest, ops_max: usize) -> ValidationResult {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = ops_max.checked_sub(longest).ok_or(status::TOO_MANY_OPS)?;

    for compare in &request.compare {
        check_key_not_empty(&compare.key)?;
        // In etcd an invalid compare can succeed whatever the key is, so the guarded writes would
        // run.
        if !CompareResult::is_valid(compare.result) || !CompareTarget::is_valid(compare.target) {
            return Err(status::INVALID_COMPARE);
        }
    }

    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Op::RequestRange(inner)) => check_range(inner)?,
            Some(Op::RequestPut(inner)) => check_put(inner)?,
            Some(Op::RequestDeleteRange(inner)) => check_delete_range(inner)?,
            Some(Op::RequestTxn(inner)) => check_txn_fields(inner, left)?,
            // etcd returns this error for an operation without a request.
            None => return Err(status::KEY_NOT_FOUND),
        }
    }
    Ok(())
}

/// The keys that a list of operations writes, including its nested txns.
#[derive(Default)]
struct TxnWriteSet<'a> {
    puts: std::collections::BTreeSet<&'a [u8]>,
    deletions: KeyRangeSet,
}

impl<'a> TxnWriteSet<'a> {
    /// Collects the writes of a list, and fails if a key is written twice. Adds deletions first,
    /// then nested txns in order, then puts.
    fn from_ops(ops: &'a [pb::RequestOp]) -> Result<TxnWriteSet<'a>, Refusal> {
        let mut writes = TxnWriteSet::default();
        for op in ops {
            if let Some(Op::RequestDeleteRange(deletion)) = &op.request {
                writes.deletions.add(&deletion.key, &deletion.range_end);
            }
        }

        for op in ops {
            if let Some(Op::RequestTxn(nested)) = &op.request {
                writes.add_nested_txn(nested)?;
            }
        }

        for op in ops {
            if let Some(Op::RequestPut(put)) = &op.request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    /// Adds the writes of a nested txn. Only one of its branches runs, so both may write the same
    /// key.
    fn add_nested_txn(&mut self, txn: &'a pb::TxnRequest) -> ValidationResult {
        let success = TxnWriteSet::from_ops(&txn.success)?;
        let failure = TxnWriteSet::from_ops(&txn.failure)?;
        for &key in &success.puts {
            self.add_put(key)?;
        }
        for &key in failure.puts.difference(&success.puts) {
            self.add_put(key)?;
        }
        self.deletions.merge(success.deletions);
        self.deletions.merge(failure.deletions);
        Ok(())
    }

    fn add_put(&mut self, key: &'a [u8]) -> ValidationResult {
        if self.deletions.contains(key) || !self.puts.insert(key) {
            return Err(status::DUPLICATE_KEY);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
