//! The service `KV`: reads and writes keys.
//!
//! A write is validated, checked against the quota, and proposed to raft. A read waits until this
//! member has applied all that was committed before, unless it is serializable. Then it reads the
//! store. Short reads run on the connection's thread; long reads, and reads that may wait for the
//! disk, run on a separate thread.
//!
//! Each method has one function here, for the calls that are served directly (`grpc/direct.rs`), by
//! tonic (`kv_tonic.rs`), and for locks and elections.

use std::sync::Arc;

use prost::Message as _;
use tonic::Status;

use crate::api::client::Credentials;
use crate::api::load::subject::CallSubject;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::{Encoding, large_bytes_min};
use crate::api::services::kv_call::KvCall;
use crate::api::services::long_read::long_read;
use crate::api::services::validate;
use crate::api::status;
use kat_core::store::{Caller, Cost, Estimate, Operation, RangeRows, Reader, Request};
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

/// Whether a read is so cheap that running it inline is faster than using another thread.
fn is_short(Cost { looks, reads, read_bytes, held, held_bytes, .. }: Cost) -> bool {
    looks < 1024 && reads.max(held) <= 64 && read_bytes.max(held_bytes) < 256 << 10
}

impl KvService {
    /// Creates the `KV` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> KvService {
        KvService { member }
    }

    /// Serves a Range request. Only a call with [`Encoding::Pieces`] can get its keys as streamed
    /// rows.
    pub(crate) async fn range(
        &self,
        call: &mut KvCall<'_>,
        request: pb::RangeRequest,
    ) -> Result<RangeResult, Status> {
        let member = &*self.member;
        call.describe(CallSubject::range(&request));
        let is_served = request.serializable || *call.credentials == Credentials::Agent;
        if !is_served && member.is_learner() {
            return Err(status::NOT_FOR_LEARNER.into());
        }
        validate::range(&request)?;
        let mut caller =
            self.begin_read(call, Operation::Range(&request), !request.serializable).await?;
        member.replica.counters().ranges.inc();
        // Estimating the size first would slow all gets. So a large value is dropped, and read
        // again with a memory reservation.
        let is_small = |response: &pb::RangeResponse| {
            response.kvs.iter().all(|kv| kv.key.len() + kv.value.len() < large_bytes_min())
        };
        let is_quick = request.range_end.is_empty() && !member.reader().is_cold_get(&request);
        let got = is_quick.then(|| member.reader().range(&request));
        let got = got.transpose()?.filter(is_small);
        let (mut response, rows) = match got {
            Some(response) => (response, None),
            None => Box::pin(self.list(call, request, &mut caller)).await?,
        };
        member.check_admission_is_current(&caller)?;
        member.fill_header(&mut response.header);
        Ok((response, rows))
    }

    async fn list(
        &self,
        call: &mut KvCall<'_>,
        request: pb::RangeRequest,
        caller: &mut Caller,
    ) -> Result<RangeResult, Status> {
        let (reader, operation) = (self.member.reader(), Operation::Range(&request));
        let estimate = reader.estimate(operation);
        let is_long = !is_short(estimate.cost) || estimate.cost.held_bytes >= large_bytes_min();
        // Without a memory limit, a single value is sent faster as a whole.
        let is_list = !request.range_end.is_empty() || self.member.pool.is_some();
        if is_long && is_list && call.encoding == Encoding::Pieces && reader.has_listing(&request) {
            call.hold_chunks().await?;
            *caller = self.member.authorize_operation(call.credentials, operation).await?;
            let rows = long_read(reader, None, move |it| it.listing(&request)).await?.0?;
            return Ok((rows.frame(), Some(Box::new(rows))));
        }
        self.reserve_to_read(call, operation, estimate, caller).await?;
        Ok((self.read(call, estimate, move |reader| reader.range(&request)).await??, None))
    }

    /// Serves a Put request.
    pub(crate) async fn put(
        &self,
        call: &mut KvCall<'_>,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        let member = &*self.member;
        call.describe(CallSubject::new("put", &request.key, &[]));
        validate::put(&request)?;
        if request.prev_kv || request.ignore_value {
            let operation = Operation::Put(&request);
            call.reserve(member, operation, member.reader().estimate(operation)).await?;
        }
        let request = Request::Put(request);
        member.check_space(call.credentials, &request).await?;
        let reply = member.propose_with(call.credentials, request, &mut call.share).await?;
        let mut reply = expect_reply!(reply, Put);
        member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// Serves a DeleteRange request.
    pub(crate) async fn delete_range(
        &self,
        call: &mut KvCall<'_>,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let (member, operation) = (&*self.member, Operation::Delete(&request));
        call.describe(CallSubject::new("delete", &request.key, &request.range_end));
        validate::delete_range(&request)?;
        call.reserve(member, operation, member.reader().estimate(operation)).await?;
        let request = Request::DeleteRange(request);
        let reply = member.propose_with(call.credentials, request, &mut call.share).await?;
        let mut reply = expect_reply!(reply, DeleteRange);
        member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// Serves a Txn request. A read-only txn normally bypasses the raft log.
    pub(crate) async fn txn(
        &self,
        call: &mut KvCall<'_>,
        mut request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        clear_negative_revisions(&mut request);
        let member = &*self.member;
        let (estimate, parts) = member.reader().estimate_txn(&request);
        let [success, failure] = parts.map(CallSubject::branch);
        call.describe(success);
        validate::txn(&request, member.options.txn_ops_max)?;
        let mut reply = if self.needs_no_log(estimate) {
            Box::pin(self.read_txn(call, request, estimate)).await?
        } else {
            call.reserve(member, Operation::Txn(&request), estimate).await?;
            let request = Request::Txn(request);
            member.check_space(call.credentials, &request).await?;
            expect_reply!(
                member.propose_with(call.credentials, request, &mut call.share).await?,
                Txn
            )
        };
        // Writes that were under way can make the response much larger than its estimate.
        if member.pool.is_some()
            && estimate.writes
            && member.lacks_room_for(reply.encoded_len()).is_some()
        {
            return Err(Status::resource_exhausted(
                "etcdserver: the txn was applied, but its response is too large for the member's \
                 memory limit",
            ));
        }
        if !reply.succeeded {
            call.describe(failure);
        }
        member.fill_header(&mut reply.header);
        Ok(reply)
    }

    /// Whether a txn can be served without the raft log. A read-only txn with nested txns goes
    /// through the log while the alarm `CORRUPT` is on, so that it is refused there.
    fn needs_no_log(&self, estimate: Estimate) -> bool {
        let is_corrupt = || {
            let alarms = self.member.reader().alarms();
            alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt)
        };
        !(estimate.writes || estimate.is_nested && is_corrupt())
    }

    async fn read_txn(
        &self,
        call: &mut KvCall<'_>,
        request: pb::TxnRequest,
        estimate: Estimate,
    ) -> Result<pb::TxnResponse, Status> {
        // As in etcd, a txn with nested txns is never serializable.
        let is_linearizable = estimate.is_linearizable || estimate.is_nested;
        let mut caller = self.begin_read(call, Operation::Txn(&request), is_linearizable).await?;
        // The store may have grown during the wait.
        let estimate = self.member.reader().estimate(Operation::Txn(&request));
        self.reserve_to_read(call, Operation::Txn(&request), estimate, &mut caller).await?;
        let response = self.read(call, estimate, move |reader| reader.txn(&request)).await??;
        let (counters, count) = (self.member.replica.counters(), ranges(&response));
        counters.ranges.inc_by(count);
        counters.txns.inc_by(u64::from(count > 1));
        self.member.check_admission_is_current(&caller)?;
        Ok(response)
    }

    /// Waits for the ReadIndex if the read is linearizable, and for the client to read earlier
    /// responses. Then checks the caller's permissions.
    pub(super) async fn begin_read(
        &self,
        call: &mut KvCall<'_>,
        operation: Operation<'_>,
        is_linearizable: bool,
    ) -> Result<Caller, Status> {
        if is_linearizable {
            self.member.replica.linearize_in_group().await?;
        }
        call.await_room().await;
        self.member.authorize_operation(call.credentials, operation).await
    }

    /// Reserves the memory of a read, and checks the permissions again, which may change during the
    /// wait.
    async fn reserve_to_read(
        &self,
        call: &mut KvCall<'_>,
        operation: Operation<'_>,
        estimate: Estimate,
        caller: &mut Caller,
    ) -> Result<(), Status> {
        call.reserve(&self.member, operation, estimate).await?;
        if call.share.is_some() {
            *caller = self.member.authorize_operation(call.credentials, operation).await?;
        }
        Ok(())
    }

    async fn read<T: Send + 'static>(
        &self,
        call: &mut KvCall<'_>,
        estimate: Estimate,
        read: impl FnOnce(&Reader) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let waits = 0 < estimate.cost.reads && self.member.reader().is_cold();
        if !waits && (is_short(estimate.cost) || estimate.cost.looks == 1) {
            return Ok(read(self.member.reader()));
        }
        let (result, share) = long_read(self.member.reader(), call.share.take(), read).await?;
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
fn ranges(txn: &pb::TxnResponse) -> u64 {
    let each = txn.responses.iter().map(|op| match &op.response {
        Some(Reply::ResponseRange(_)) => 1,
        Some(Reply::ResponseTxn(nested)) => ranges(nested),
        _ => 0,
    });
    each.sum()
}
