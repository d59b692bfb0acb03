//! [`Witness`]: compares the history of a stale store with that of a newer one, without a snapshot.
//!
//! A compaction removes the writes of old revisions, but not the keys that those writes have left.
//! So the stores are compared by the older store's last write, and by the keys that the newer store
//! still has from earlier revisions. As for a snapshot (`trust.rs`), only a difference counts:
//! under Kubernetes, the last writes are soon overwritten and compacted.

use std::collections::BTreeSet;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::replica::Replica;
use super::trust::writes_at_revision;
use crate::store::Reader;
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::mvccpb::KeyValue;

/// The number of most recent revisions whose keys are checksummed to compare two stores' histories.
const WITNESS_REVISIONS_MAX: i64 = 1000;

/// Checksums of what a store still has of the writes up to a revision. Comparing the witnesses of
/// two stores shows whether they share a history.
#[derive(Debug, Serialize, Deserialize)]
pub struct Witness {
    /// The checksum of the writes at the compared revision; `None` if some may have been compacted.
    writes: Option<u32>,
    /// The modification revision and checksum of each key that the last `WITNESS_REVISIONS_MAX`
    /// revisions wrote.
    keys: BTreeSet<(i64, u32)>,
}

impl Witness {
    /// Computes the checksums of a store's writes up to `revision`; `None` if a read fails.
    fn from_store(reader: &Reader, revision: i64) -> Option<Witness> {
        // This store lacks the revision, so it reports the checksum of no writes.
        if reader.revision() < revision {
            return Some(Witness { writes: Some(0), keys: BTreeSet::new() });
        }

        // A compacted revision cannot be read, so the keys come from the oldest one that can.
        let at = RangeRequest {
            revision: revision.max(reader.compact_revision()),
            ..RangeRequest::default()
        };
        let recent = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            keys_only: true,
            min_mod_revision: (revision - WITNESS_REVISIONS_MAX).max(1),
            max_mod_revision: revision,
            ..at.clone()
        };

        let mut keys = BTreeSet::new();
        for kv in reader.range(&recent).ok()?.kvs {
            let kv = if kv.mod_revision == revision {
                // The listing has no values, so the keys of the last write are read again.
                reader.range(&RangeRequest { key: kv.key, ..at.clone() }).ok()?.kvs.pop()?
            } else {
                KeyValue { lease: 0, ..kv }
            };
            keys.insert((kv.mod_revision, crc32c(&kv.encode_to_vec())));
        }

        // The ignored flag says whether the write is a deletion.
        let add = |sum, (_, kv): &(bool, KeyValue)| crc32c_append(sum, &kv.encode_to_vec());
        let writes = writes_at_revision(reader, revision).map(|writes| writes.iter().fold(0, add));
        Some(Witness { writes, keys })
    }

    /// Whether the store with the checksums `newer` is known to have another history.
    fn is_contradicted_by(&self, newer: &Witness) -> bool {
        // A store with the same history has also applied this store's compactions.
        let writes_differ = newer.writes.is_some() && newer.writes != self.writes;
        writes_differ || !newer.keys.is_subset(&self.keys)
    }
}

impl Replica {
    /// Returns checksums of what the store still has of the writes up to `revision`; `None` if the
    /// store cannot be read. This blocks.
    pub fn witness(&self, revision: i64) -> Option<Witness> {
        self.read_whole(|reader| Witness::from_store(reader, revision.max(1))).ok().flatten()
    }

    /// Returns whether the stores of members that are ahead continue the history of this store,
    /// which ends at `revision`. `newer` has their checksums. A mismatch is recorded as a forked
    /// history. This blocks.
    pub fn is_continued_by(&self, newer: &[Witness], revision: i64) -> bool {
        let Some(own) = self.witness(revision) else { return false };
        if newer.iter().any(|it| own.is_contradicted_by(it)) {
            self.shared_state().scrubs.set_forked(true);
        }
        !newer.is_empty() && !self.is_forked() && self.reader().revision() == revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_difference_contradicts_a_history() {
        let own = Witness { writes: Some(7), keys: [(8, 1), (9, 2)].into() };
        for (writes, keys, verdict) in [
            (Some(7), &[(8, 1), (9, 2)][..], false),
            (None, &[(9, 2)], false),
            (None, &[(8, 1)], false),
            (None, &[], false),
            (Some(6), &[], true),
            (Some(7), &[(8, 3), (9, 2)], true),
        ] {
            let newer = Witness { writes, keys: keys.iter().copied().collect() };
            assert_eq!(own.is_contradicted_by(&newer), verdict, "{newer:?}");
        }
    }

    #[test]
    fn a_store_that_lacks_the_last_compaction_has_another_history() {
        let compacted = Witness { writes: None, keys: [(9, 2)].into() };
        // A store that has not reached the revision sends `Some(0)`.
        for (writes, verdict) in [(None, false), (Some(0), true), (Some(7), true)] {
            let newer = Witness { writes, keys: BTreeSet::new() };
            assert_eq!(compacted.is_contradicted_by(&newer), verdict, "{newer:?}");
        }
    }
}
