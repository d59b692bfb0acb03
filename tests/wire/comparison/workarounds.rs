//! Gets correct answers from stock etcd despite its faults, by equivalent requests.
//!
//! kat gets the original request, so every field of its answer is still compared.

use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;
use kat_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::requests::put;
use super::wire::Wire;
use crate::differences::faults::EtcdFault;
use crate::support::server::Program;

impl Wire {
    /// Whether this server has a fault, so that the script must work around it.
    pub(super) fn works_around(&self, fault: EtcdFault) -> bool {
        self.is_compared && fault.affects(self.server.program())
    }

    /// Whether the script must leave out an input or a field on both servers, because of a fault.
    pub(super) fn avoids(&self, fault: EtcdFault) -> bool {
        self.is_compared && fault.affects(Program::Etcd)
    }

    /// Makes the write in etcd that a repeated `Lock` or `Campaign` makes in kat.
    pub(super) async fn prepare_repeated_call(&self, key: &'static str, value: &'static str) {
        if self.works_around(EtcdFault::CancelDeletesSharedKey) {
            let request = PutRequest { ignore_lease: true, ..put(key, value) };
            self.kv().put(self.with_token(request)).await.expect("the key exists");
        }
    }

    /// Returns the correct answer to a range.
    pub(super) async fn correct_range(
        &self,
        request: &RangeRequest,
    ) -> Result<Response<RangeResponse>, Status> {
        let mut sent = request.clone();
        self.rewrite_range(&mut sent);
        let mut response = self.kv().range(self.with_token(sent)).await?;
        self.remove_values(request, response.get_mut());
        Ok(response)
    }

    /// Returns the correct answer to a txn.
    pub(super) async fn correct_txn(
        &self,
        request: &TxnRequest,
    ) -> Result<Response<TxnResponse>, Status> {
        let mut sent = request.clone();
        self.rewrite_txn(&mut sent);
        let mut response = self.kv().txn(self.with_token(sent)).await?;
        for (op, reply) in executed(request, response.get_mut()) {
            if let (Op::RequestRange(range), Reply::ResponseRange(found)) = (op, reply) {
                self.remove_values(range, found);
            }
        }
        Ok(response)
    }

    /// Corrects the joined messages of a RangeStream, and their numbers of keys, with a range.
    pub(super) async fn correct_stream(
        &self,
        request: &RangeRequest,
        whole: &mut RangeResponse,
        lengths: &mut Vec<usize>,
    ) {
        let range = async || self.correct_range(request).await.expect("a range").into_inner();
        if has_only_sort_target(request) && self.works_around(EtcdFault::StreamSortsEachMessage) {
            *whole = range().await;
            *lengths = vec![whole.kvs.len()];
        } else if self.omits_leases(request) {
            for (kv, correct) in whole.kvs.iter_mut().zip(range().await.kvs) {
                kv.lease = correct.lease;
            }
        }
    }

    fn rewrite_txn(&self, txn: &mut TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Op::RequestRange(range)) => {
                    self.rewrite_range(range);
                    if self.works_around(EtcdFault::NegativeRevisionIsCompacted) {
                        range.revision = range.revision.max(0);
                    }
                }
                Some(Op::RequestTxn(nested)) => self.rewrite_txn(nested),
                _ => {}
            }
        }
    }

    fn rewrite_range(&self, range: &mut RangeRequest) {
        let is_cut = has_only_sort_target(range) && 0 < range.limit;
        if is_cut && self.works_around(EtcdFault::LimitBeforeSort) {
            range.sort_order = SortOrder::Ascend.into();
        }
        if self.omits_leases(range) {
            range.keys_only = false;
        }
    }

    /// Removes the values that only the rewritten range has requested.
    fn remove_values(&self, original: &RangeRequest, response: &mut RangeResponse) {
        if self.omits_leases(original) {
            response.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
    }

    fn omits_leases(&self, range: &RangeRequest) -> bool {
        range.keys_only
            && !range.count_only
            && range.sort_target() != SortTarget::Value
            && self.works_around(EtcdFault::KeysOnlyOmitsLease)
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }
}

/// The ranges, puts and deletions that a txn has run, in order, with their responses.
pub(super) fn executed<'a>(
    request: &'a TxnRequest,
    response: &'a mut TxnResponse,
) -> Vec<(&'a Op, &'a mut Reply)> {
    let branch = if response.succeeded { &request.success } else { &request.failure };
    let mut found = Vec::new();
    for (op, reply) in branch.iter().zip(&mut response.responses) {
        match op.request.as_ref().zip(reply.response.as_mut()) {
            Some((Op::RequestTxn(txn), Reply::ResponseTxn(done))) => {
                found.extend(executed(txn, done));
            }
            other => found.extend(other),
        }
    }
    found
}

fn has_only_sort_target(range: &RangeRequest) -> bool {
    range.sort_order == i32::from(SortOrder::None) && range.sort_target() != SortTarget::Key
}
