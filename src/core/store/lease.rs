//! [`Leases`]: all leases, and the keys attached to each.
//!
//! Lease deadlines are not here: the raft leader's lessor keeps them, and proposes the expiries. A
//! lease's row holds its granted TTL and its last checkpoint. The attached keys are not stored:
//! they are derived from the newest version of each key when the store is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::outcome::StoreDamage;
use super::rejection::Rejection;
use super::schema::{LEASES_FAMILY, decode_i64, decode_i64_pair, encode_i64_pair};
use crate::engine::Batch;
use kat_proto::etcdserverpb::{LeaseCheckpoint, LeaseGrantRequest};
use kat_proto::ids::{LeaseId, Term};

/// The longest lease TTL, in seconds. A longer TTL would overflow a deadline.
pub(super) const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// The estimated memory of a lease with its deadline, in bytes.
const LEASE_MEMORY_BYTES: usize = 256;
const ATTACHED_KEY_OVERHEAD_BYTES: usize = 64;

/// The number of low bits of a [`Checkpoint`] that hold its seconds, enough for
/// [`TTL_SECONDS_MAX`]. The other bits hold the term.
const CHECKPOINT_SECONDS_BITS: u32 = 34;
const CHECKPOINT_TERM_MASK: u64 = (1 << (63 - CHECKPOINT_SECONDS_BITS)) - 1;

/// A lease checkpoint: the seconds that a lease had left, and the low bits of the leader's term.
///
/// Commands and rows encode a checkpoint as one negative number in place of the remaining TTL. kat
/// releases without checkpoints ignore a negative number, and give the lease its full TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) seconds: i64,
    term: u64,
}

impl Checkpoint {
    /// Creates a checkpoint of `seconds` remaining, taken by the leader of `term`.
    pub(crate) fn new(seconds: i64, term: Term) -> Checkpoint {
        Checkpoint {
            seconds: seconds.clamp(1, TTL_SECONDS_MAX),
            term: term.0 & CHECKPOINT_TERM_MASK,
        }
    }

    /// Returns whether the leader of `term` took this checkpoint.
    pub(crate) fn is_from_term(self, term: Term) -> bool {
        self.term == term.0 & CHECKPOINT_TERM_MASK
    }

    /// Encodes the checkpoint as a negative remaining TTL, for a command or a row.
    pub(crate) fn encode(self) -> i64 {
        -((self.term << CHECKPOINT_SECONDS_BITS).cast_signed() | self.seconds)
    }

    /// Decodes a checkpoint from a remaining-TTL field; `None` if the field holds plain seconds.
    pub(crate) fn decode(remaining: i64) -> Option<Checkpoint> {
        let bits = remaining.checked_neg().filter(|bits| *bits > 0)?;
        let seconds = bits & ((1 << CHECKPOINT_SECONDS_BITS) - 1);
        let term = (bits >> CHECKPOINT_SECONDS_BITS).cast_unsigned();
        (seconds > 0 && term > 0).then_some(Checkpoint { seconds, term })
    }
}

/// All leases, with the keys attached to each.
#[derive(Default)]
pub(super) struct Leases {
    by_id: BTreeMap<LeaseId, Lease>,
    /// The estimated memory of the attached keys of all leases, in bytes.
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

    fn write_row(&self, id: LeaseId, batch: &mut Batch) {
        batch.put(LEASES_FAMILY, &id.0.to_be_bytes(), &encode_i64_pair(self.ttl, self.remaining));
    }
}

impl Leases {
    /// Loads a lease from its stored row.
    pub(super) fn load_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), StoreDamage> {
        let (Some(id), Some((ttl, remaining))) = (decode_i64(key), decode_i64_pair(row)) else {
            return Err(StoreDamage(format!("bad row of a lease: {key:?}")));
        };
        self.by_id.insert(LeaseId(id), Lease::new(ttl, remaining));
        Ok(())
    }

    /// Returns whether the lease exists.
    pub(super) fn exists(&self, id: LeaseId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the number of leases.
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Estimates the memory of all leases and their attached keys, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        LEASE_MEMORY_BYTES * self.len() + self.attached_bytes
    }

    /// Returns each lease's ID, granted TTL, and last recorded remaining TTL.
    pub(super) fn ids_and_ttls(&self) -> Vec<(LeaseId, i64, i64)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease.ttl, lease.remaining)).collect()
    }

    /// Returns the keys attached to a lease; `None` if the lease does not exist.
    pub(super) fn attached_keys(&self, id: LeaseId) -> Option<&BTreeSet<Bytes>> {
        self.by_id.get(&id).map(|lease| &lease.keys)
    }

    /// Returns the number of keys attached to a lease, and their total length in bytes.
    pub(super) fn key_count_and_bytes(&self, id: LeaseId) -> (usize, usize) {
        self.by_id.get(&id).map_or((0, 0), |lease| (lease.keys.len(), lease.key_bytes))
    }

    /// Appends up to `max` of a lease's keys to `keys`, continuing after the last key in `keys`.
    /// Returns the lease's TTL, or `None` if the lease does not exist.
    pub(super) fn append_next_keys(
        &self,
        id: LeaseId,
        keys: &mut Vec<Bytes>,
        max: usize,
    ) -> Option<i64> {
        let lease = self.by_id.get(&id)?;
        let from = keys.last().cloned().map_or(Bound::Unbounded, Bound::Excluded);
        keys.extend(lease.keys.range((from, Bound::Unbounded)).take(max).cloned());
        Some(lease.ttl)
    }

    /// Creates a lease, and writes its row.
    pub(super) fn grant(
        &mut self,
        request: LeaseGrantRequest,
        batch: &mut Batch,
    ) -> Result<LeaseId, Rejection> {
        let id = LeaseId(request.id);
        // The proposing member has already chosen an ID, and raised a TTL that was too short.
        if id.0 == 0 || request.ttl < 1 {
            return Err(Rejection::Malformed);
        }
        if request.ttl > TTL_SECONDS_MAX {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        if self.exists(id) {
            return Err(Rejection::LeaseExists);
        }

        let lease = Lease::new(request.ttl, 0);
        lease.write_row(id, batch);
        self.by_id.insert(id, lease);
        Ok(id)
    }

    /// Records a lease's remaining TTL, and returns the recorded value; `None` if the lease does
    /// not exist.
    pub(super) fn record_checkpoint(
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
        lease.write_row(id, batch);
        Some(lease.remaining)
    }

    /// Removes a lease and its row. Its keys must have been deleted already.
    pub(super) fn remove(&mut self, id: LeaseId, batch: &mut Batch) {
        let lease = self.by_id.remove(&id);
        assert!(lease.is_none_or(|lease| lease.keys.is_empty()), "its keys went before it");
        batch.delete(LEASES_FAMILY, &id.0.to_be_bytes());
    }

    /// Moves a key from lease `from` to lease `to`. An ID of 0 means no lease.
    pub(super) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        if let Some(lease) = self.by_id.get_mut(&LeaseId(from))
            && lease.keys.remove(key)
        {
            lease.key_bytes -= key.len();
            self.attached_bytes -= ATTACHED_KEY_OVERHEAD_BYTES + key.len();
        }

        if let Some(lease) = self.by_id.get_mut(&LeaseId(to))
            && lease.keys.insert(Bytes::copy_from_slice(key))
        {
            lease.key_bytes += key.len();
            self.attached_bytes += ATTACHED_KEY_OVERHEAD_BYTES + key.len();
        }
    }
}
