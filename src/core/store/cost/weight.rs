//! [`Weight`]: the estimate of a response as programs get it; and the memory of the index.

use super::estimate::Operation;
use super::prices::Cost;
use crate::store::reader::Reader;
use crate::store::schema::{ROW_BYTES, Version};
use kat_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use kat_proto::ids::LeaseId;

/// The memory of a key that has a lease or older versions, besides those.
const RARE_BYTES: usize = 32;
/// So that one key with a long history cannot distort a sample.
const SAMPLED_VERSIONS_MAX: usize = 64;

/// Keys, and the bytes of their rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Keys that are in memory for the answer.
    pub keys: usize,
    /// Bytes of their rows.
    pub bytes: usize,
    /// Keys that are looked at, whether they are answered or not.
    pub looks: usize,
}

impl Weight {
    /// No bound.
    pub const MAX: Weight = Weight { keys: usize::MAX, bytes: usize::MAX, looks: usize::MAX };

    /// Whether any part is at its bound or beyond.
    pub fn reaches(self, max: Weight) -> bool {
        self.keys >= max.keys || self.bytes >= max.bytes || self.looks >= max.looks
    }
}

impl Reader {
    /// Weighs a range, up to a bound. One that is refused weighs nothing.
    pub fn weigh_range(&self, request: &RangeRequest, max: Weight) -> Weight {
        let weigh = |_| self.weigh(Operation::Range(request), max);
        self.view(request.revision).map(weigh).unwrap_or_default()
    }

    /// Weighs a deletion that returns the deleted keys, up to a bound.
    pub fn weigh_deletion(&self, request: &DeleteRangeRequest, max: Weight) -> Weight {
        self.weigh(Operation::Delete(request), max)
    }

    /// Weighs the heavier branch of a txn, up to a bound.
    pub fn weigh_txn(&self, request: &TxnRequest, max: Weight) -> Weight {
        self.weigh(Operation::Txn(request), max)
    }

    /// Weighs the keys of a lease; there are none if it does not exist.
    pub fn weigh_lease(&self, id: LeaseId) -> Weight {
        let (keys, bytes) = self.shared().state.read().leases.size(id);
        Weight { keys, bytes, looks: keys }
    }

    fn weigh(&self, operation: Operation<'_>, max: Weight) -> Weight {
        let steps = max.keys.min(max.bytes).min(max.looks);
        let Cost { held, held_bytes, looks, .. } = self.estimate_within(operation, steps).cost;
        Weight { keys: held.min(max.keys), bytes: held_bytes, looks: looks.min(max.looks) }
    }

    /// Estimates the memory of the index of keys and leases from a sample, in bytes.
    #[doc(hidden)]
    pub fn index_bytes(&self) -> u64 {
        let shared = self.shared();
        let state = shared.state.read();
        let (keyspace, tree) = (&state.keyspace, state.keyspace.tree());
        let sampled = tree.memory(|key| match key.old_versions().min(SAMPLED_VERSIONS_MAX) {
            0 if key.lease() == 0 => 0,
            versions => RARE_BYTES + versions * size_of::<Version>(),
        });
        // Each revision since the compaction has left a version, also where the sample missed it.
        let revisions = usize::try_from(keyspace.revision - state.published.compacted.max(0));
        let versions = revisions.unwrap_or(0).min(keyspace.bytes() / ROW_BYTES);
        let least =
            tree.memory(|_| 0) + versions.saturating_sub(keyspace.len()) * size_of::<Version>();
        (sampled.max(least) + state.leases.memory()) as u64
    }
}
