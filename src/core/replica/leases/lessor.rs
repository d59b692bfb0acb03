//! [`Lessor`]: tracks the deadlines of leases on the raft leader.
//!
//! The leases themselves are in the store, equal on all members. Their remaining time is known only
//! here, in the leader's memory. Deadlines are in one ordered set, so that a renewal moves one
//! element, and many leases that expire at once are returned in batches, short TTLs first. One
//! mutex guards all state. Not here: proposing the commands that revoke leases and record
//! checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ahash::AHashMap;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::time::LeaseClock;
use crate::store::{Checkpoint, LeaseChange};
use kat_proto::ids::{LeaseId, Term};

/// The delay before an expired lease that still exists is returned for revocation again. The first
/// revocation may have been lost or refused.
const REVOKE_RETRY_AFTER: Duration = Duration::from_secs(3);

/// The maximum interval between two checkpoints of a lease, as in etcd. Leases with a TTL up to
/// this length get no checkpoints.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// How many checkpoints a lease gets during its TTL, unless `CHECKPOINT_INTERVAL_MAX` requires
/// more.
const CHECKPOINTS_PER_TTL: u32 = 100;

/// The granted TTL and the remaining time of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemainingTtl {
    /// The granted TTL, in seconds.
    pub granted: i64,
    /// The remaining time; zero if the lease has expired and its revocation is in progress.
    pub left: Duration,
}

/// The deadlines of leases, in the memory of the raft leader. Shared by the applier (grants and
/// revocations), the driver (ticks, leadership) and callers (renewals).
///
/// - No lease is returned for revocation before its deadline.
/// - A lease whose deadline has passed is never renewed, so a revocation in progress cannot hit a
///   lease that a client has renewed.
/// - `promote` must come after this member has applied the first entry of its term, because an
///   earlier leader's revocation may precede that entry.
#[derive(Debug)]
pub struct Lessor {
    inner: Mutex<LessorState>,
}

/// The lessor's state under its mutex.
///
/// - `due` holds one element for each lease while this member is the leader, and none otherwise.
/// - All times are on the lease clock `time`, which leaves out pauses.
#[derive(Debug, Default)]
struct LessorState {
    time: LeaseClock,
    leads: bool,
    leases: AHashMap<LeaseId, Lease>,
    due: BTreeSet<ExpiryKey>,
    /// Tokens that are cancelled when their lease ends, or when this member stops being the leader.
    /// A token exists only if a caller has requested it.
    ends: BTreeMap<LeaseId, CancellationToken>,
    /// The term of the last applied entry, and the term before it in the log.
    term: Term,
    previous_term: Term,
    makes_checkpoints: bool,
    /// The time of each lease's next checkpoint; empty unless this member is the leader and lease
    /// checkpoints are on.
    checkpoints_due: BTreeSet<(Duration, LeaseId)>,
    /// Leases whose checkpoint is proposed and not applied yet.
    checkpoints_proposed: BTreeSet<LeaseId>,
}

/// The sort key of a lease in the expiry order: the bit length of its TTL, its due time, and its
/// id. A five-second lock must not wait for a million longer leases that expired before it.
type ExpiryKey = (u32, Duration, LeaseId);

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// The granted TTL, in seconds.
    ttl: i64,
    /// The last encoded [`Checkpoint`], or the remaining seconds of an imported lease; 0 if none.
    recorded: i64,
    /// The time at which the lease expires; meaningless unless this member is the leader.
    deadline: Duration,
    /// When the lease is next returned for revocation: at its deadline, and later for each retry.
    due: Duration,
    /// The time of the lease's next checkpoint: its key in `checkpoints_due`, if it is listed
    /// there.
    checkpoint_due: Duration,
    /// The last term in which this member has seen the lease granted, or has renewed it.
    started_in: Term,
}

impl Lease {
    fn new(ttl: i64, recorded: i64) -> Lease {
        let never = Duration::ZERO;
        Lease {
            ttl,
            recorded,
            deadline: never,
            due: never,
            checkpoint_due: never,
            started_in: Term(0),
        }
    }

    fn expiry_key(&self, id: LeaseId) -> ExpiryKey {
        (i64::BITS - self.ttl.max(0).leading_zeros(), self.due, id)
    }

    /// Returns the TTL that the lease gets from the next leader after the term `after`: the
    /// remaining time in a checkpoint of that term, or else the full TTL.
    fn ttl_after_leader_change(&self, after: Term) -> Duration {
        let checkpoint = Checkpoint::decode(self.recorded).filter(|it| it.is_from_term(after));
        let left = checkpoint.map_or(self.recorded, |checkpoint| checkpoint.seconds);
        ttl_to_duration(if left > 0 { left } else { self.ttl })
    }
}

impl LessorState {
    fn new(leases: Vec<(LeaseId, i64, i64)>) -> LessorState {
        let lease = |(id, ttl, recorded)| (id, Lease::new(ttl, recorded));
        LessorState { leases: leases.into_iter().map(lease).collect(), ..LessorState::default() }
    }
}

impl Lessor {
    /// Creates a lessor for the store's leases: `(id, TTL in seconds, last checkpoint or 0)`.
    pub fn new(leases: Vec<(LeaseId, i64, i64)>) -> Lessor {
        Lessor { inner: Mutex::new(LessorState::new(leases)) }
    }

    /// Locks the lessor. Also returns `now` converted to the lease clock, which excludes pauses of
    /// the process.
    fn lock_with_lease_time(&self, now: Duration) -> (MutexGuard<'_, LessorState>, Duration) {
        let mut inner = self.inner.lock();
        let now = inner.time.lease_time_at(now);
        (inner, now)
    }

    /// Records a driver tick. A long gap between ticks is a pause, which does not age leases.
    pub(in crate::replica) fn on_tick(&self, now: Duration, heartbeat: Duration) {
        self.inner.lock().time.on_tick(now, heartbeat);
    }

    /// Records that the driver sleeps until `end`, which is no pause of the process.
    pub(in crate::replica) fn on_sleep(&self, end: Duration) {
        self.inner.lock().time.on_sleep(end);
    }

    /// Replaces all leases with those of a snapshot: `(id, TTL in seconds, last checkpoint or 0)`.
    /// Only followers receive snapshots, and they track no deadlines.
    pub fn replace(&self, leases: Vec<(LeaseId, i64, i64)>) {
        let mut new = LessorState::new(leases);
        let mut inner = self.inner.lock();
        new.makes_checkpoints = inner.makes_checkpoints;
        let old = std::mem::replace(&mut *inner, new);
        drop(inner);
        // Cancelled and freed after the lock is released.
        old.ends.into_values().for_each(|end| end.cancel());
    }

    /// Records the grants, revocations and checkpoints of an applied entry.
    pub fn on_applied(&self, changes: &[LeaseChange], now: Duration) {
        if changes.is_empty() {
            return;
        }
        let (mut inner, now) = self.lock_with_lease_time(now);
        for change in changes {
            match *change {
                LeaseChange::Granted(id, ttl) => inner.add_lease(id, ttl, now),
                LeaseChange::Ended(id) => inner.remove_lease(id),
                LeaseChange::Checkpointed(id, recorded) => inner.record_checkpoint(id, recorded),
            }
        }
    }

    /// Records that the first entry of `term` was applied, after an entry of the term `previous`.
    pub(in crate::replica) fn on_term_changed(&self, previous: Term, term: Term) {
        let mut inner = self.inner.lock();
        inner.previous_term = previous;
        inner.term = term;
    }

    /// Turns on lease checkpoints, which record remaining TTLs in the log while this member leads.
    pub(in crate::replica) fn enable_checkpoints(&self) {
        let mut inner = self.inner.lock();
        inner.makes_checkpoints = true;
        inner.schedule_all_checkpoints();
    }

    /// Returns at most `max` due checkpoints as `(lease, encoded checkpoint)`, and schedules the
    /// next ones. The checkpoints of the previous call must have been applied or dropped.
    pub(in crate::replica) fn take_due_checkpoints(
        &self,
        now: Duration,
        max: usize,
    ) -> Vec<(LeaseId, i64)> {
        let mut taken = Vec::new();
        let (mut inner, now) = self.lock_with_lease_time(now);
        inner.checkpoints_proposed.clear();

        while taken.len() < max
            && let Some((due, id)) = inner.checkpoints_due.first().copied()
            && due <= now
        {
            inner.checkpoints_due.pop_first();
            let Some(lease) = inner.leases.get(&id).copied() else { continue };

            let left = lease.deadline.saturating_sub(now).as_nanos().div_ceil(1_000_000_000);
            let left = i64::try_from(left).unwrap_or(i64::MAX).min(lease.ttl);
            // A lease with its full TTL needs a checkpoint only to replace an older one.
            if left < lease.ttl || lease.recorded != 0 {
                taken.push((id, Checkpoint::new(left, inner.term).encode()));
                inner.checkpoints_proposed.insert(id);
            }
            inner.schedule_next_checkpoint(id, now);
        }
        taken
    }

    /// Whether the log has a checkpoint of the lease, or one is being proposed.
    pub(in crate::replica) fn has_checkpoint(&self, id: LeaseId) -> bool {
        let inner = self.inner.lock();
        inner.checkpoints_proposed.contains(&id)
            || inner.leases.get(&id).is_some_and(|lease| lease.recorded != 0)
    }

    /// Starts tracking lease deadlines, because this member is now the leader. Each lease expires
    /// after `extend` plus its checkpointed or full TTL.
    pub fn promote(&self, now: Duration, extend: Duration) {
        let (mut inner, now) = self.lock_with_lease_time(now);
        let inner = &mut *inner;
        inner.leads = true;

        let from = now.saturating_add(extend);
        #[expect(clippy::iter_over_hash_type, reason = "the set orders them")]
        for lease in inner.leases.values_mut() {
            lease.deadline =
                from.saturating_add(lease.ttl_after_leader_change(inner.previous_term));
            lease.due = lease.deadline;
        }

        inner.due = inner.leases.iter().map(|(id, lease)| lease.expiry_key(*id)).collect();
        inner.schedule_all_checkpoints();
    }

    /// Returns the remaining times of at most `max` leases, short TTLs first. Leases that were
    /// returned for revocation are left out.
    pub(super) fn remaining_times(&self, now: Duration, max: usize) -> Vec<(LeaseId, Duration)> {
        let (inner, now) = self.lock_with_lease_time(now);
        let pending = inner.due.iter().filter(|(_, due, id)| inner.leases[id].deadline == *due);
        pending.take(max).map(|(_, due, id)| (*id, due.saturating_sub(now))).collect()
    }

    /// Lets leases expire within the given times, unless they were granted or renewed in this term.
    pub(super) fn shorten_inherited(
        &self,
        times: impl Iterator<Item = (LeaseId, Duration)>,
        now: Duration,
    ) {
        let (mut inner, now) = self.lock_with_lease_time(now);
        let inner = &mut *inner;
        for (id, left) in times {
            let deadline = now.saturating_add(left);
            if let Some(lease) = inner.leases.get_mut(&id)
                && lease.started_in < inner.term
                && deadline < lease.deadline
            {
                inner.due.remove(&lease.expiry_key(id));
                lease.deadline = deadline;
                lease.due = deadline;
                inner.due.insert(lease.expiry_key(id));
            }
        }
    }

    /// Stops tracking lease deadlines, because this member is no longer the leader.
    pub fn demote(&self) {
        let mut inner = self.inner.lock();
        inner.leads = false;
        let due = std::mem::take(&mut inner.due);
        let ends = std::mem::take(&mut inner.ends);
        let checkpoints_due = std::mem::take(&mut inner.checkpoints_due);
        drop(inner);
        ends.into_values().for_each(|end| end.cancel());
        // Freed after the lock is released.
        drop((due, checkpoints_due));
    }

    /// Whether this member tracks lease deadlines, as the leader. If not, a failed renewal does not
    /// mean that the lease has expired.
    pub fn leads(&self) -> bool {
        self.inner.lock().leads
    }

    /// Returns the leases that [`Lessor::take_expired`] would return, without changing any state.
    pub(in crate::replica) fn peek_expired_leases(
        &self,
        now: Duration,
        max: usize,
    ) -> Vec<LeaseId> {
        let (inner, now) = self.lock_with_lease_time(now);
        inner.expired_leases(now, max)
    }

    /// Whether this member leads, and a lease expires within `span` unless it is renewed.
    pub(in crate::replica) fn has_expiry_within(&self, now: Duration, span: Duration) -> bool {
        let (inner, now) = self.lock_with_lease_time(now);
        inner.leads && !inner.expired_leases(now + span, 1).is_empty()
    }

    /// Returns at most `max` expired leases for revocation, short TTLs first. A returned lease is
    /// skipped for the next three seconds.
    pub fn take_expired(&self, now: Duration, max: usize) -> Vec<LeaseId> {
        let (mut inner, now) = self.lock_with_lease_time(now);
        let inner = &mut *inner;
        debug_assert_eq!(inner.due.len(), if inner.leads { inner.leases.len() } else { 0 });

        // A lease stays until its revocation is applied. It becomes due again, because that
        // proposal may be lost.
        let expired = inner.expired_leases(now, max);
        for id in &expired {
            let lease = inner.leases.get_mut(id).expect("what is due exists");
            inner.due.remove(&lease.expiry_key(*id));
            lease.due = now.saturating_add(REVOKE_RETRY_AFTER);
            inner.due.insert(lease.expiry_key(*id));
        }
        expired
    }

    /// Renews a lease, and returns its TTL in seconds; `None` if the lease is unknown or has
    /// expired, or this member is not the leader.
    pub fn renew(&self, id: LeaseId, now: Duration) -> Option<i64> {
        let (mut inner, now) = self.lock_with_lease_time(now);
        let inner = &mut *inner;
        let lease = inner.leases.get_mut(&id)?;

        // The driver may have taken the lease for revocation since the caller read the clock.
        let is_handed_out = lease.due != lease.deadline;
        if !inner.leads || lease.deadline <= now || is_handed_out {
            return None;
        }

        // The due time is part of the key, so the old key is removed before that time changes.
        inner.due.remove(&lease.expiry_key(id));
        lease.deadline = now.saturating_add(ttl_to_duration(lease.ttl));
        lease.due = lease.deadline;
        lease.started_in = inner.term;
        inner.due.insert(lease.expiry_key(id));

        let ttl = lease.ttl;
        inner.schedule_next_checkpoint(id, now);
        Some(ttl)
    }

    /// Returns a token that is cancelled when the lease ends, this member stops being the leader,
    /// or the store is replaced; `None` if there is no such lease.
    pub fn end_of(&self, id: LeaseId) -> Option<CancellationToken> {
        let mut inner = self.inner.lock();
        let exists = inner.leases.contains_key(&id);
        exists.then(|| inner.ends.entry(id).or_default().clone())
    }

    /// Returns a lease's granted TTL and remaining time. On a follower, the remaining time is what
    /// a new leader would give the lease.
    pub fn remaining(&self, id: LeaseId, now: Duration) -> Option<RemainingTtl> {
        let (inner, now) = self.lock_with_lease_time(now);
        let lease = inner.leases.get(&id)?;
        let left = if inner.leads {
            lease.deadline.saturating_sub(now)
        } else {
            lease.ttl_after_leader_change(inner.term)
        };
        Some(RemainingTtl { granted: lease.ttl, left })
    }

    /// Returns the number of leases.
    pub fn count(&self) -> usize {
        self.inner.lock().leases.len()
    }

    /// Returns the ids of all leases. On the leader they are ordered by expiry, the soonest first.
    pub fn ids(&self) -> Vec<LeaseId> {
        let inner = self.inner.lock();
        let leads = inner.leads;
        let key = |(id, lease): (&LeaseId, &Lease)| {
            (if leads { lease.deadline } else { Duration::ZERO }, *id)
        };
        let mut ids: Vec<_> = inner.leases.iter().map(key).collect();
        drop(inner);
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }
}

impl LessorState {
    fn expired_leases(&self, now: Duration, max: usize) -> Vec<LeaseId> {
        let due_of = |bits| {
            let first: ExpiryKey = (bits, Duration::ZERO, LeaseId(i64::MIN));
            self.due.range(first..=(bits, now, LeaseId(i64::MAX)))
        };
        (0..i64::BITS).flat_map(due_of).take(max).map(|(_, _, id)| *id).collect()
    }

    fn add_lease(&mut self, id: LeaseId, ttl: i64, now: Duration) {
        self.remove_lease(id);
        let mut lease = Lease { started_in: self.term, ..Lease::new(ttl, 0) };
        if self.leads {
            lease.deadline = now.saturating_add(ttl_to_duration(ttl));
            lease.due = lease.deadline;
            self.due.insert(lease.expiry_key(id));
        }
        self.leases.insert(id, lease);
        self.schedule_next_checkpoint(id, now);
    }

    fn record_checkpoint(&mut self, id: LeaseId, recorded: i64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.recorded = recorded;
        if recorded != 0 && !self.checkpoints_proposed.remove(&id) {
            // The checkpoint was made for an earlier lease with the same id, and must be replaced.
            self.schedule_checkpoint_at(id, Duration::ZERO);
        }
    }

    /// Schedules an immediate checkpoint of every lease with a long TTL, because checkpoints of
    /// earlier terms are invalid for the next leader.
    fn schedule_all_checkpoints(&mut self) {
        if self.leads && self.makes_checkpoints {
            let is_long = |lease: &Lease| ttl_to_duration(lease.ttl) > CHECKPOINT_INTERVAL_MAX;
            let long = self.leases.iter().filter(|(_, lease)| is_long(lease)).map(|(id, _)| *id);
            for id in long.collect::<Vec<_>>() {
                self.schedule_checkpoint_at(id, Duration::ZERO);
            }
        }
    }

    fn schedule_next_checkpoint(&mut self, id: LeaseId, now: Duration) {
        if self.makes_checkpoints
            && let Some(ttl) = self.leases.get(&id).map(|lease| ttl_to_duration(lease.ttl))
            && ttl > CHECKPOINT_INTERVAL_MAX
        {
            let every = CHECKPOINT_INTERVAL_MAX.min(ttl / CHECKPOINTS_PER_TTL);
            self.schedule_checkpoint_at(id, now.saturating_add(every));
        }
    }

    fn schedule_checkpoint_at(&mut self, id: LeaseId, due: Duration) {
        if self.leads
            && self.makes_checkpoints
            && let Some(lease) = self.leases.get_mut(&id)
        {
            self.checkpoints_due.remove(&(lease.checkpoint_due, id));
            lease.checkpoint_due = due;
            self.checkpoints_due.insert((due, id));
        }
    }

    fn remove_lease(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.due.remove(&lease.expiry_key(id));
            self.checkpoints_due.remove(&(lease.checkpoint_due, id));
            self.checkpoints_proposed.remove(&id);
        }
        if let Some(end) = self.ends.remove(&id) {
            end.cancel();
        }
    }
}

fn ttl_to_duration(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests;
