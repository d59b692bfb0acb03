//! [`Election`]: a candidate joins a queue of keys, waits until its key is first, and then watches
//! that key.
//!
//! Each candidate watches only its predecessor, so a lost key wakes one candidate and not all. An
//! event or a broken watch only triggers a new read: only a linearizable read elects a leader.

use std::time::Duration;

use etcd_client::{Compare as Check, CompareOp, PutOptions, Txn, TxnOp};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::connection::{Backoff, Connection, retry_until_available};
use crate::error::{Error, Result, is_lease_not_found};
use crate::leadership::{Elected, Leadership};
use crate::lease::{Lease, LostReason, lease_exists};
use crate::multiplexer::WatchGroup;
use crate::observer::{self, LeaderStream};
use crate::queue::{CandidateQueue, Leader};
use crate::route::EndpointClients;
use crate::source::{RawWatch, WatchTarget};
use crate::types::LEADER_ELECTION;
use kat_proto::ids::{LeaseId, Revision};

/// The timeout for looking up why an election key was lost, which delays the report of the loss.
const LOSS_REASON_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// How long either side must refuse a certificate before a candidate reports that.
const CERTIFICATE_REFUSAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A named election, compatible with `etcdctl elect NAME`. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Election {
    /// The client's connection; an error if the client was closed, or the election's name is
    /// invalid.
    connection: Result<Connection>,
    prefix: String,
}

impl Election {
    pub(crate) fn new(connection: Result<Connection>, name: &str) -> Election {
        let connection = if name.is_empty() {
            Err(Error::misuse("an election or a lock needs a name"))
        } else {
            connection
        };
        Election { connection, prefix: format!("{name}/") }
    }

    /// Waits without a timeout until this candidate leads. Each call is a separate candidate.
    /// Dropping the future withdraws the candidate, and dropping the result resigns.
    ///
    /// Fails with [`Error::Unavailable`] after 20 s if the client or the cluster has never accepted
    /// the other's certificate, unless that has only expired.
    pub async fn campaign(&self, leader_id: &str, ttl_seconds: i64) -> Result<Elected> {
        self.campaign_until_elected(
            leader_id,
            ttl_seconds,
            self.connection.clone()?.shutdown_token(),
        )
        .await
        .map(Elected)
    }

    /// Returns the current leader, if there is one.
    pub async fn leader(&self) -> Result<Option<Leader>> {
        Ok(CandidateQueue::fetch_at_revision(&self.connection.clone()?, &self.prefix, Revision(0))
            .await?
            .leader())
    }

    /// Returns a stream that yields the current leader, and then every change of leader.
    pub async fn observe(&self) -> Result<LeaderStream> {
        observer::open_leader_stream(self.connection.clone()?, &self.prefix).await
    }

    /// Campaigns until elected, with a new lease after each lost one. Fails with [`Error::Closed`]
    /// once `withdrawn` is cancelled, which also ends the leadership.
    pub(crate) async fn campaign_until_elected(
        &self,
        leader_id: &str,
        ttl_seconds: i64,
        withdrawn: &CancellationToken,
    ) -> Result<Leadership> {
        let connection = self.connection.clone()?;
        loop {
            let grant = self.await_lease(&connection, ttl_seconds, withdrawn);
            let lease = withdrawn.run_until_cancelled(grant).await.ok_or(Error::Closed)??;
            let lost = lease.tenure.lost.clone();

            let place = self.new_candidate(lease.id)?;
            let won =
                lost.run_until_cancelled(Box::pin(place.join_and_await_election(leader_id))).await;

            // The outer `None` means a lost lease, and the inner one a deleted key.
            if let Some(won) = won
                && !lost.is_cancelled()
                && let Some((leader, read_at)) = won?
            {
                return Ok(place.into_leadership(leader, read_at, lease));
            }

            tracing::debug!(lease = %lease.id, "the candidacy has ended");
            // The process of a withdrawn candidate may end now, and must not leave its key.
            lease.release().await.ok();
        }
    }

    /// Grants a candidate's lease, and waits for the store or for a renewed certificate.
    async fn await_lease(
        &self,
        connection: &Connection,
        ttl_seconds: i64,
        withdrawn: &CancellationToken,
    ) -> Result<Lease> {
        let mut backoff = Backoff::new();
        let mut refused_since = Instant::now();
        loop {
            let error = match Lease::grant(connection, ttl_seconds, withdrawn).await {
                Err(error) if error.is_unavailable() => error,
                done => return done,
            };

            // Only an unbroken series of TLS mismatches counts towards the timeout.
            if !connection.has_tls_mismatch(&error) {
                refused_since = Instant::now();
            } else if CERTIFICATE_REFUSAL_TIMEOUT < refused_since.elapsed() {
                // A certificate that has never worked is a wrong setting, which no renewal mends.
                if !connection.awaits_renewal() {
                    return Err(error);
                }
                let text = "a lock or an election waits for a renewed certificate";
                let event = "certificate_refused";
                tracing::warn!(event, queue = self.prefix, %error, "{text}");
                refused_since = Instant::now();
            }

            backoff.wait().await;
        }
    }

    /// Becomes leader if there is no other candidate, and otherwise returns `None`. Unlike
    /// [`Election::campaign_until_elected`], it does not wait for an unavailable store.
    pub(crate) async fn campaign_if_vacant(&self, ttl_seconds: i64) -> Result<Option<Leadership>> {
        let connection = self.connection.clone()?;
        // A caller that polls a held lock writes nothing, so it blocks no other candidate.
        if self.leader().await?.is_some() {
            return Ok(None);
        }

        let lease = Lease::grant(&connection, ttl_seconds, connection.shutdown_token()).await?;
        let place = self.new_candidate(lease.id)?;

        // The candidate's key gets an empty value. Revision 0 then reads the newest queue.
        place.join_queue("").await?;

        let queue =
            CandidateQueue::fetch_at_revision(&connection, &self.prefix, Revision(0)).await?;
        match queue.leader() {
            _ if lease.tenure.lost.is_cancelled() => Err(Error::timed_out("take a lock", false)),
            Some(leader) if leader.key == place.key => {
                Ok(Some(place.into_leadership(leader, queue.revision, lease)))
            }
            _ => lease.release().await.map(|()| None),
        }
    }

    fn new_candidate(&self, lease_id: LeaseId) -> Result<Candidate> {
        let connection = self.connection.clone()?;
        let prefix = self.prefix.clone();
        Ok(Candidate { key: format!("{prefix}{lease_id}"), connection, prefix, lease_id })
    }
}

/// One candidate's key and lease in the election queue.
struct Candidate {
    connection: Connection,
    prefix: String,
    key: String,
    lease_id: LeaseId,
}

impl Candidate {
    /// Begins the leadership of a key that was first in the queue at revision `read_at`.
    fn into_leadership(self, leader: Leader, read_at: Revision, lease: Lease) -> Leadership {
        let Leader { id: leader_id, key, create_revision } = leader;
        let lost = lease.tenure.lost.clone();
        let tenure = lease.tenure.clone();
        let guard = async move { tenure.mark_lost(self.await_leadership_loss(read_at).await) };
        tokio::spawn(lost.clone().run_until_cancelled_owned(guard));
        Leadership { lost, key, create_revision, lease_id: lease.id, leader_id, lease }
    }

    /// Joins the election queue with `value` as the key's value, and waits until this candidate is
    /// first. Returns it with a revision at which it was first; `None` if its key is gone.
    async fn join_and_await_election(&self, value: &str) -> Result<Option<(Leader, Revision)>> {
        retry_until_available(|| self.join_queue(value)).await?;
        loop {
            let queue = self.read_queue().await?;
            // Delete non-candidate keys only in kat's own election: other prefixes may hold user
            // data.
            if self.prefix.strip_suffix('/') == Some(LEADER_ELECTION) {
                retry_until_available(|| queue.delete_non_candidate_keys(&self.connection)).await?;
            }

            let Some(own) = queue.get(&self.key) else { return Ok(None) };
            let Some(rival) = queue.predecessor_of(own) else {
                return Ok(Some((own.clone(), queue.revision)));
            };
            self.await_key_change(&rival.key, queue.revision).await?;
        }
    }

    /// Writes the candidate's key unless it exists. Safe to repeat: the key has no other writer.
    async fn join_queue(&self, value: &str) -> Result<()> {
        let call = |mut clients: EndpointClients| async move {
            let put = PutOptions::new().with_lease(self.lease_id.0);
            let txn = Txn::new()
                .when([Check::create_revision(&*self.key, CompareOp::Equal, 0)])
                .and_then([TxnOp::put(&*self.key, value, Some(put))]);
            match clients.kv.txn(txn).await {
                Err(error) if is_lease_not_found(&error) => Ok(()),
                response => response.map(drop),
            }
        };
        self.connection.send_read(&format!("enter the queue {:?}", self.prefix), call).await
    }

    async fn read_queue(&self) -> Result<CandidateQueue> {
        retry_until_available(|| {
            CandidateQueue::fetch_at_revision(&self.connection, &self.prefix, Revision(0))
        })
        .await
    }

    /// Waits until `key` may have changed after revision `after`. Returns true if the key has left
    /// the queue.
    async fn await_key_change(&self, key: &str, after: Revision) -> Result<bool> {
        let target = WatchTarget::key(key).in_group(WatchGroup::Elections);
        let changed = async {
            let mut source =
                RawWatch::open(&self.connection, &target, Revision(after.0 + 1)).await?;
            loop {
                if let Some(event) = source.next_response().await?.events.first() {
                    return Ok(event.kv.as_ref().is_some_and(|kv| kv.lease == 0));
                }
            }
        };
        match changed.await {
            Err(Error::Unavailable { .. } | Error::Compacted { .. }) => Backoff::new().wait().await,
            changed => return changed,
        }
        Ok(false)
    }

    /// Waits until the candidate's key is no longer first in the queue, and returns the reason.
    async fn await_leadership_loss(&self, mut read_at: Revision) -> LostReason {
        let mut backoff = Backoff::new();
        loop {
            match self.await_key_change(&self.key, read_at).await {
                // The key has left the queue. After `false`, it may only have changed.
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    // Without the watch, the loss of the lease still ends the leadership.
                    tracing::debug!(%error, "cannot watch the election key");
                    backoff.wait().await;
                }
            }

            let Ok(queue) = self.read_queue().await else { continue };
            // After a restore, earlier candidates may be back.
            if queue.leader().is_none_or(|leader| leader.key != self.key) {
                break;
            }
            read_at = queue.revision;
        }

        let exists = lease_exists(&self.connection, self.lease_id);
        match timeout(LOSS_REASON_LOOKUP_TIMEOUT, exists).await {
            Ok(Ok(false)) => LostReason::LeaseExpired,
            _ => LostReason::KeyDeleted,
        }
    }
}
