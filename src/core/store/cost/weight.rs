//! [`Weight`]: the public estimate of a response's size. Also estimates the memory of the index.

use super::estimate::Operation;
use super::prices::Cost;
use crate::store::reader::Reader;
use crate::store::schema::{ROW_OVERHEAD_BYTES, Version};
use kat_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use kat_proto::ids::LeaseId;

/// The extra index memory of a key that has a lease or older versions, without those versions.
const KEY_EXTRAS_BYTES: usize = 32;
/// The most old versions counted per sampled key when the index's memory is estimated, so that one
/// long history cannot distort the estimate.
const SAMPLED_VERSIONS_MAX: usize = 64;

/// The estimated size of a response, in keys and bytes, and the keys visited to produce it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// The number of keys held in memory for the response.
    pub keys: usize,
    /// The bytes of the rows held in memory for the response.
    pub bytes: usize,
    /// The number of keys visited, whether or not they are in the response.
    pub looks: usize,
}

impl Weight {
    /// A limit that no request reaches.
    pub const MAX: Weight = Weight { keys: usize::MAX, bytes: usize::MAX, looks: usize::MAX };

    /// Returns whether any field is at or above its limit in `max`.
    pub fn reaches(self, max: Weight) -> bool {
        self.keys >= max.keys || self.bytes >= max.bytes || self.looks >= max.looks
    }
}

impl Reader {
    /// Estimates the size of a range's response, up to the limit `max`. Returns zero if the range's
    /// revision is compacted or in the future.
    pub fn weigh_range(&self, request: &RangeRequest, max: Weight) -> Weight {
        match self.pin_revision(request.revision) {
            Ok(_view) => self.estimate_response_size(Operation::Range(request), max),
            Err(_) => Weight::default(),
        }
    }

    /// Estimates the size of the response to a deletion with `prev_kv`, up to the limit `max`.
    pub fn weigh_deletion(&self, request: &DeleteRangeRequest, max: Weight) -> Weight {
        self.estimate_response_size(Operation::Delete(request), max)
    }

    /// Estimates the response size of a txn's heavier branch, up to the limit `max`.
    pub fn weigh_txn(&self, request: &TxnRequest, max: Weight) -> Weight {
        self.estimate_response_size(Operation::Txn(request), max)
    }

    /// Returns the number and size of a lease's keys; zero if the lease does not exist.
    pub fn weigh_lease(&self, id: LeaseId) -> Weight {
        let (keys, bytes) = self.shared_store().state.read().leases.key_count_and_bytes(id);
        Weight { keys, bytes, looks: keys }
    }

    fn estimate_response_size(&self, operation: Operation<'_>, max: Weight) -> Weight {
        let steps = max.keys.min(max.bytes).min(max.looks);
        let Cost { held, held_bytes, looks, .. } = self.estimate_within(operation, steps).cost;
        Weight { keys: held.min(max.keys), bytes: held_bytes, looks: looks.min(max.looks) }
    }

    /// Estimates the memory of the index of keys and leases from a sample, in bytes.
    pub fn index_bytes(&self) -> u64 {
        let shared = self.shared_store();
        let state = shared.state.read();
        let keyspace = &state.keyspace;
        let tree = state.keyspace.tree();
        let sampled = tree.estimate_memory_bytes(|key| {
            match key.old_version_count().min(SAMPLED_VERSIONS_MAX) {
                0 if key.lease() == 0 => 0,
                versions => KEY_EXTRAS_BYTES + versions * size_of::<Version>(),
            }
        });

        // Each revision since the compaction has left a version, also where the sample missed it.
        let revisions = usize::try_from(keyspace.revision - state.published.compacted.max(0));
        let versions = revisions.unwrap_or(0).min(keyspace.quota_bytes() / ROW_OVERHEAD_BYTES);
        let least = tree.estimate_memory_bytes(|_| 0)
            + versions.saturating_sub(keyspace.live_key_count()) * size_of::<Version>();
        (sampled.max(least) + state.leases.memory_bytes()) as u64
    }
}
