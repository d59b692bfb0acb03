//! [`Replica`]: the handle through which the gRPC services and the agent use a
//! member.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::counters::Counters;
use super::failure::{Failure, Unavailable};
use super::fair::Meter;
use super::inbox::Input;
use super::journal::Journal;
use super::leases::lessor::RemainingTtl;
use super::shared::ReplicaState;
use super::status::Status;
use super::watchers::{WatchOptions, WatchStream};
use crate::consensus::{History, Identity};
use crate::engine::Panic;
use crate::store::{Access, Caller, Reader};
use crate::tasks::{boxed, spawn_blocking};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LeaseId, LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// How long a lease request waits for this member's store to catch up before it reports a lease as
/// missing. The value is etcd's, but etcd waits without a limit for a lease that is being revoked.
const LEASE_APPLY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Renewals wait for the applier during at most one part in this many of the time.
const RENEWAL_WAIT_SHARE_DIVISOR: u32 = 20;

/// A handle to a running member; cheap to clone.
#[derive(Clone)]
pub struct Replica {
    shared: Arc<ReplicaState>,
}

impl Replica {
    pub(super) fn new(shared: Arc<ReplicaState>) -> Replica {
        Replica { shared }
    }

    pub(super) fn shared_state(&self) -> &Arc<ReplicaState> {
        &self.shared
    }

    /// Returns the cluster id and the member id.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Whether `id` is a former id of this cluster, from before a disaster recovery changed it.
    pub fn was_cluster(&self, id: ClusterId) -> bool {
        self.shared.former_clusters.contains(&id)
    }

    /// Returns the fingerprint of how the cluster began, if this member knows it.
    pub fn history(&self) -> Option<History> {
        self.shared.history.get()
    }

    /// Stores the leader's fingerprint of how the cluster began, if this member's own is unknown or
    /// incomplete. This blocks.
    pub fn adopt_history(&self, history: History) {
        self.shared.history.adopt_if_compatible(history);
    }

    /// Adds the checksum of the cluster's first applied command to the fingerprint of how the
    /// cluster began. This blocks.
    pub fn complete_history(&self) {
        self.shared.history.add_first_command_checksum(self.shared.progress.applied_index());
    }

    /// Returns the shortest time without a raft leader before this member campaigns.
    pub fn election_timeout(&self) -> Duration {
        self.shared.timings.election_timeout()
    }

    /// Returns read access to the store.
    pub fn reader(&self) -> &Reader {
        &self.shared.reader
    }

    /// The raft state of the member.
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Returns the journal of recent writes that are not uploaded to the backup archive yet.
    pub fn journal(&self) -> &Journal {
        &self.shared.journal
    }

    /// Returns the member's metrics.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Returns the number of proposals that await their outcome, except membership changes.
    pub fn pending(&self) -> usize {
        self.shared.pending.len()
    }

    /// Returns the match index of each member; `None` unless this member is the leader.
    pub async fn matched(&self) -> Option<Vec<(MemberId, LogIndex)>> {
        let (answer, matched) = oneshot::channel();
        self.shared.inbox.push_input(Input::Matched(answer));
        matched.await.ok().flatten()
    }

    /// Returns the index and term of the last log entry, which may not be committed; `None` if the
    /// member stops.
    pub async fn last_log_entry(&self) -> Option<(LogIndex, Term)> {
        let (answer, last) = oneshot::channel();
        self.shared.inbox.push_input(Input::Last(answer));
        last.await.ok()
    }

    /// Waits until a disk failure or a panic has stopped the member, and returns the reason.
    pub async fn crashed(&self) -> Panic {
        self.shared.crash.await_crash().await.clone()
    }

    /// Returns the disk failure or panic that has stopped the member, if any, without waiting.
    pub fn crash_reason(&self) -> Option<Panic> {
        self.shared.crash.reason().cloned()
    }

    /// Runs `work`, which uses the member's engines, and turns a panic in it into a crash of the
    /// member. Returns `None` if the member has crashed, now or earlier.
    pub fn contain<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        self.shared.run_unless_crashed(work)
    }

    /// Whether this is the last handle, so that dropping it closes the store.
    pub fn is_last_handle(&self) -> bool {
        Arc::strong_count(&self.shared) == 1
    }

    /// Waits until this member has been removed from its cluster.
    pub async fn removed(&self) {
        let shared = &self.shared;
        shared.progress.wait_until(|| shared.reader.was_removed(shared.identity.member)).await;
    }

    /// Requests a read index: once that index is applied, a read sees every acknowledged write.
    pub fn read_index(&self) -> oneshot::Receiver<LogIndex> {
        let (answer, index) = oneshot::channel();
        self.shared.inbox.queue_read(answer);
        index
    }

    /// Waits until a read of the store is linearizable. A cluster of one member does not wait.
    ///
    /// # Errors
    /// Fails if there is no leader, the leader does not respond in time, or the member is stopping.
    pub async fn linearize(&self) -> Result<(), Unavailable> {
        let shared = &self.shared;
        if shared.only_member.allows_local_read(shared.progress.applied_index()) {
            return Ok(());
        }
        Meter::add_round_trip();
        // Boxed, so that the many calls that rarely need it do not carry its state.
        Box::pin(self.await_read_index()).await
    }

    /// Returns whether a linearizable read would succeed now. It is not counted in etcd's metrics,
    /// which describe the reads of clients.
    pub async fn probe_read(&self) -> bool {
        let Some(index) = self.probe_read_index().await else { return false };
        self.await_applied_within(index, self.shared.timings.request_timeout).await.is_ok()
    }

    /// Returns an index that covers every write acknowledged so far; `None` without a quorum.
    /// etcd's metrics do not count this call either.
    pub async fn probe_read_index(&self) -> Option<LogIndex> {
        let shared = &self.shared;
        let applied = shared.progress.applied_index();
        if shared.only_member.allows_local_read(applied) {
            return Some(applied);
        }
        let (answer, index) = oneshot::channel();
        shared.inbox.push_input(Input::Probe(answer));
        index.await.ok()
    }

    /// Waits like [`Replica::linearize`], but shares one wait among all reads that have arrived on
    /// this thread. It spawns a task, so the caller's runtime must be running.
    pub async fn linearize_in_group(&self) -> Result<(), Unavailable> {
        let shared = &self.shared;
        if shared.only_member.allows_local_read(shared.progress.applied_index()) {
            return Ok(());
        }

        // Only the first read of a group gets the sender, and requests the read index for all.
        let runtime = Handle::current();
        let (outcome, sender) = shared.read_groups.join_open_group(runtime.id());
        if let Some(sender) = sender {
            Meter::add_round_trip();
            let replica = self.clone();
            let id = runtime.id();
            runtime.spawn(boxed(async move {
                // The reads that have arrived on this thread join meanwhile.
                yield_now().await;
                // The group closes before the request, because a read index is valid only for the
                // reads that arrived before it was requested.
                replica.shared.read_groups.close_open_group(id);
                // The callers may have gone.
                sender.send(replica.await_read_index().await).ok();
            }));
        }
        outcome.await
    }

    /// Asks raft for a read index, and waits until it is applied.
    async fn await_read_index(&self) -> Result<(), Unavailable> {
        let before = self.status();
        let Ok(index) = self.read_index().await else {
            return Err(self.read_failure_reason(before));
        };

        // The read index is a commit index, so the store may not have reached it yet.
        self.await_applied_within(index, self.shared.timings.request_timeout).await
    }

    /// Waits for at most `limit` until the entry at `index` is applied.
    async fn await_applied_within(
        &self,
        index: LogIndex,
        limit: Duration,
    ) -> Result<(), Unavailable> {
        let reached =
            self.shared.clock.timeout(limit, self.shared.progress.await_applied(index)).await;
        reached.unwrap_or(Err(Unavailable::TimedOut))
    }

    /// Returns the reason why a read got no read index. `before` is the status when the read began.
    fn read_failure_reason(&self, before: Status) -> Unavailable {
        let now = self.status();
        if self.shared.inbox.is_closed() {
            Unavailable::Stopped
        } else if now.leader.is_some() && (now.leader, now.term) != (before.leader, before.term) {
            Unavailable::LeaderChanged
        } else {
            Unavailable::TimedOut
        }
    }

    /// Waits until the applied index has reached `index`, or the member has stopped.
    pub async fn applied(&self, index: LogIndex) {
        self.shared.progress.await_applied(index).await.ok();
    }

    /// Waits until the member knows a leader, and has applied the first entry of its term.
    ///
    /// # Errors
    /// Fails if the request timeout passes first, or the member is stopping.
    pub async fn ready(&self) -> Result<(), Unavailable> {
        let shared = &self.shared;
        let is_ready = || {
            let Status { leader, term, .. } = shared.status();
            (leader.is_some() && shared.progress.applied_term() == term) || shared.inbox.is_closed()
        };
        let waited = shared
            .clock
            .timeout(shared.timings.request_timeout, shared.progress.wait_until(is_ready))
            .await;

        match waited {
            _ if shared.inbox.is_closed() => Err(Unavailable::Stopped),
            Some(()) => Ok(()),
            None if shared.status().leader.is_none() => Err(Unavailable::NoLeader),
            None => Err(Unavailable::TimedOut),
        }
    }

    /// Records that this member hears its leader, but gets no entries after the index `commit`.
    pub fn set_stranded_at(&self, commit: Option<LogIndex>) {
        *self.shared.stranded_at.lock() = commit;
    }

    /// Whether this member cannot catch up with its leader. The next committed entry ends that.
    pub fn is_stranded(&self) -> bool {
        let commit = self.status().commit;
        *self.shared.stranded_at.lock() == Some(commit)
    }

    /// Waits until the compact revision exceeds `revision`, and returns it.
    pub async fn await_compaction_after(&self, revision: i64) -> i64 {
        self.shared.progress.wait_until(|| revision < self.reader().compact_revision()).await;
        self.reader().compact_revision()
    }

    /// Creates an empty set of watchers for one gRPC watch stream.
    pub fn watch(&self, options: WatchOptions) -> WatchStream {
        self.shared.watchers.stream(options)
    }

    /// Returns the number of live watchers, and the number of watch streams.
    pub fn watchers(&self) -> (u64, u64) {
        self.shared.watchers.counts()
    }

    /// Returns the number of watchers that are catching up from history, and the number of revision
    /// notifications that wait for delivery.
    pub fn watchers_lag(&self) -> (u64, u64) {
        self.shared.watchers.lag()
    }

    /// Returns the total number of events sent to watchers.
    pub fn events_sent(&self) -> u64 {
        self.shared.watchers.told()
    }

    /// Renews a lease. Returns its TTL in seconds, or 0 if it does not exist or has expired.
    ///
    /// Only the raft leader renews leases; the API forwards renewals to it.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or its store does not catch up in time.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<i64, Failure> {
        let term = self.await_lease_leadership().await?;
        let ttl = self.renew_lease(id).await?;
        if ttl == 0 {
            self.lease_ended(id).await;
        }
        // A client abandons a lease for good when it is reported missing. A deposed leader does not
        // know the leases that its successor has granted.
        self.confirm_leadership(term).await?;
        Ok(ttl)
    }

    /// Renews a lease for a client of another member, without waiting for an expired lease to be
    /// deleted. That member waits itself ([`Replica::lease_ended`]), because it may send only a few
    /// concurrent requests to the leader.
    ///
    /// # Errors
    /// Fails like [`Replica::keep_alive`].
    pub async fn keep_alive_for_other(&self, id: LeaseId) -> Result<i64, Failure> {
        let term = self.await_lease_leadership().await?;
        let ttl = self.renew_lease(id).await?;
        self.confirm_leadership(term).await?;
        Ok(ttl)
    }

    /// Renews the leases that need no wait, each for its user if it has one. Returns their TTLs,
    /// with 0 for a missing lease, and `None` for one that needs [`Replica::keep_alive_for_other`].
    ///
    /// # Errors
    /// Fails like [`Replica::keep_alive`].
    pub async fn keep_alive_at_once(
        &self,
        renewals: Vec<(LeaseId, Option<&str>)>,
    ) -> Result<Vec<Option<i64>>, Failure> {
        let shared = &self.shared;
        let term = self.await_lease_leadership().await?;
        // Otherwise a lease may have been granted by an entry that is not applied here yet.
        let knows_all =
            shared.progress.await_applied(self.status().commit).now_or_never() == Some(Ok(()));

        let mut ttls = Vec::with_capacity(renewals.len());
        for (id, user) in renewals {
            if let Some(user) = user
                && !self.may_renew(user, id).await?
            {
                ttls.push(None);
                continue;
            }
            ttls.push(match shared.lessor.renew(id, shared.now()) {
                None => knows_all.then_some(0),
                // A checkpoint has to be cleared through the log.
                Some(_) if shared.lessor.has_checkpoint(id) => None,
                renewed => renewed.inspect(|_| shared.counters.leases_renewed.inc()),
            });
        }
        self.confirm_leadership(term).await?;
        Ok(ttls)
    }

    /// Whether `user` has the permissions to renew a lease, according to the leader's store.
    ///
    /// # Errors
    /// Fails if this member is not the leader.
    pub async fn may_renew(&self, user: &str, id: LeaseId) -> Result<bool, Failure> {
        let shared = &self.shared;
        let reader = self.reader();
        self.await_lease_leadership().await?;
        if !reader.is_auth_on() {
            return Ok(true);
        }

        // A follower may have acknowledged a change of permissions that is not applied here yet.
        // A slow applier must not cost a client its lease, so the waits are limited.
        let began = shared.now();
        let Status { commit, applied, .. } = self.status();
        if applied < commit && *shared.next_renewal_wait.lock() <= began {
            self.await_applied_within(commit, shared.timings.heartbeat).await.ok();
            let waited = shared.now().saturating_sub(began).min(shared.timings.heartbeat);
            let mut next = shared.next_renewal_wait.lock();
            // The next wait is postponed in proportion to this one, which limits their share of
            // time.
            *next = (*next).max(began + waited * RENEWAL_WAIT_SHARE_DIVISOR);
        }

        let user = user.to_owned();
        let auth_revision = reader.auth_revision();
        let caller = Caller { user, auth_revision, is_agent: false };
        Ok(reader.may_use(&caller, id, Access::Write).is_ok())
    }

    async fn renew_lease(&self, id: LeaseId) -> Result<i64, Failure> {
        let shared = &self.shared;
        let mut renewed = shared.lessor.renew(id, shared.now());
        if renewed.is_none() {
            // The lease may have been granted by an entry that is not applied here yet.
            self.await_commit_applied().await?;
            renewed = shared.lessor.renew(id, shared.now());
        }

        if renewed.is_some() {
            self.clear_lease_checkpoint(id).await?;
        }
        shared.counters.leases_renewed.inc_by(u64::from(renewed.is_some()));
        Ok(renewed.unwrap_or(0))
    }

    /// Waits until an expired lease and its keys are deleted from this store, so that its client
    /// learns of the expiry only then. The wait is limited to one second: deletion is slow when
    /// many leases expire at once, and renewals of the client's other leases may be queued behind
    /// it.
    pub async fn lease_ended(&self, id: LeaseId) {
        if let Some(end) = self.shared.lessor.end_of(id) {
            self.shared.clock.timeout(LEASE_APPLY_WAIT_TIMEOUT, end.cancelled()).await;
        }
    }

    /// Returns a lease's granted TTL and remaining time; `None` if there is no such lease.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or its store does not catch up in time.
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<RemainingTtl>, Failure> {
        let term = self.await_lease_leadership().await?;
        self.await_commit_applied().await?;
        let remaining = self.shared.lessor.remaining(id, self.shared.now());
        self.confirm_leadership(term).await?;
        Ok(remaining)
    }

    /// Waits until this leader tracks lease deadlines, which starts when it has applied the first
    /// entry of its term. Returns that term, or fails if this member is not the leader.
    async fn await_lease_leadership(&self) -> Result<Term, Unavailable> {
        let shared = &self.shared;
        let decided = || shared.lessor.leads() || !shared.status.lock().is_leader;
        if !shared.lessor.leads() {
            let waited = shared
                .clock
                .timeout(LEASE_APPLY_WAIT_TIMEOUT, shared.progress.wait_until(decided))
                .await;
            waited.ok_or(Unavailable::TimedOut)?;
        }
        let term = shared.status.lock().term;
        if shared.lessor.leads() { Ok(term) } else { Err(Unavailable::NoLeader) }
    }

    /// Confirms with a ReadIndex round that this member has been the leader continuously since
    /// `term`. A paused leader may not know of its successor, which has its own lease deadlines.
    async fn confirm_leadership(&self, term: Term) -> Result<(), Unavailable> {
        let shared = &self.shared;
        if shared.only_member.allows_local_read(shared.progress.applied_index()) {
            return Ok(());
        }
        Meter::add_round_trip();
        let has_answer = self.read_index().await.is_ok();
        let leads = shared.lessor.leads() && shared.status.lock().term == term;
        if has_answer && leads { Ok(()) } else { Err(Unavailable::LeaderChanged) }
    }

    /// Waits until this member knows a leader other than `leader`.
    pub async fn led_by_other(&self, leader: MemberId) {
        let shared = &self.shared;
        let is_other = || shared.status.lock().leader.is_some_and(|now| now != leader);
        shared.progress.wait_until(is_other).await;
    }

    /// Waits until the current commit index is applied, for at most `LEASE_APPLY_WAIT_TIMEOUT`.
    async fn await_commit_applied(&self) -> Result<(), Unavailable> {
        self.await_applied_within(self.status().commit, LEASE_APPLY_WAIT_TIMEOUT).await
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.shared.lessor.count()
    }

    /// Returns the ids of all leases. On the leader they are ordered by expiry, the soonest first.
    pub fn leases(&self) -> Vec<LeaseId> {
        self.shared.lessor.ids()
    }

    /// Validates an auth token, and returns its user and the current auth revision; `None` if it is
    /// unknown or was unused for `ttl`. The token's suffix is the index of the log entry that
    /// created it, and this waits until that entry is applied.
    pub async fn user_of(&self, token: &str, ttl: Duration) -> Option<(String, u64)> {
        let (_, index) = token.rsplit_once('.')?;
        let index = LogIndex(index.parse().ok()?);
        let shared = &self.shared;
        if shared.progress.applied_index() < index {
            // A token's entry is committed, so a read covers it. The index of a token from before a
            // restore may never be reached, and its client must learn at once to log in again.
            self.linearize().await.ok()?;
        }
        let (user, password) = shared.tokens.authenticate(token, shared.now(), ttl)?;
        // The applier changes a password first and drops the tokens of its user a little later.
        // A watch stream that began in between would outlive both.
        let (current, auth_revision) = shared.reader.password_of(&user).ok()?;
        (password == current).then_some((user, auth_revision))
    }

    /// Waits until this member has deleted from disk the rows that were compacted at `revision`.
    pub async fn purged(&self, revision: i64) {
        let shared = &self.shared;
        let is_purged =
            || shared.reader.purged_revision() >= revision || shared.inbox.is_shut_down();
        shared.progress.wait_until(is_purged).await;
    }

    /// Compacts the engine's files while requests continue, and waits until that is done. Returns
    /// false if the disk has too little space.
    pub async fn defragment(&self) -> bool {
        let reader = self.shared.reader.clone();
        // This may take hours, so it has a thread of its own.
        let compacted = spawn_blocking(move || reader.defragment()).await;
        let is_done = compacted.expect("defragmentation panics only on a disk failure");
        if is_done {
            self.settle().await;
            // A crash would bring the old size back, and with it the alarm.
            let replica = self.clone();
            spawn_blocking(move || replica.contain(|| replica.reader().flush())).await.ok();
        }
        is_done
    }

    /// Resets the reported database size to the size of the rows, as if the files had no free
    /// pages. Waits until the applier has done so.
    pub async fn settle(&self) {
        let (settled, when) = oneshot::channel();
        self.shared.settling.lock().push(settled);
        self.shared.committed.wake_receiver();
        if self.shared.inbox.is_shut_down() {
            // The applier has stopped.
            self.shared.settling.lock().clear();
        }
        if when.await.is_err() {
            tracing::debug!("the member stopped before its sizes were settled");
        }
    }

    /// Queues another member's message, whose encoded size is `bytes`, for the driver. Waits while
    /// the driver's queue is full.
    pub async fn receive(&self, message: peer::Message, bytes: usize) {
        let inbox = &self.shared.inbox;
        let mut message = Some(message);
        while let Some(given) = message.take() {
            // Created before the attempt, so that no notification in between is missed.
            let space = inbox.await_space();
            message = inbox.try_queue_message(given, bytes);
            if message.is_some() {
                space.await;
            }
        }
    }

    /// Reports to raft that messages to `member` were lost after the transport had accepted them.
    pub fn unreachable(&self, member: MemberId) {
        self.shared.inbox.push_input(Input::Unreachable(member));
    }

    /// Reports that the process of `member` has exited, which speeds up the election if it was the
    /// leader. A false report is harmless.
    pub fn gone(&self, member: MemberId) {
        self.shared.inbox.push_input(Input::Gone(member));
    }

    /// Reports to raft whether a snapshot has arrived at the member `to`, or has failed.
    pub fn snapshot_sent(&self, to: MemberId, has_arrived: bool) {
        self.shared.inbox.push_input(Input::SnapshotSent(to, has_arrived));
    }

    /// Waits until the member list differs from `known`, and returns it; `None` if the member has
    /// stopped. The list is returned because a later read could find `known` again.
    pub async fn members_changed(&self, known: &[Member]) -> Option<Vec<Member>> {
        let shared = &self.shared;
        let mut found = None;
        let is_over = || {
            found = Some(shared.reader.members()).filter(|now| now != known);
            found.is_some() || shared.inbox.is_shut_down()
        };
        shared.progress.wait_until(is_over).await;
        found
    }
}
