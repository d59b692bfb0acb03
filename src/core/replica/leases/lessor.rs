//! [`Lessor`]: the raft leader's clock for leases.
//!
//! Leases themselves are in the store, alike on all members; how long each has
//! left is known only here, in the memory of the raft leader. Deadlines are in
//! one ordered set, so that a renewal moves one of them, and many leases that
//! expire at once are returned in portions, those with short TTLs first. One mutex
//! guards it all. What is not here: proposing the commands that revoke leases and
//! record checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ahash::AHashMap;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::time::LeaseTime;
use crate::store::{Checkpoint, LeaseChange};
use kat_proto::ids::{LeaseId, Term};

/// When an expired lease that still exists is handed out again: its revocation
/// may have been lost or refused.
const HAND_OUT_AGAIN: Duration = Duration::from_secs(3);

/// Leases with a TTL up to this get no checkpoints, and longer ones at least this often, as in
/// etcd.
const CHECKPOINT_EVERY_MAX: Duration = Duration::from_secs(300);

/// How many checkpoints a lease gets during its TTL, unless that makes them rarer than the above.
const CHECKPOINTS_PER_TTL: u32 = 100;

/// What is left of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// Seconds as granted.
    pub granted: i64,
    /// Time left; zero when it is up but the revocation is still under way.
    pub left: Duration,
}

/// Expiry of leases, in the memory of the raft leader. Shared by the applier
/// (changes), the driver (ticks, leadership) and callers (renewals).
///
/// - No lease is handed out before its deadline.
/// - A lease whose deadline has passed is never renewed, handed out or not, so
///   that a revocation under way cannot meet a lease that a client has renewed.
/// - `promote` must come after this member has applied the first entry of its
///   term: a revocation of an earlier leader may lie before it.
#[derive(Debug)]
pub struct Lessor {
    inner: Mutex<Inner>,
}

/// - `due` holds one entry for each lease while this member leads, and none
///   otherwise.
/// - All times are those of `time`.
#[derive(Debug, Default)]
struct Inner {
    time: LeaseTime,
    leads: bool,
    leases: AHashMap<LeaseId, Lease>,
    due: BTreeSet<Due>,
    /// Cancelled when a lease ends, or when this member stops leading. There are only
    /// those that callers have asked for.
    ends: BTreeMap<LeaseId, CancellationToken>,
    /// The term of the last applied entry, and the term before it in the log.
    term: Term,
    previous_term: Term,
    makes_checkpoints: bool,
    /// When leases get their next checkpoint; empty unless this member leads and makes them.
    checkpoints_due: BTreeSet<(Duration, LeaseId)>,
    /// Leases whose checkpoint is proposed and not applied yet.
    checkpoints_proposed: BTreeSet<LeaseId>,
}

/// The place of a lease in the order of expiry: the number of bits in its TTL, when it is due, and
/// its id. A lock of five seconds must not wait for a million longer leases that expired before it.
type Due = (u32, Duration, LeaseId);

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// Seconds as granted.
    ttl: i64,
    /// The last [`Checkpoint`], or the seconds that an imported one had left; 0 if there is none.
    recorded: i64,
    /// When its time is up; means nothing while another member leads.
    deadline: Duration,
    /// When it is to be handed out: at its deadline, and later again.
    due: Duration,
    /// Its place in `checkpoints_due`, if it has one.
    checkpoint_due: Duration,
}

impl Lease {
    fn new(ttl: i64, recorded: i64) -> Lease {
        let never = Duration::ZERO;
        Lease { ttl, recorded, deadline: never, due: never, checkpoint_due: never }
    }

    fn place(&self, id: LeaseId) -> Due {
        (i64::BITS - self.ttl.max(0).leading_zeros(), self.due, id)
    }

    /// Returns the time that it gets from the leader that follows this term.
    fn base(&self, after: Term) -> Duration {
        let checkpoint = Checkpoint::decode(self.recorded).filter(|it| it.is_of(after));
        let left = checkpoint.map_or(self.recorded, |checkpoint| checkpoint.seconds);
        seconds(if left > 0 { left } else { self.ttl })
    }
}

impl Inner {
    fn new(leases: Vec<(LeaseId, i64, i64)>) -> Inner {
        let lease = |(id, ttl, recorded)| (id, Lease::new(ttl, recorded));
        Inner { leases: leases.into_iter().map(lease).collect(), ..Inner::default() }
    }
}

impl Lessor {
    /// With the leases that the store holds: id, TTL, remaining TTL or 0.
    pub fn new(leases: Vec<(LeaseId, i64, i64)>) -> Lessor {
        Lessor { inner: Mutex::new(Inner::new(leases)) }
    }

    /// Takes the lock, and converts a time of the member's clock to that of leases.
    fn lock_at(&self, now: Duration) -> (MutexGuard<'_, Inner>, Duration) {
        let mut inner = self.inner.lock();
        let now = inner.time.at(now);
        (inner, now)
    }

    /// Takes a tick of the driver. A long time without one is a pause, which does not count.
    pub(in crate::replica) fn on_tick(&self, now: Duration, heartbeat: Duration) {
        self.inner.lock().time.on_tick(now, heartbeat);
    }

    /// Another store holds other leases. Only a follower's is replaced, so none is timed.
    pub fn replace(&self, leases: Vec<(LeaseId, i64, i64)>) {
        let mut new = Inner::new(leases);
        let mut inner = self.inner.lock();
        new.makes_checkpoints = inner.makes_checkpoints;
        let old = std::mem::replace(&mut *inner, new);
        drop(inner);
        // Cancelled and freed after the lock is released.
        old.ends.into_values().for_each(|end| end.cancel());
    }

    /// An entry was applied.
    pub fn on_applied(&self, changes: &[LeaseChange], now: Duration) {
        if changes.is_empty() {
            return;
        }
        let (mut inner, now) = self.lock_at(now);
        for change in changes {
            match *change {
                LeaseChange::Granted(id, ttl) => inner.grant(id, ttl, now),
                LeaseChange::Ended(id) => inner.end(id),
                LeaseChange::Checkpointed(id, recorded) => inner.record(id, recorded),
            }
        }
    }

    /// Notes that the first entry of a term is applied after an entry of another one.
    pub(in crate::replica) fn on_term(&self, previous: Term, term: Term) {
        let mut inner = self.inner.lock();
        (inner.previous_term, inner.term) = (previous, term);
    }

    /// Schedules checkpoints from now on, whenever this member leads.
    pub(in crate::replica) fn enable_checkpoints(&self) {
        let mut inner = self.inner.lock();
        inner.makes_checkpoints = true;
        inner.schedule_all();
    }

    /// Returns at most `max` checkpoints that are due, and schedules the next ones. Those of the
    /// previous call must have been applied, or dropped.
    pub(in crate::replica) fn take_checkpoints(
        &self,
        now: Duration,
        max: usize,
    ) -> Vec<(LeaseId, i64)> {
        let mut taken = Vec::new();
        let (mut inner, now) = self.lock_at(now);
        inner.checkpoints_proposed.clear();
        while taken.len() < max
            && let Some((due, id)) = inner.checkpoints_due.first().copied()
            && due <= now
        {
            inner.checkpoints_due.pop_first();
            let Some(lease) = inner.leases.get(&id).copied() else { continue };
            let left = lease.deadline.saturating_sub(now).as_nanos().div_ceil(1_000_000_000);
            let left = i64::try_from(left).unwrap_or(i64::MAX).min(lease.ttl);
            if left < lease.ttl || lease.recorded != 0 {
                taken.push((id, Checkpoint::new(left, inner.term).encode()));
                inner.checkpoints_proposed.insert(id);
            }
            inner.schedule_next(id, now);
        }
        taken
    }

    /// Tells whether the log has a checkpoint of a lease, or is about to get one.
    pub(in crate::replica) fn has_checkpoint(&self, id: LeaseId) -> bool {
        let inner = self.inner.lock();
        inner.checkpoints_proposed.contains(&id)
            || inner.leases.get(&id).is_some_and(|lease| lease.recorded != 0)
    }

    /// This member now leads: every lease gets its remaining (or full) TTL and
    /// `extend` from now on.
    pub fn promote(&self, now: Duration, extend: Duration) {
        let (mut inner, now) = self.lock_at(now);
        let inner = &mut *inner;
        inner.leads = true;
        let from = now.saturating_add(extend);
        #[expect(clippy::iter_over_hash_type, reason = "the set orders them")]
        for lease in inner.leases.values_mut() {
            lease.deadline = from.saturating_add(lease.base(inner.previous_term));
            lease.due = lease.deadline;
        }
        inner.due = inner.leases.iter().map(|(id, lease)| lease.place(*id)).collect();
        inner.schedule_all();
    }

    /// This member leads no more: nothing expires here.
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

    /// Whether this member keeps the clock; a renewal that came to nothing means
    /// nothing if it does not.
    pub fn leads(&self) -> bool {
        self.inner.lock().leads
    }

    /// The leases that [`Lessor::take_expired`] would hand out.
    pub(in crate::replica) fn expired(&self, now: Duration, max: usize) -> Vec<LeaseId> {
        let (inner, now) = self.lock_at(now);
        inner.expired(now, max)
    }

    /// The next leases whose time is up and whose revocation was not handed out
    /// in the last seconds; at most `max`, and those with short TTLs first.
    pub fn take_expired(&self, now: Duration, max: usize) -> Vec<LeaseId> {
        let (mut inner, now) = self.lock_at(now);
        let inner = &mut *inner;
        let expired = inner.expired(now, max);
        for id in &expired {
            let lease = inner.leases.get_mut(id).expect("what is due exists");
            inner.due.remove(&lease.place(*id));
            lease.due = now.saturating_add(HAND_OUT_AGAIN);
            inner.due.insert(lease.place(*id));
        }
        expired
    }

    /// Renews a lease; its TTL. `None`: unknown here, or its time is up.
    pub fn renew(&self, id: LeaseId, now: Duration) -> Option<i64> {
        let (mut inner, now) = self.lock_at(now);
        let inner = &mut *inner;
        let lease = inner.leases.get_mut(&id)?;
        // The driver may have handed it out since the caller read the clock.
        let is_handed_out = lease.due != lease.deadline;
        if !inner.leads || lease.deadline <= now || is_handed_out {
            return None;
        }
        inner.due.remove(&lease.place(id));
        lease.deadline = now.saturating_add(seconds(lease.ttl));
        lease.due = lease.deadline;
        inner.due.insert(lease.place(id));
        let ttl = lease.ttl;
        inner.schedule_next(id, now);
        Some(ttl)
    }

    /// What is cancelled when a lease ends, this member stops leading, or the store is replaced;
    /// `None` if there is no such lease.
    pub fn end_of(&self, id: LeaseId) -> Option<CancellationToken> {
        let mut inner = self.inner.lock();
        let exists = inner.leases.contains_key(&id);
        exists.then(|| inner.ends.entry(id).or_default().clone())
    }

    /// What is left of a lease; where another member leads, what a new leader
    /// would give it.
    pub fn remaining(&self, id: LeaseId, now: Duration) -> Option<Remaining> {
        let (inner, now) = self.lock_at(now);
        let lease = inner.leases.get(&id)?;
        let left = match inner.leads {
            true => lease.deadline.saturating_sub(now),
            false => lease.base(inner.term),
        };
        Some(Remaining { granted: lease.ttl, left })
    }

    /// How many leases there are.
    pub fn count(&self) -> usize {
        self.inner.lock().leases.len()
    }

    /// All leases, soonest expiry first when this member leads.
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

impl Inner {
    fn expired(&self, now: Duration, max: usize) -> Vec<LeaseId> {
        let due_of = |bits| {
            let first: Due = (bits, Duration::ZERO, LeaseId(i64::MIN));
            self.due.range(first..=(bits, now, LeaseId(i64::MAX)))
        };
        (0..i64::BITS).flat_map(due_of).take(max).map(|(_, _, id)| *id).collect()
    }

    fn grant(&mut self, id: LeaseId, ttl: i64, now: Duration) {
        self.end(id);
        let mut lease = Lease::new(ttl, 0);
        if self.leads {
            lease.deadline = now.saturating_add(seconds(ttl));
            lease.due = lease.deadline;
            self.due.insert(lease.place(id));
        }
        self.leases.insert(id, lease);
        self.schedule_next(id, now);
    }

    fn record(&mut self, id: LeaseId, recorded: i64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.recorded = recorded;
        if recorded != 0 && !self.checkpoints_proposed.remove(&id) {
            // It was made for an earlier lease with the same id, and must be replaced.
            self.schedule(id, Duration::ZERO);
        }
    }

    /// Schedules a checkpoint of every long lease at once: those of earlier terms are void for
    /// the next leader.
    fn schedule_all(&mut self) {
        if self.leads && self.makes_checkpoints {
            let is_long = |lease: &Lease| seconds(lease.ttl) > CHECKPOINT_EVERY_MAX;
            let long = self.leases.iter().filter(|(_, lease)| is_long(lease)).map(|(id, _)| *id);
            for id in long.collect::<Vec<_>>() {
                self.schedule(id, Duration::ZERO);
            }
        }
    }

    fn schedule_next(&mut self, id: LeaseId, now: Duration) {
        if self.makes_checkpoints
            && let Some(ttl) = self.leases.get(&id).map(|lease| seconds(lease.ttl))
            && ttl > CHECKPOINT_EVERY_MAX
        {
            let every = CHECKPOINT_EVERY_MAX.min(ttl / CHECKPOINTS_PER_TTL);
            self.schedule(id, now.saturating_add(every));
        }
    }

    fn schedule(&mut self, id: LeaseId, due: Duration) {
        if self.leads
            && self.makes_checkpoints
            && let Some(lease) = self.leases.get_mut(&id)
        {
            self.checkpoints_due.remove(&(lease.checkpoint_due, id));
            lease.checkpoint_due = due;
            self.checkpoints_due.insert((due, id));
        }
    }

    fn end(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.due.remove(&lease.place(id));
            self.checkpoints_due.remove(&(lease.checkpoint_due, id));
            self.checkpoints_proposed.remove(&id);
        }
        if let Some(end) = self.ends.remove(&id) {
            end.cancel();
        }
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests;
