//! [`Lease`]: the task that grants a lease, renews it and revokes it, and the signal of its loss.
//!
//! - The task revokes only after `lost` is cancelled, so the holder stops before its keys go.
//! - The task does not depend on any caller's future, so dropping a future leaks no lease.
//! - A late grant is also sent to the next endpoint. The slower lease gets no key, and expires.
//! - The store counts the TTL from the moment at which it handles a renewal. The task counts from
//!   when it sent the renewal, on a clock that runs during a suspend, so the task expires first.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use etcd_client::LeaseGrantOptions;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::connection::{Connection, retry_until_available};
use crate::error::{Error, Result, is_lease_not_found};
use crate::keep_alive::LeaseRenewer;
use crate::route::EndpointClients;
use kat_proto::ids::LeaseId;

/// The interval between checks of the boot clock. It bounds how long a suspend goes unnoticed after
/// the machine wakes up, because the runtime's timers stand still during a suspend.
const BOOT_CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a failed keep-alive is retried.
const KEEP_ALIVE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The cap on the safety margin by which the holder treats an unrenewed lease as lost before its
/// TTL ends. The margin is a tenth of the TTL, and allows for a late timer.
const EXPIRY_MARGIN_MAX: Duration = Duration::from_millis(500);
/// How long a failed revocation is retried: a cluster that recovers resets each lease's TTL.
const REVOKE_RETRY_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a leadership, a lock or a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostReason {
    /// The store ended the lease.
    LeaseExpired,
    /// The election key was deleted, by an operator or another program.
    KeyDeleted,
    /// No keep-alive was acknowledged within the lease's TTL.
    ConnectionLost,
    /// The holder resigned, unlocked or closed the session, or dropped the handle.
    Resigned,
    /// The client was closed, or its embedded member has stopped.
    Shutdown,
}

impl LostReason {
    /// Returns the reason's name in logs and status output.
    pub fn as_str(self) -> &'static str {
        match self {
            LostReason::LeaseExpired => "lease_expired",
            LostReason::KeyDeleted => "key_deleted",
            LostReason::ConnectionLost => "connection_lost",
            LostReason::Resigned => "resigned",
            LostReason::Shutdown => "shutdown",
        }
    }
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LostReason::LeaseExpired => "lease expired",
            LostReason::KeyDeleted => "key deleted",
            LostReason::ConnectionLost => "connection lost",
            LostReason::Resigned => "resigned",
            LostReason::Shutdown => "shutdown",
        })
    }
}

/// Whether a lease is still held, and if not, why. Only the first reason is recorded.
#[derive(Clone, Debug)]
pub(crate) struct LeaseLiveness {
    pub(crate) lost: CancellationToken,
    closed: CancellationToken,
    reason: Arc<OnceLock<LostReason>>,
}

impl LeaseLiveness {
    fn new(parent: &CancellationToken, closed: &CancellationToken) -> LeaseLiveness {
        LeaseLiveness { lost: parent.child_token(), closed: closed.clone(), reason: Arc::default() }
    }

    pub(crate) fn mark_lost(&self, reason: LostReason) {
        if self.lost_reason().is_none() {
            self.reason.set(reason).ok();
            self.lost.cancel();
        }
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        if !self.lost.is_cancelled() {
            return None;
        }
        let by_caller =
            || if self.closed.is_cancelled() { LostReason::Shutdown } else { LostReason::Resigned };
        Some(*self.reason.get_or_init(by_caller))
    }
}

/// A lease of this client. Dropping the last clone ends it.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) id: LeaseId,
    pub(crate) tenure: LeaseLiveness,
    /// The result of the first attempt to revoke the lease.
    revoked: watch::Receiver<Option<Result<()>>>,
    _held: Arc<DropGuard>,
}

// Keeps `Leadership` unwind-safe, whichever lock implementation tokio is built with.
impl std::panic::UnwindSafe for Lease {}
impl std::panic::RefUnwindSafe for Lease {}

impl Lease {
    /// Grants a lease, and starts the task that renews it. The lease also ends when `parent` is
    /// cancelled, which must be the connection's shutdown token or a child of it.
    pub(crate) async fn grant(
        connection: &Connection,
        ttl_seconds: i64,
        parent: &CancellationToken,
    ) -> Result<Lease> {
        if ttl_seconds < 1 {
            return Err(Error::misuse("a lease needs a TTL of at least a second"));
        }
        if parent.is_cancelled() {
            return Err(Error::Closed);
        }

        // A task makes the grant, so that a lease is revoked even if the caller drops this
        // future. `held` then ends it.
        let tenure = LeaseLiveness::new(parent, connection.shutdown_token());
        let held = Arc::new(tenure.lost.clone().drop_guard());
        let (on_granted, granted) = oneshot::channel();
        let (on_revoked, revoked) = watch::channel(None);
        let keeper =
            LeaseTask { connection: connection.clone(), tenure: tenure.clone(), on_revoked };
        tokio::spawn(keeper.run(ttl_seconds, on_granted));

        let granted = parent.run_until_cancelled(granted).await.and_then(Result::ok);

        // The first `?` is for a cancelled wait, and the second for a failed grant.
        Ok(Lease { id: granted.ok_or(Error::Closed)??, tenure, revoked, _held: held })
    }

    /// Ends the lease, and waits for the first attempt to revoke it. Returns `Ok` at once if the
    /// lease was already lost.
    pub(crate) async fn release(&self) -> Result<()> {
        self.tenure.mark_lost(LostReason::Resigned);
        if !matches!(self.tenure.lost_reason(), Some(LostReason::Resigned | LostReason::Shutdown)) {
            return Ok(());
        }

        let mut revoked = self.revoked.clone();
        let first = revoked.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        first.unwrap_or(Err(Error::Closed))
    }
}

/// Returns whether the lease still exists in the store.
pub(crate) async fn lease_exists(connection: &Connection, lease: LeaseId) -> Result<bool> {
    let doing = format!("read lease {lease}");
    let call = |mut clients: EndpointClients| async move {
        Ok(clients.lease.time_to_live(lease.0, None).await?.ttl() >= 0)
    };
    connection.send_idempotent(connection.request_timeout(), &doing, call).await
}

struct LeaseTask {
    connection: Connection,
    tenure: LeaseLiveness,
    on_revoked: watch::Sender<Option<Result<()>>>,
}

/// Ends the lease when its task is dropped: the lease's handles may outlive the task's runtime.
impl Drop for LeaseTask {
    fn drop(&mut self) {
        self.tenure.mark_lost(LostReason::Shutdown);
    }
}

impl LeaseTask {
    /// Grants the lease, renews it until it is lost or given up, and then revokes it.
    async fn run(self, ttl_seconds: i64, on_granted: oneshot::Sender<Result<LeaseId>>) {
        let LeaseTask { connection, tenure, on_revoked } = &self;

        // The TTL is counted from before the request, so the holder never outlasts the store's
        // lease.
        let grant = |mut clients: EndpointClients| async move {
            let options = LeaseGrantOptions::new().with_id(connection.take_next_lease_id().0);
            Ok((time_since_boot(), clients.lease.grant(ttl_seconds, Some(options)).await?))
        };
        let (sent, granted) = match connection.send_even_if_closed("grant a lease", grant).await {
            Ok(granted) => granted,
            Err(error) => return drop(on_granted.send(Err(error))),
        };

        let lease = LeaseId(granted.id());

        // The client's shutdown waits while `entered` lives, and so for the first attempt to
        // revoke.
        let entered = connection.shutdown_scope().register_task();
        on_granted.send(Ok(lease)).ok();

        let ttl = Duration::from_secs(granted.ttl().unsigned_abs());
        let lost = tenure.lost.run_until_cancelled(self.renew_until_lost(lease, ttl, sent)).await;
        tenure.mark_lost(lost.unwrap_or(LostReason::Resigned));

        let revoked = self.revoke(lease).await;
        on_revoked.send_replace(Some(revoked.clone()));
        if tenure.lost_reason() == Some(LostReason::Shutdown) {
            connection.shutdown_scope().record_failed_revocation(&revoked);
        }
        drop(entered);

        if let Err(error) = revoked {
            tracing::debug!(%lease, %error, "the lease may be left to expire");
            let repeated =
                timeout(REVOKE_RETRY_TIMEOUT, retry_until_available(|| self.revoke(lease)));
            connection.shutdown_token().run_until_cancelled(repeated).await;
        }
    }

    /// Renews the lease after each third of its TTL. Returns the reason once the lease is lost.
    async fn renew_until_lost(
        &self,
        lease: LeaseId,
        ttl: Duration,
        mut sent: Duration,
    ) -> LostReason {
        let renewer = LeaseRenewer::new(lease, ttl, self.connection.shutdown_scope().clone());
        let mut due = sent + ttl / 3;
        loop {
            // Streams to the standby endpoints are opened ahead, so that a failover need not wait
            // for one.
            for route in self.connection.standby_endpoints() {
                renewer.ensure_standby_stream(&route.keep_alives, route.auth_token());
            }

            let expiry = sent + ttl - EXPIRY_MARGIN_MAX.min(ttl / 10);
            let renewed = tokio::select! {
                biased;
                () = sleep_until_boot_time(expiry) => return LostReason::ConnectionLost,
                renewed = self.renew_when_due(&renewer, due, expiry) => renewed,
            };

            match renewed {
                Ok(Some(at)) => {
                    sent = at;

                    // `at` lies far back if a proxy has answered without renewing the lease. The
                    // delay keeps the loop from spinning then.
                    due = (at + ttl / 3).max(due + KEEP_ALIVE_RETRY_DELAY);
                }
                Ok(None) => return LostReason::LeaseExpired,
                Err(error) => {
                    tracing::debug!(%lease, %error, "keep-alive failed");
                    due = time_since_boot() + KEEP_ALIVE_RETRY_DELAY;
                }
            }
        }
    }

    /// Sends a keep-alive at the boot-clock time `due`, with `expiry` as its deadline. Returns the
    /// time from which the renewed TTL counts, or `None` if the lease is gone.
    async fn renew_when_due(
        &self,
        renewer: &LeaseRenewer,
        due: Duration,
        expiry: Duration,
    ) -> Result<Option<Duration>> {
        sleep_until_boot_time(due).await;
        let call = |EndpointClients { route, .. }| async move {
            let sent = time_since_boot();
            let left = renewer.renew(&route.keep_alives, route.auth_token()).await?;
            if left.is_zero() {
                return Ok(None);
            }
            // etcd's gRPC proxy can report the remaining TTL without having renewed the lease.
            Ok(Some(sent.saturating_sub(renewer.ttl.saturating_sub(left))))
        };
        self.connection.send_keep_alive(expiry.saturating_sub(time_since_boot()), call).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        let call = |mut clients: EndpointClients| async move {
            match clients.lease.revoke(lease.0).await {
                Err(error) if is_lease_not_found(&error) => Ok(()),
                done => done.map(drop),
            }
        };
        self.connection.send_even_if_closed(&format!("revoke lease {lease}"), call).await
    }
}

/// Returns the time since the machine booted, including suspends.
fn time_since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).expect("the clock begins at zero");
    let nanoseconds = u32::try_from(time.tv_nsec).expect("less than a second");
    Duration::new(seconds, nanoseconds)
}

async fn sleep_until_boot_time(moment: Duration) {
    loop {
        let left = moment.saturating_sub(time_since_boot());
        if left.is_zero() {
            return;
        }
        sleep(left.min(BOOT_CLOCK_CHECK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_reason_stays() {
        let closed = CancellationToken::new();
        let [first, second] = [(); 2].map(|()| LeaseLiveness::new(&closed, &closed));
        assert_eq!(first.lost_reason(), None, "it has not ended yet");
        first.mark_lost(LostReason::Resigned);
        closed.cancel();
        for (tenure, reason) in [(first, LostReason::Resigned), (second, LostReason::Shutdown)] {
            tenure.mark_lost(LostReason::KeyDeleted);
            assert_eq!(tenure.lost_reason(), Some(reason));
        }
    }
}
