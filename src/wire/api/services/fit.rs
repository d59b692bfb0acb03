//! Reserves the memory of a large request, and refuses one that cannot fit under the memory limit
//! even if it runs alone.

use std::time::{Duration, Instant};

use tonic::Status;

use crate::api::member::Member;
use crate::api::memory::budget::{BudgetShare, large_response_bytes_min};
use crate::api::memory::intake::{self, count_memory_refusal};
use crate::api::memory::pool::{MemoryCategory, MemoryPool};
use crate::api::memory::unsent::UnsentBytes;
use kat_core::budget;
use kat_core::store::Cost;
use kat_proto::phrases::FOR_MEMORY_LIMIT;
use kat_proto::units::size;

/// How long a large request waits for other calls to free their memory.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Member {
    /// Returns the current memory limit for one request, in bytes, if `bytes` exceeds it. Returns
    /// `None` if the request fits.
    pub(crate) fn exceeded_request_memory_limit(&self, bytes: usize) -> Option<usize> {
        let pool = self.pool.as_ref()?;
        if bytes <= pool.guaranteed_bytes() {
            return None;
        }

        let index_bytes = usize::try_from(self.reader().index_bytes()).unwrap_or(usize::MAX);
        let room = pool.large_request_bytes_max(index_bytes);
        if room < bytes { Some(room) } else { None }
    }

    /// Waits until `bytes` bytes of the response budget are reserved. Returns `None` for a small
    /// size, which needs no reservation, and fails if the request cannot fit.
    pub(crate) async fn reserve_response_memory(
        &self,
        bytes: usize,
        unsent: Option<&UnsentBytes>,
    ) -> Result<Option<BudgetShare>, Status> {
        if bytes < large_response_bytes_min() {
            return Ok(None);
        }
        if let Some(room) = self.exceeded_request_memory_limit(bytes) {
            return Err(refuse_oversized_request(room));
        }

        let mut share = self.budget.reserve(bytes).await;
        let Some(pool) = &self.pool else { return Ok(Some(share)) };

        // Each response that is not read leaves its first chunks on the connection.
        while let Some(unsent) = unsent
            && unsent.is_backed_up()
        {
            // Other calls must not wait for this memory while the client does not read.
            drop(share);
            unsent.await_send_capacity().await;
            share = self.budget.reserve(bytes).await;
        }

        // From now on, further calls get less memory.
        share.counted = Some(pool.reserve_unchecked(MemoryCategory::Large, bytes));
        if bytes > pool.guaranteed_bytes() {
            await_calls_within_limit(pool, MEMORY_WAIT_TIMEOUT).await?;
        }
        Ok(Some(share))
    }
}

/// Waits until the open calls have freed the memory that a large request needs. Fails after
/// `timeout`.
async fn await_calls_within_limit(pool: &MemoryPool, timeout: Duration) -> Result<(), Status> {
    let began = Instant::now();
    while pool.used_bytes(MemoryCategory::Calls) > pool.call_bytes_max() + pool.guaranteed_bytes() {
        if began.elapsed() > timeout {
            return Err(intake::refuse_for_memory());
        }
        tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the error for a request that needs more than `room` bytes of memory.
fn refuse_oversized_request(room: usize) -> Status {
    count_memory_refusal();
    let room = size(room as u64);
    let limit = size(budget::limit().unwrap_or(0));
    Status::resource_exhausted(format!(
        "etcdserver: the request needs more than {room}, which is too much for the member's \
         memory limit of {limit}: use a smaller range or a limit"
    ))
}

/// Counts a refusal, and returns the error for a write whose rows need more than `room` bytes of
/// memory. The error suggests a number of keys per request, with a margin, because the available
/// memory changes with the load.
pub(crate) fn refuse_oversized_write(cost: Cost, room: usize) -> Status {
    count_memory_refusal();
    let bytes_per_key = cost.applier_bytes.div_ceil(cost.writes.max(1)).max(1);
    let keys = (room - room / 8) / bytes_per_key;
    let is_deletion = cost.written_bytes < cost.applier_bytes / 8;
    let (what, verb) = if is_deletion { ("deletion", "delete") } else { ("txn", "write") };
    let limit = size(budget::limit().unwrap_or(0));
    Status::resource_exhausted(format!(
        "etcdserver: the {what} is too large {FOR_MEMORY_LIMIT} of {limit}: \
         {verb} at most {keys} keys in one request"
    ))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::api::status;

    #[tokio::test]
    async fn a_large_request_waits_for_the_memory_of_other_calls_until_its_timeout() {
        let pool = MemoryPool::new(256 << 20);
        let allowed = pool.call_bytes_max() + pool.guaranteed_bytes();
        let mut calls = pool.reserve_unchecked(MemoryCategory::Calls, allowed + 1);
        let impatient = await_calls_within_limit(&pool, Duration::ZERO);
        let outcome = tokio::time::timeout(Duration::from_secs(60), impatient).await;
        let why = outcome.expect("the wait ends").unwrap_err();
        assert_eq!(why.message(), status::TOO_MANY_REQUESTS.text());

        let mut patient = Box::pin(await_calls_within_limit(&pool, Duration::MAX));
        assert!(patient.as_mut().now_or_never().is_none());
        calls.resize(allowed);
        patient.await.unwrap();
    }
}
