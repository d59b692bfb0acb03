//! [`Contender`]: a client that takes one lock or election again and again, and counts what it
//! sees. It sends each call to a random member, and gives up on about half of them.

use std::cell::Cell;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, select_ok};
use kat_proto::v3electionpb::LeaderKey;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;

use super::queue::Queue;
use crate::guarantees::calls::{CALL_TIMEOUT, Connection};
use crate::support::rng::Rng;
use crate::support::wait::{POLL_INTERVAL, latency};

const TIMEOUT_MIN: Duration = Duration::from_millis(4);
/// The longest time that a holder works before it checks its key.
const WORK_MAX: Duration = Duration::from_millis(5);

type OpenCall = JoinHandle<Result<LeaderKey, Status>>;

/// The events of a run. Those from `shared` on are violations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) holds: u64,
    pub(super) timeouts: u64,
    pub(super) failovers: u64,
    /// Deletions of all waiters of a queue.
    pub(super) deletions: u64,
    /// Calls that failed because their key was deleted.
    pub(super) released: u64,
    /// Calls that ended with any other error, such as that of a failover.
    pub(super) errors: u64,
    /// Holds that began while another client was the holder.
    pub(super) shared: u64,
    /// Calls with a live lease whose error reported the lease or the key as gone.
    pub(super) expired: u64,
    /// Holds whose key was gone, or not the first, before the release.
    pub(super) lost: u64,
    /// Calls that succeeded although their lease was revoked before their turn.
    pub(super) revoked_winners: u64,
    /// Calls whose deleted key came back, and blocked the queue although no client wanted it.
    pub(super) stuck: u64,
}

/// A client with a lease of its own.
pub(super) struct Contender<'a> {
    queue: Queue,
    members: &'a [Connection],
    counts: &'a Mutex<Counts>,
    rng: Rng,
    lease: i64,
    /// The longest timeout. It follows the waiting times, so that calls are cancelled in all
    /// their phases on a machine of any speed.
    timeout_max: Duration,
}

impl<'a> Contender<'a> {
    pub(super) fn new(
        queue: Queue,
        members: &'a [Connection],
        counts: &'a Mutex<Counts>,
        rng: Rng,
    ) -> Contender<'a> {
        Contender { queue, members, counts, rng, lease: 0, timeout_max: 10 * TIMEOUT_MIN }
    }

    /// Contends until it is dropped. `holders` counts the clients that were given this queue.
    pub(super) async fn run(mut self, holders: &Cell<u32>) {
        self.lease = self.member().grant().await;
        loop {
            let held = self.acquire().await;
            self.counts.lock().shared += u64::from(holders.replace(holders.get() + 1) > 0);
            let revoked = if self.rng.chance(20) { Some(self.revoke_waiter().await) } else { None };
            let deleted = if self.rng.chance(30) { self.delete_waiters().await } else { None };
            self.hold(&held).await;
            holders.set(holders.get() - 1);
            self.release(held).await;
            if let Some(mut call) = revoked {
                let outcome = timeout(4 * self.timeout_max.min(CALL_TIMEOUT / 4), &mut call).await;
                self.counts.lock().revoked_winners += u64::from(matches!(outcome, Ok(Ok(Ok(_)))));
                call.abort();
            }
            if let Some((lease, call)) = deleted {
                self.check_stays_deleted(lease, call).await;
            }
            self.counts.lock().holds += 1;
        }
    }

    async fn acquire(&mut self) -> LeaderKey {
        loop {
            // Of two concurrent calls, the one that succeeds first cancels the other.
            let calls = if self.rng.chance(150) { 2 } else { 1 };
            let calls = (0..calls).map(|_| self.attempt(self.timeout_max));
            if let Ok((held, _)) = select_ok(calls).await {
                self.timeout_max = (self.timeout_max * 4 / 5).max(TIMEOUT_MIN);
                return held;
            }
            self.timeout_max = (self.timeout_max * 5 / 4).min(CALL_TIMEOUT);
        }
    }

    async fn hold(&mut self, held: &LeaderKey) {
        while self.rng.chance(150) {
            // A repeated call changes nothing, whether it ends or is cancelled.
            self.attempt(self.timeout_max / 4).await.ok();
        }
        latency(self.rng.time(WORK_MAX)).await;
        let is_held = self.queue.is_held(self.member(), held).await;
        self.counts.lock().lost += u64::from(!is_held);
    }

    async fn release(&mut self, held: LeaderKey) {
        let outcome = timeout(CALL_TIMEOUT, self.queue.release(self.member(), held)).await;
        if !matches!(outcome, Ok(Ok(()))) {
            // The release may still be applied, and would end a later hold of this lease.
            self.member().revoke(self.lease).await;
            self.lease = self.member().grant().await;
        }
    }

    /// Queues a call with another lease after the holder, and revokes that lease.
    async fn revoke_waiter(&mut self) -> OpenCall {
        let lease = self.member().grant().await;
        let call = tokio::spawn(self.call(lease));
        latency(self.rng.time(WORK_MAX)).await;
        self.member().revoke(lease).await;
        call
    }

    /// Queues a call whose client no longer waits, and deletes all waiters as an operator would.
    /// Returns that call with its lease, unless a failover has ended it first.
    async fn delete_waiters(&mut self) -> Option<(i64, OpenCall)> {
        let lease = self.member().grant().await;
        let call = tokio::spawn(self.call(lease));
        while !self.queue.has_key_of(self.member(), lease).await {
            if call.is_finished() {
                self.member().revoke(lease).await;
                return None;
            }
            latency(POLL_INTERVAL).await;
        }
        self.queue.delete_waiters(self.member()).await;
        self.counts.lock().deletions += 1;
        Some((lease, call))
    }

    async fn check_stays_deleted(&mut self, lease: i64, mut call: OpenCall) {
        timeout(CALL_TIMEOUT, &mut call).await.ok();
        let is_back = self.queue.has_key_of(self.member(), lease).await;
        self.counts.lock().stuck += u64::from(is_back);
        call.abort();
        self.member().revoke(lease).await;
    }

    /// Makes one call with a random timeout, and counts its failure.
    fn attempt(&mut self, timeout_max: Duration) -> BoxFuture<'a, Result<LeaderKey, ()>> {
        let (limit, call, counts) =
            (self.rng.time(timeout_max), self.call(self.lease), self.counts);
        Box::pin(async move {
            match timeout(limit, call).await {
                Ok(Ok(held)) => return Ok(held),
                Ok(Err(why)) if reports_expiry(&why) => counts.lock().expired += 1,
                Ok(Err(why)) if why.message().contains("released") => counts.lock().released += 1,
                Ok(Err(_)) => {
                    counts.lock().errors += 1;
                    latency(POLL_INTERVAL).await;
                }
                Err(_) => counts.lock().timeouts += 1,
            }
            Err(())
        })
    }

    fn call(&mut self, lease: i64) -> BoxFuture<'static, Result<LeaderKey, Status>> {
        let value = if self.rng.chance(200) { "other" } else { "usual" };
        self.queue.acquire(self.member().clone(), lease, value.into()).boxed()
    }

    fn member(&mut self) -> &'a Connection {
        &self.members[self.rng.place(self.members.len())]
    }
}

fn reports_expiry(error: &Status) -> bool {
    let texts = ["session is expired", "lease not found", "election: not leader"];
    texts.iter().any(|text| error.message().contains(text))
}
