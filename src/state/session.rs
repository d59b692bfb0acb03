//! [`Session`]: keys that exist for as long as their program runs and reaches the cluster.

use tokio_util::sync::CancellationToken;

use crate::connection::Connection;
use crate::error::{Error, Result, SESSION_ENDED_PREFIX};
use crate::keys;
use crate::lease::{Lease, LostReason};
use crate::types::{Compare, Op, TxnResult};
use kat_proto::ids::{LeaseId, Revision};

/// A lease that is kept alive, with its attached keys. Dropping the last clone deletes the keys.
#[derive(Clone, Debug)]
#[must_use = "dropping a session deletes its keys"]
pub struct Session {
    /// Cancelled when the session ends, for whatever reason.
    pub lost: CancellationToken,
    /// The lease that the session's keys are attached to.
    pub lease_id: LeaseId,
    lease: Lease,
    connection: Connection,
}

impl Session {
    pub(crate) async fn begin(connection: Connection, ttl_seconds: i64) -> Result<Session> {
        let lease = Lease::grant(&connection, ttl_seconds, connection.shutdown_token()).await?;
        Ok(Session { lost: lease.tenure.lost.clone(), lease_id: lease.id, lease, connection })
    }

    /// Stores a key that is deleted when the session ends, and returns the revision of the write.
    pub async fn put(&self, key: &str, value: &[u8]) -> Result<Revision> {
        Ok(self.do_transaction(&[], &[Op::put(key, value)], &[]).await?.revision)
    }

    /// Runs a transaction whose puts attach their keys to the session's lease. Once the session has
    /// ended, the call fails with an error for which [`Error::is_session_lost`] is true.
    pub async fn do_transaction(
        &self,
        checks: &[Compare],
        on_success: &[Op],
        on_failure: &[Op],
    ) -> Result<TxnResult> {
        if let Some(reason) = self.lost_reason() {
            return Err(Error::misuse(format!("{SESSION_ENDED_PREFIX}: {reason}")));
        }
        let branches = [on_success, on_failure];
        let result = keys::run_transaction(&self.connection, checks, branches, self.lease.id).await;
        if result.as_ref().is_err_and(Error::is_session_lost) {
            self.lease.tenure.mark_lost(LostReason::LeaseExpired);
        }
        result
    }

    /// Returns why the session ended; `None` while it lasts.
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.lease.tenure.lost_reason()
    }

    /// Ends the session, and waits until its keys are deleted. If the session was already lost,
    /// this returns at once, and the keys may stay until the TTL ends.
    pub async fn close(&self) -> Result<()> {
        self.lease.release().await
    }
}

/// Makes a `move` block capture the whole session, even if the block names only `lost`.
impl Drop for Session {
    fn drop(&mut self) {}
}
