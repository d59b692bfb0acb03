//! [`Leases`]: all leases, and the keys attached to each.
//!
//! Time is not here: the raft leader's lessor keeps the clocks, and proposes
//! what follows from them. A row holds what was granted and what a checkpoint
//! last recorded; which keys are attached follows from the newest version of
//! each key, and is found anew when the store is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::outcome::Damaged;
use super::rejection::Rejection;
use super::schema::{LEASES, number, pair, pair_row};
use crate::engine::Batch;
use kat_proto::etcdserverpb::{LeaseCheckpoint, LeaseGrantRequest};
use kat_proto::ids::{LeaseId, Term};

/// Seconds; more would overflow clocks.
pub(super) const TTL_MAX: i64 = 9_000_000_000;

/// The memory of a lease with its clock, and that of an attached key besides its bytes.
const LEASE_BYTES: usize = 256;
const ATTACHED_BYTES: usize = 64;

/// The bits of a [`Checkpoint`] that hold its seconds, enough for [`TTL_MAX`], and the rest.
const SECONDS_BITS: u32 = 34;
const TERM_MASK: u64 = (1 << (63 - SECONDS_BITS)) - 1;

/// The seconds that a lease had left, and the low bits of the leader's term.
///
/// Commands and rows hold it as one negative number in place of the remaining TTL. Versions that
/// make no checkpoints treat a negative remaining TTL as none, so they give the lease its full TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) seconds: i64,
    term: u64,
}

impl Checkpoint {
    /// Makes the checkpoint of a leader.
    pub(crate) fn new(seconds: i64, term: Term) -> Checkpoint {
        Checkpoint { seconds: seconds.clamp(1, TTL_MAX), term: term.0 & TERM_MASK }
    }

    /// Tells whether the leader of this term made it.
    pub(crate) fn is_of(self, term: Term) -> bool {
        self.term == term.0 & TERM_MASK
    }

    /// Returns the number for a command or a row.
    pub(crate) fn encode(self) -> i64 {
        -((self.term << SECONDS_BITS).cast_signed() | self.seconds)
    }

    /// Reads the number of a command or a row; `None` if it is a plain remaining TTL.
    pub(crate) fn decode(remaining: i64) -> Option<Checkpoint> {
        let bits = remaining.checked_neg().filter(|bits| *bits > 0)?;
        let seconds = bits & ((1 << SECONDS_BITS) - 1);
        let term = (bits >> SECONDS_BITS).cast_unsigned();
        (seconds > 0 && term > 0).then_some(Checkpoint { seconds, term })
    }
}

/// All leases.
#[derive(Default)]
pub(super) struct Leases {
    by_id: BTreeMap<LeaseId, Lease>,
    /// The memory of the keys of all leases.
    attached_bytes: usize,
}

struct Lease {
    ttl: i64,
    remaining: i64,
    keys: BTreeSet<Bytes>,
    key_bytes: usize,
}

impl Lease {
    fn new(ttl: i64, remaining: i64) -> Lease {
        Lease { ttl, remaining, keys: BTreeSet::new(), key_bytes: 0 }
    }

    fn write(&self, id: LeaseId, batch: &mut Batch) {
        batch.put(LEASES, &id.0.to_be_bytes(), &pair_row(self.ttl, self.remaining));
    }
}

impl Leases {
    /// Takes a row.
    pub(super) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), Damaged> {
        let (Some(id), Some((ttl, remaining))) = (number(key), pair(row)) else {
            return Err(Damaged(format!("bad row of a lease: {key:?}")));
        };
        self.by_id.insert(LeaseId(id), Lease::new(ttl, remaining));
        Ok(())
    }

    /// Whether there is such a lease.
    pub(super) fn exists(&self, id: LeaseId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Estimates their memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        LEASE_BYTES * self.len() + self.attached_bytes
    }

    /// Id, TTL, remaining TTL as recorded.
    pub(super) fn all(&self) -> Vec<(LeaseId, i64, i64)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease.ttl, lease.remaining)).collect()
    }

    /// The keys of a lease, if there is one.
    pub(super) fn keys(&self, id: LeaseId) -> Option<&BTreeSet<Bytes>> {
        self.by_id.get(&id).map(|lease| &lease.keys)
    }

    /// How many keys a lease has, and their bytes.
    pub(super) fn size(&self, id: LeaseId) -> (usize, usize) {
        self.by_id.get(&id).map_or((0, 0), |lease| (lease.keys.len(), lease.key_bytes))
    }

    /// Adds the next keys of a lease to those that were read before, at most so many. Returns
    /// the TTL of the lease, if there is one.
    pub(super) fn read_on(&self, id: LeaseId, keys: &mut Vec<Bytes>, max: usize) -> Option<i64> {
        let lease = self.by_id.get(&id)?;
        let from = keys.last().cloned().map_or(Bound::Unbounded, Bound::Excluded);
        keys.extend(lease.keys.range((from, Bound::Unbounded)).take(max).cloned());
        Some(lease.ttl)
    }

    /// A new lease.
    pub(super) fn grant(
        &mut self,
        request: LeaseGrantRequest,
        batch: &mut Batch,
    ) -> Result<LeaseId, Rejection> {
        let id = LeaseId(request.id);
        // The proposing member has chosen an id and raised a TTL that was too
        // short.
        if id.0 == 0 || request.ttl < 1 {
            return Err(Rejection::Malformed);
        }
        if request.ttl > TTL_MAX {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        if self.exists(id) {
            return Err(Rejection::LeaseExists);
        }
        let lease = Lease::new(request.ttl, 0);
        lease.write(id, batch);
        self.by_id.insert(id, lease);
        Ok(id)
    }

    /// Records what is left of a lease; `None` if there is no such lease.
    pub(super) fn checkpoint(
        &mut self,
        checkpoint: &LeaseCheckpoint,
        batch: &mut Batch,
    ) -> Option<i64> {
        let id = LeaseId(checkpoint.id);
        let lease = self.by_id.get_mut(&id)?;
        lease.remaining = match Checkpoint::decode(checkpoint.remaining_ttl) {
            Some(_) => checkpoint.remaining_ttl,
            None => checkpoint.remaining_ttl.clamp(0, lease.ttl),
        };
        lease.write(id, batch);
        Some(lease.remaining)
    }

    /// Ends a lease, whose keys are gone by now.
    pub(super) fn end(&mut self, id: LeaseId, batch: &mut Batch) {
        let lease = self.by_id.remove(&id);
        assert!(lease.is_none_or(|lease| lease.keys.is_empty()), "its keys went before it");
        batch.delete(LEASES, &id.0.to_be_bytes());
    }

    /// A key goes from one lease to another, either of which may be none.
    pub(super) fn attach(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        if let Some(lease) = self.by_id.get_mut(&LeaseId(from))
            && lease.keys.remove(key)
        {
            lease.key_bytes -= key.len();
            self.attached_bytes -= ATTACHED_BYTES + key.len();
        }
        if let Some(lease) = self.by_id.get_mut(&LeaseId(to))
            && lease.keys.insert(Bytes::copy_from_slice(key))
        {
            lease.key_bytes += key.len();
            self.attached_bytes += ATTACHED_BYTES + key.len();
        }
    }
}
