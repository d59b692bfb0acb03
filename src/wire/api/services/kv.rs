//! The service `KV`: reads and writes keys.
//!
//! A write is validated, checked against the quota, and proposed to raft. A read waits until this
//! member has applied all that was committed before, unless it is serializable. Then it reads the
//! store. Short reads run on the connection's thread; long reads, and reads that may wait for the
//! disk, run on a separate thread.
//!
//! Each method has one function here, for the calls that are served directly (`grpc/direct.rs`), by
//! tonic (`kv_tonic.rs`), and for locks and elections. Put and Txn also offer their halves before
//! and after the commit, so that a direct call keeps little memory while it waits.

use std::sync::Arc;

use prost::Message as _;
use tonic::Status;

use crate::api::client::Credentials;
use crate::api::load::subject::CallLoadLabel;
use crate::api::member::{Member, SubmittedWrite, expect_reply};
use crate::api::memory::budget::{ResponseEncoding, large_response_bytes_min};
use crate::api::services::agent_keys::{ProtectedPrefixes, join_deletions};
use crate::api::services::kv_call::KvCall;
use crate::api::services::long_read::run_long_read;
use crate::api::services::validate;
use crate::api::status;
use kat_core::store::{self, Caller, Cost, Estimate, Operation, RangeRows, Reader, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;

/// The service `KV`.
pub(crate) struct KvService {
    pub(super) member: Arc<Member>,
}

/// A range response, and optionally the rows that are read from the store while it is sent. If
/// there are rows, the response itself has no keys.
pub(crate) type RangeResult = (pb::RangeResponse, Option<Box<RangeRows>>);

/// A txn that has passed its checks.
pub(crate) enum StartedTxn {
    /// The txn only reads, and is answered.
    Read(pb::TxnResponse),
    Submitted(SubmittedWrite, TxnEnding),
}

/// What is needed to make the response of a txn from the store's reply.
pub(crate) struct TxnEnding {
    /// The client's txn, if its deletions had to be split.
    original: Option<Box<pb::TxnRequest>>,
    protected: ProtectedPrefixes,
    writes: bool,
    /// The label under which the load counts if the comparisons fail.
    failure: CallLoadLabel,
}

/// Whether a read is so cheap that running it inline is faster than using another thread.
fn is_cheap_read(Cost { looks, reads, read_bytes, held, held_bytes, .. }: Cost) -> bool {
    looks < 1024 && reads.max(held) <= 64 && read_bytes.max(held_bytes) < 256 << 10
}

impl KvService {
    /// Creates the `KV` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> KvService {
        KvService { member }
    }

    /// Serves a Range request. Only a call with [`ResponseEncoding::Pieces`] can get its keys as
    /// streamed rows.
    pub(crate) async fn range(
        &self,
        call: &mut KvCall<'_>,
        request: pb::RangeRequest,
    ) -> Result<RangeResult, Status> {
        let member = &*self.member;
        call.set_load_label(CallLoadLabel::for_range_request(&request));

        // The dispatcher lets every range through to a learner, because only the decoded request
        // says whether it is serializable.
        let is_served = request.serializable || *call.credentials == Credentials::Agent;
        if !is_served && member.is_learner() {
            return Err(status::NOT_FOR_LEARNER.into());
        }
        validate::check_range(&request)?;

        // A linearizable read catches up first, so that its permissions are the newest ones too.
        let mut caller = self
            .linearize_and_authorize(call, Operation::Range(&request), !request.serializable)
            .await?;
        member.replica.counters().ranges.inc();

        // Estimating the size first would slow all gets. So a large value is dropped, and read
        // again with a memory reservation.
        let is_small = |response: &pb::RangeResponse| {
            response.kvs.iter().all(|kv| kv.key.len() + kv.value.len() < large_response_bytes_min())
        };
        // A get runs on this thread unless it is likely to wait for the disk (is cold).
        let is_quick_get = request.range_end.is_empty() && !member.reader().is_cold_get(&request);
        let got = if is_quick_get { Some(member.reader().range(&request)?) } else { None };
        let (mut response, rows) = match got.filter(is_small) {
            Some(response) => (response, None),
            None => Box::pin(self.serve_costly_range(call, request, &mut caller)).await?,
        };

        // The permissions may have changed between their check and the read.
        member.check_auth_revision(&caller)?;
        member.fill_header(&mut response.header);
        Ok((response, rows))
    }

    /// Serves a range that may be slow or large, and streams a long list if the call's encoding
    /// allows it.
    async fn serve_costly_range(
        &self,
        call: &mut KvCall<'_>,
        request: pb::RangeRequest,
        caller: &mut Caller,
    ) -> Result<RangeResult, Status> {
        let reader = self.member.reader();
        let operation = Operation::Range(&request);
        let estimate = reader.estimate(operation);

        // A long list is not held in memory: its rows are read while they are sent.
        let is_long =
            !is_cheap_read(estimate.cost) || estimate.cost.held_bytes >= large_response_bytes_min();
        // Without a memory limit, a single value is sent faster as a whole.
        let is_list = !request.range_end.is_empty() || self.member.pool.is_some();
        if is_long
            && is_list
            && call.encoding == ResponseEncoding::Pieces
            && reader.has_listing(&request)
        {
            // The reservation may wait, so the permissions are checked again after it.
            call.reserve_range_chunks().await?;
            *caller = self.member.authorize_operation(call.credentials, operation).await?;
            let list = move |reader: &Reader| reader.listing(&request);
            // No memory reservation is passed to the read, so only its result is of use.
            let rows = run_long_read(reader, None, list).await?.0?;
            // The frame is the response without its keys.
            return Ok((rows.frame(), Some(Box::new(rows))));
        }

        self.reserve_read_memory(call, operation, estimate, caller).await?;
        let read = move |reader: &Reader| reader.range(&request);
        let response = self.run_store_read(call, estimate, read).await??;
        Ok((response, None))
    }

    /// Serves a Put request.
    pub(crate) async fn put(
        &self,
        call: &mut KvCall<'_>,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        let mut write = self.start_put(call, request).await?;
        Ok(self.put_response(write.applied(&self.member, &mut call.share).await?))
    }

    /// Checks a Put request, and hands it to raft.
    pub(crate) async fn start_put(
        &self,
        call: &mut KvCall<'_>,
        request: pb::PutRequest,
    ) -> Result<SubmittedWrite, Status> {
        let member = &*self.member;
        call.set_load_label(CallLoadLabel::new("put", &request.key, &[]));
        validate::check_put(&request)?;
        self.protected_from(call).check_key(&request.key)?;

        // With either option, the put needs memory for the old value, which may be large.
        if request.prev_kv || request.ignore_value {
            let operation = Operation::Put(&request);
            call.reserve_memory(member, operation, member.reader().estimate(operation)).await?;
        }

        // A put that exceeds the quota never enters the log; the check proposes an alarm instead.
        let request = Request::Put(request);
        member.check_storage_quota(call.credentials, &request).await?;
        member.submit(call.credentials, request, &mut call.share).await
    }

    /// Makes the response of a put that was applied.
    pub(crate) fn put_response(&self, reply: store::Reply) -> pb::PutResponse {
        // The store's reply is the same on all members, so its header has only the revision.
        let mut reply = expect_reply!(reply, Put);
        self.member.fill_header(&mut reply.header);
        reply
    }

    /// Serves a DeleteRange request.
    pub(crate) async fn delete_range(
        &self,
        call: &mut KvCall<'_>,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let member = &*self.member;
        let operation = Operation::Delete(&request);
        call.set_load_label(CallLoadLabel::new("delete", &request.key, &request.range_end));
        validate::check_delete_range(&request)?;
        let parts = self.protected_from(call).split_deletion(&request)?;

        call.reserve_memory(member, operation, member.reader().estimate(operation)).await?;
        let request = match parts {
            Some(success) => Request::Txn(pb::TxnRequest { success, ..Default::default() }),
            None => Request::DeleteRange(request),
        };
        let reply =
            member.propose_with_reservation(call.credentials, request, &mut call.share).await?;
        let mut reply = match reply {
            store::Reply::Txn(parts) => join_deletions(parts.responses),
            reply => expect_reply!(reply, DeleteRange),
        };

        member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// Serves a Txn request.
    pub(crate) async fn txn(
        &self,
        call: &mut KvCall<'_>,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        match self.start_txn(call, request).await? {
            StartedTxn::Read(response) => Ok(response),
            StartedTxn::Submitted(mut write, ending) => {
                let reply = write.applied(&self.member, &mut call.share).await?;
                self.txn_response(ending, expect_reply!(reply, Txn), |it| call.set_load_label(it))
            }
        }
    }

    /// Checks a Txn request, and hands it to raft. A read-only txn normally bypasses the raft log.
    pub(crate) async fn start_txn(
        &self,
        call: &mut KvCall<'_>,
        mut request: pb::TxnRequest,
    ) -> Result<StartedTxn, Status> {
        clear_negative_revisions(&mut request);
        let member = &*self.member;

        // The load counts under the branch that runs, which is known only from the reply.
        let (estimate, parts) = member.reader().estimate_txn(&request);
        let [success, failure] = parts.map(CallLoadLabel::for_txn_branch);
        call.set_load_label(success);
        validate::check_txn(&request, member.options.txn_ops_max)?;

        let protected = self.protected_from(call);
        let mut ending = TxnEnding { original: None, protected, writes: estimate.writes, failure };
        if self.can_bypass_raft_log(estimate) {
            let reply = Box::pin(self.serve_read_only_txn(call, request, estimate)).await?;
            let response = self.txn_response(ending, reply, |it| call.set_load_label(it));
            return response.map(StartedTxn::Read);
        }

        if protected.check_txn(&request)? {
            let split = protected.split_txn(&request);
            ending.original = Some(Box::new(std::mem::replace(&mut request, split)));
        }
        call.reserve_memory(member, Operation::Txn(&request), estimate).await?;
        let request = Request::Txn(request);
        member.check_storage_quota(call.credentials, &request).await?;
        let write = member.submit(call.credentials, request, &mut call.share).await?;
        Ok(StartedTxn::Submitted(write, ending))
    }

    /// Makes the response of a txn that has run. `relabel` changes the label of the call's load.
    pub(crate) fn txn_response(
        &self,
        TxnEnding { original, protected, writes, failure }: TxnEnding,
        mut reply: pb::TxnResponse,
        relabel: impl FnOnce(CallLoadLabel),
    ) -> Result<pb::TxnResponse, Status> {
        let member = &*self.member;
        if let Some(original) = original {
            protected.join_responses(&original, &mut reply);
        }

        // Writes that were under way can make the response much larger than its estimate.
        if member.pool.is_some()
            && writes
            && member.exceeded_request_memory_limit(reply.encoded_len()).is_some()
        {
            return Err(Status::resource_exhausted(
                "etcdserver: the txn was applied, but its response is too large for the member's \
                 memory limit",
            ));
        }

        if !reply.succeeded {
            relabel(failure);
        }
        member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// Returns the prefixes that the caller may not change.
    fn protected_from(&self, call: &KvCall<'_>) -> ProtectedPrefixes {
        let is_agent = *call.credentials == Credentials::Agent;
        ProtectedPrefixes(if is_agent { &[] } else { self.member.options.agent_keys })
    }

    /// Whether a txn can be served without the raft log. A read-only txn with nested txns goes
    /// through the log while the alarm `CORRUPT` is on, so that it is refused there.
    fn can_bypass_raft_log(&self, estimate: Estimate) -> bool {
        if estimate.writes {
            return false;
        }
        if !estimate.is_nested {
            return true;
        }

        let alarms = self.member.reader().alarms();
        !alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt)
    }

    /// Serves a txn without writes from this member's store, without the raft log.
    async fn serve_read_only_txn(
        &self,
        call: &mut KvCall<'_>,
        request: pb::TxnRequest,
        estimate: Estimate,
    ) -> Result<pb::TxnResponse, Status> {
        // As in etcd, a txn with nested txns is never serializable.
        let is_linearizable = estimate.is_linearizable || estimate.is_nested;
        let mut caller =
            self.linearize_and_authorize(call, Operation::Txn(&request), is_linearizable).await?;

        // The store may have grown during the wait.
        let estimate = self.member.reader().estimate(Operation::Txn(&request));
        self.reserve_read_memory(call, Operation::Txn(&request), estimate, &mut caller).await?;
        let response =
            self.run_store_read(call, estimate, move |reader| reader.txn(&request)).await??;

        let counters = self.member.replica.counters();
        let count = count_range_responses(&response);
        counters.ranges.inc_by(count);
        counters.txns.inc_by(u64::from(count > 1));

        // The permissions may have changed between their check and the read.
        self.member.check_auth_revision(&caller)?;
        Ok(response)
    }

    /// Waits for the ReadIndex if the read is linearizable, and for the client to read earlier
    /// responses. Then checks the caller's permissions.
    pub(super) async fn linearize_and_authorize(
        &self,
        call: &mut KvCall<'_>,
        operation: Operation<'_>,
        is_linearizable: bool,
    ) -> Result<Caller, Status> {
        if is_linearizable {
            self.member.replica.linearize_in_group().await?;
        }

        // The wait for the client comes second: the ReadIndex releases many reads at once, and all
        // of them would build their responses.
        call.await_send_capacity().await;
        self.member.authorize_operation(call.credentials, operation).await
    }

    /// Reserves the memory of a read, and checks the permissions again, which may change during the
    /// wait.
    async fn reserve_read_memory(
        &self,
        call: &mut KvCall<'_>,
        operation: Operation<'_>,
        estimate: Estimate,
        caller: &mut Caller,
    ) -> Result<(), Status> {
        call.reserve_memory(&self.member, operation, estimate).await?;
        if call.share.is_some() {
            *caller = self.member.authorize_operation(call.credentials, operation).await?;
        }
        Ok(())
    }

    async fn run_store_read<T: Send + 'static>(
        &self,
        call: &mut KvCall<'_>,
        estimate: Estimate,
        read: impl FnOnce(&Reader) -> T + Send + 'static,
    ) -> Result<T, Status> {
        // A read on this thread delays all connections of the thread.
        let may_wait_for_disk = 0 < estimate.cost.reads && self.member.reader().is_cold();
        if !may_wait_for_disk && (is_cheap_read(estimate.cost) || estimate.cost.looks == 1) {
            return Ok(read(self.member.reader()));
        }

        // The thread holds the reservation, because it may outlive a cancelled call.
        let (result, share) = run_long_read(self.member.reader(), call.share.take(), read).await?;
        call.share = share;
        Ok(result)
    }
}

/// Replaces negative revisions by 0. Both mean the newest revision, but members of any release
/// apply only 0 in that way.
fn clear_negative_revisions(txn: &mut pb::TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(range)) => range.revision = range.revision.max(0),
            Some(Op::RequestTxn(nested)) => clear_negative_revisions(nested),
            _ => {}
        }
    }
}

/// Counts the ranges that were read for a response.
fn count_range_responses(txn: &pb::TxnResponse) -> u64 {
    let each = txn.responses.iter().map(|op| match &op.response {
        Some(Reply::ResponseRange(_)) => 1,
        Some(Reply::ResponseTxn(nested)) => count_range_responses(nested),
        _ => 0,
    });
    each.sum()
}
