//! [`KvCall`]: one call of the service `KV`, and the memory that it waits for before it runs.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use crate::api::client::Credentials;
use crate::api::load::subject::CallLoadLabel;
use crate::api::member::Member;
use crate::api::memory::budget::{BudgetShare, ResponseEncoding, large_response_bytes_min};
use crate::api::memory::chunks::MEMORY_LIMITED_CHUNK_BYTES;
use crate::api::memory::intake::RequestMemory;
use crate::api::memory::unsent::UnsentBytes;
use crate::api::services::fit;
use crate::api::services::long_read::run_long_read;
use crate::api::status;
use kat_core::store::{Caller, Cost, Estimate, Operation, Reader};

/// The maximum rows that a writing txn may visit, beyond the number of keys in the store. All other
/// writes wait while the txn is applied.
const TXN_VISITED_ROWS_MAX: usize = 4 << 20;
/// The maximum bytes that a writing txn may return: no gRPC message is larger.
const TXN_RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// The memory, in bytes, that a response may use without being counted under a memory limit.
const UNCOUNTED_RESPONSE_BYTES_MAX: usize = 2 << 10;

/// The context of one KV call, whether it arrived directly, through tonic, or from a lock or
/// election.
pub(crate) struct KvCall<'a> {
    pub(crate) credentials: &'a Credentials,
    /// The way the response is encoded, which decides how much memory the call reserves.
    pub(crate) encoding: ResponseEncoding,
    /// Whether the call reserves memory for its response.
    pub(crate) has_budget: bool,
    /// The counter of unsent bytes of the call's connection.
    pub(crate) unsent: Option<&'a UnsentBytes>,
    /// A callback that receives the call's operation and keys, for the load statistics.
    pub(crate) describe: Option<&'a mut (dyn FnMut(CallLoadLabel) + Send)>,
    /// The memory reserved for a large response or write. Under a memory limit, `held` counts a
    /// small one.
    pub(crate) share: Option<BudgetShare>,
    pub(crate) held: Option<ResponseMemory>,
}

/// The memory guard of a response that has no reservation from the response budget. For a streamed
/// range, the second field is its permit under the connection's limit on such ranges.
pub(crate) type ResponseMemory = (RequestMemory, Option<OwnedSemaphorePermit>);

impl<'a> KvCall<'a> {
    /// Creates the context of a call with these credentials, with no memory reserved yet.
    pub(crate) fn new(credentials: &'a Credentials, encoding: ResponseEncoding) -> KvCall<'a> {
        KvCall {
            credentials,
            encoding,
            has_budget: true,
            unsent: None,
            describe: None,
            share: None,
            held: None,
        }
    }

    pub(super) fn set_load_label(&mut self, subject: CallLoadLabel) {
        if let Some(describe) = &mut self.describe {
            describe(subject);
        }
    }

    /// Waits until the client has read enough of the earlier responses.
    pub(super) async fn await_send_capacity(&mut self) {
        if let Some(unsent) = self.unsent {
            unsent.await_send_capacity().await;
        }
    }

    /// Counts the memory of a small response under a memory limit, because many may be built at
    /// once.
    async fn reserve_small_response(
        &mut self,
        member: &Member,
        bytes: usize,
    ) -> Result<(), Status> {
        let Some(intake) = self.unsent.and_then(|unsent| unsent.intake.as_ref()) else {
            return Ok(());
        };
        if bytes <= UNCOUNTED_RESPONSE_BYTES_MAX {
            return Ok(());
        }

        if intake.is_under_memory_pressure() {
            self.share = Some(Box::pin(member.budget.reserve(bytes)).await);
        } else {
            self.held = Some((intake.reserve_or_refuse(bytes)?, None));
        }
        Ok(())
    }

    /// Under a memory limit, waits until the connection may stream another range, and counts the
    /// chunks that the connection will buffer for it.
    pub(super) async fn reserve_range_chunks(&mut self) -> Result<(), Status> {
        if let Some(intake) = self.unsent.and_then(|unsent| unsent.intake.as_ref()) {
            let turn = Arc::clone(&intake.lists).acquire_owned().await.ok();
            self.held = Some((intake.reserve_or_refuse(3 * MEMORY_LIMITED_CHUNK_BYTES)?, turn));
        }
        Ok(())
    }

    /// Reserves the memory of a request, or refuses one that is too costly.
    pub(crate) async fn reserve_memory(
        &mut self,
        member: &Member,
        operation: Operation<'_>,
        estimate: Estimate,
    ) -> Result<(), Status> {
        let bytes = self.bytes_to_reserve(member, estimate.cost);
        if bytes < large_response_bytes_min()
            && !would_stall_writers(estimate, TXN_VISITED_ROWS_MAX)
        {
            return self.reserve_small_response(member, bytes).await;
        }

        // Boxed, so that small calls do not carry its state.
        Box::pin(self.reserve_large_request(member, operation, estimate)).await
    }

    /// Reserves the memory of a request with a large estimate, or refuses a request that would
    /// stall the writers or exceed the memory limit.
    async fn reserve_large_request(
        &mut self,
        member: &Member,
        operation: Operation<'_>,
        mut estimate: Estimate,
    ) -> Result<(), Status> {
        // Check permissions first, so that an unauthorized caller learns no size and delays no
        // other call. This member may not have the newest permissions yet.
        if member.authorize_operation(self.credentials, operation).await.is_err() {
            member.replica.linearize().await?;
            member.authorize_operation(self.credentials, operation).await?;
        }

        // A loose estimate may be far too high, so it must not refuse the request.
        let keys = usize::try_from(member.reader().keys_total()).unwrap_or(usize::MAX);
        // `steps` limits both the keys that the new estimate visits and the rows that a writing txn
        // may visit.
        let steps = keys.saturating_add(TXN_VISITED_ROWS_MAX);
        if estimate.is_loose {
            let op = operation.to_op();
            let exact = move |reader: &Reader| reader.estimate_within((&op).into(), steps);
            estimate = run_long_read(member.reader(), None, exact).await?.0;
        }

        if matches!(operation, Operation::Txn(_)) && would_stall_writers(estimate, steps) {
            return Err(status::TOO_MANY_OPS.into());
        }
        let cost = estimate.cost;
        if self.has_budget
            && let Some(room) = member.exceeded_request_memory_limit(cost.applier_bytes)
        {
            return Err(fit::refuse_oversized_write(cost, room));
        }

        let bytes = self.bytes_to_reserve(member, cost);
        self.share = member.reserve_response_memory(bytes, self.unsent).await?;
        // The response has turned out too small to need a share of the response budget.
        if self.share.is_none() {
            self.reserve_small_response(member, bytes).await?;
        }
        Ok(())
    }

    fn bytes_to_reserve(&self, member: &Member, cost: Cost) -> usize {
        if !self.has_budget {
            return 0;
        }

        // The window of in-flight proposals already bounds the memory of smaller writes.
        let is_large_write =
            member.pool.is_some() && cost.applier_bytes >= 4 * large_response_bytes_min();
        let applier_bytes = if is_large_write { cost.applier_bytes } else { 0 };
        self.encoding.estimate_memory_bytes(cost).saturating_add(applier_bytes)
    }
}

/// Whether a write visits at least `looks_max` rows, or returns so many bytes, that applying it
/// would stall all other writes.
fn would_stall_writers(Estimate { cost, writes, .. }: Estimate, looks_max: usize) -> bool {
    writes && (cost.looks >= looks_max || cost.held_bytes >= TXN_RESPONSE_BYTES_MAX)
}

impl Member {
    /// Checks that the caller may read everything that the operation's response can contain, and
    /// returns the caller.
    pub(super) async fn authorize_operation(
        &self,
        credentials: &Credentials,
        operation: Operation<'_>,
    ) -> Result<Caller, Status> {
        let check = |reader: &Reader, caller: &Caller| match operation {
            Operation::Range(range) => reader.may_read(caller, &range.key, &range.range_end),
            Operation::Put(put) => {
                reader.admits(caller, &kat_core::store::Request::Put(put.clone()))
            }
            Operation::Delete(deletion) => reader.may_delete(caller, deletion),
            Operation::Txn(txn) => reader.may_txn(caller, txn),
        };
        self.authorize_caller(credentials, check).await
    }
}
