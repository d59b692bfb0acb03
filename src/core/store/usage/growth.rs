//! [`SizeSample`]: the sizes of a store at one time, with which a later size of any prefix can be
//! compared.
//!
//! A sample has the bytes before each of a bounded number of keys: the bounds of the largest
//! groups, and keys at even distances. The earlier size of a range is exact if the sample has its
//! bounds. Otherwise it lies between the sizes of the next smaller and the next larger range.

use super::listing::{PrefixRow, list_child_prefixes, list_top_level_prefixes, visit_sampled_keys};
use super::sizes::RangeSize;
use crate::store::index::tree::QuotaBytes;
use crate::store::key_range::key_successor;
use crate::store::reader::Reader;

/// The step limit of a size sample's scans over top-level prefixes and over keys.
/// `CHILD_WALK_STEPS` limits the scan below each of the `EXPANDED_PREFIXES_MAX` largest prefixes.
const SAMPLE_WALK_STEPS: i64 = 256;
const CHILD_WALK_STEPS: i64 = 32;
const EXPANDED_PREFIXES_MAX: usize = 8;
/// The length to which sampled keys are cut. A sample has at most about 4,000 keys, and takes less
/// than 700 KiB.
const SAMPLED_KEY_BYTES_MAX: usize = 128;

/// The cumulative size of a store at sampled keys, from which a prefix's later growth is computed.
#[derive(Debug)]
pub struct SizeSample {
    /// Each sampled key with the bytes of all keys before it. Sorted, and beginning with the empty
    /// key.
    points: Vec<(Box<[u8]>, u64)>,
    total: u64,
}

/// The change in a prefix's size since a sample was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The change of the prefix's live plus history bytes. If it is an estimate, it is the smallest
    /// change that is consistent with the sample.
    pub bytes: i64,
    /// Whether `bytes` is an estimate, because the sample lacks a bound of the prefix's range.
    pub is_estimate: bool,
}

impl SizeSample {
    /// Takes a sample of the store's sizes, holding the lock only for short steps.
    pub fn of(reader: &Reader) -> SizeSample {
        let shared = reader.shared_store();

        // The sampled keys are the bounds of the measured ranges. The first is the empty key.
        let mut keys = vec![Box::<[u8]>::default()];
        let mut add = |key: &[u8]| keys.push(key[..key.len().min(SAMPLED_KEY_BYTES_MAX)].into());

        let groups = list_top_level_prefixes(&shared, SAMPLE_WALK_STEPS).rows;
        let parents = groups.iter().filter(|row| !row.is_key).take(EXPANDED_PREFIXES_MAX);
        let children = parents
            .flat_map(|row| list_child_prefixes(&shared, &row.prefix, CHILD_WALK_STEPS).rows);
        for row in children.chain(groups.iter().cloned()) {
            add(&row.prefix);
            add(&row.range_end().unwrap_or_default());
        }

        visit_sampled_keys(&shared, &[], SAMPLE_WALK_STEPS, QuotaBytes::total, |_, key, _| {
            let next = key_successor(key);
            add(key);
            add(&next);
            Some(next.into())
        });
        keys.sort_unstable();
        keys.dedup();

        // Each range is measured at one moment, so a write meanwhile shifts no other range.
        let mut total = 0;
        let mut before = Vec::with_capacity(keys.len());
        for (at, key) in keys.iter().enumerate() {
            before.push(total);
            let end = keys.get(at + 1).map(|end| &**end);
            total += RangeSize::of_range(shared.state.read().keyspace.tree(), key, end).bytes();
        }
        SizeSample { points: keys.into_iter().zip(before).collect(), total }
    }

    /// Returns how much the prefix or key of `row` has grown since the sample was taken.
    pub fn growth(&self, row: &PrefixRow) -> Growth {
        let (from_min, from_max) = self.bytes_before_key(&row.prefix);
        let (to_min, to_max) = match row.range_end() {
            Some(end) => self.bytes_before_key(&end),
            None => (self.total, self.total),
        };

        // The earlier size lies between these bounds.
        let least = to_min.saturating_sub(from_max);
        let most = to_max - from_min;
        let now = row.sums.bytes();
        let bytes = now.cast_signed() - now.clamp(least, most).cast_signed();
        Growth { bytes, is_estimate: least != most }
    }

    /// Returns a lower and an upper bound for the bytes that sorted before `key` at the sample's
    /// time.
    fn bytes_before_key(&self, key: &[u8]) -> (u64, u64) {
        match self.points.binary_search_by(|(point, _)| (**point).cmp(key)) {
            Ok(at) => (self.points[at].1, self.points[at].1),
            Err(at) => (self.points[at - 1].1, self.points.get(at).map_or(self.total, |it| it.1)),
        }
    }
}
