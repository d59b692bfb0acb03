//! The driver's work for leases: it promotes and demotes the lessor, and proposes expiries.
//!
//! Only the leader's clock expires a lease. The revocation is an entry in the raft log.

use std::time::Duration;

use super::driver::Driver;
use super::leases::checkpoints::LeaseCheckpointProposer;
use super::leases::revocations::leases_revoked_by;
use super::shared::ReplicaState;
use kat_proto::ids::LogIndex;
use kat_proto::kat::log::LeaseExpire;
use kat_proto::kat::log::command::Request;

/// How often the leader checks for expired leases.
const LEASE_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of leases that one entry expires. With stock etcd members, each check
/// proposes only one such batch, which is etcd's own pace.
const EXPIRY_BATCH_LEASES_MAX: usize = 500;
/// The number of keys at which an expiry entry takes no further lease. All writes and linearizable
/// reads wait while that entry is applied.
const EXPIRY_BATCH_KEYS_MAX: usize = 10_000;

impl Driver {
    /// Tracks lease deadlines while this member is the leader, and expires the leases that are due.
    ///
    /// - Tracking starts once the first entry of the term is applied. An earlier leader's
    ///   revocations are applied by then, so no client can renew a lease that is already revoked.
    /// - An expiry is never forwarded: only the leader's clock may expire a lease.
    pub(super) fn maintain_leases(&mut self, now: Duration) {
        let role = self.core.role();

        // Deadlines belong to one term. Another leader may renew leases before this member leads
        // again.
        if let Some((term, _)) = self.leads_since
            && (!role.is_leader || term != role.term)
        {
            self.leads_since = None;
            self.alone_since = None;
            self.shared.only_member.set(None);
            self.handover.pass_on(&self.core, &self.shared, term, now);
            self.shared.lessor.demote();
        }
        self.handover.heir = self.core.orderly_transferee();
        if !role.commits_own_term {
            return;
        }

        // raft has dropped the ReadIndex requests from before the first commit of this term.
        if self.leads_since.is_none() {
            self.reads.retry_round();
        }
        let (_, term_start) = *self.leads_since.get_or_insert((role.term, role.commit));
        // The only member reads without raft once it has applied `floor`. Another member may have
        // acknowledged writes up to that index.
        if self.core.is_only_member() {
            let floor = *self.alone_since.get_or_insert(role.commit);
            self.shared.only_member.set(Some(floor));
        }

        let lessor = &self.shared.lessor;
        if !lessor.leads() {
            if self.shared.progress.applied_index() < term_start {
                return;
            }
            // Each lease gets one more election timeout, in which its client can find this leader.
            lessor.promote(now, self.shared.timings.election_timeout());
            self.shared.progress.notify_all();
            // An expiry entry of an earlier term may never be applied.
            self.expiry = LogIndex::default();
            self.checkpoints = LeaseCheckpointProposer::default();
        }
        self.handover.take_over(&self.shared, role.term, now);

        // raft would drop a proposal during a transfer.
        if self.core.is_transferring() {
            return;
        }

        // `expiry` is the index of the last expiry entry, which must be applied before the next.
        if now >= self.next_expiry && self.shared.progress.applied_index() >= self.expiry {
            self.expire_leases(now);
        }
        self.checkpoints.propose_due_checkpoints(&mut self.core, &self.shared, now);
    }

    /// Proposes one entry that revokes expired leases: many with few keys, or one with many keys.
    fn expire_leases(&mut self, now: Duration) {
        let ReplicaState { lessor, reader, .. } = &*self.shared;
        self.next_expiry = now + LEASE_EXPIRY_CHECK_INTERVAL;
        let expired = lessor.peek_expired_leases(now, EXPIRY_BATCH_LEASES_MAX);
        if expired.is_empty() {
            return;
        }
        if expired.len() == EXPIRY_BATCH_LEASES_MAX && !reader.is_compatible() {
            // The next entry follows as soon as this one is applied.
            self.next_expiry = now;
        }

        // The leases are only peeked so far, because their keys decide how many fit into the entry.
        let mut leases = 0;
        let mut keys = 0;
        for more in reader.count_lease_keys(&expired) {
            leases += 1;
            keys += more;
            if keys >= EXPIRY_BATCH_KEYS_MAX {
                self.next_expiry = now;
                break;
            }
        }

        // An expiry that follows a client's revocation could end a new lease with the same id, so
        // such leases are left out. The log is read before the lessor: a revocation that is applied
        // in between then shows in at least one of them.
        let unapplied = self.core.entry_data_after(self.shared.progress.applied_index());
        let Some(revoked) = unapplied.map(leases_revoked_by) else { return };
        let expired = lessor.take_expired(now, leases).into_iter();
        let ids: Vec<_> = expired.filter(|id| !revoked.contains(id)).map(|id| id.0).collect();
        if ids.is_empty() {
            // Their clients have revoked them meanwhile.
            return;
        }

        let count = ids.len();
        let request = Request::LeaseExpire(LeaseExpire { ids });
        if self.core.propose_entries(self.shared.encode_leader_entries(request)) {
            (self.expiry, _) = self.core.last();
            self.shared.counters.leases_expired.inc_by(count as u64);
        }
    }
}
