//! [`Usage`]: whether live keys or their history fill a store, and below which prefixes.
//!
//! An operator whose store is full has to know whether to compact or what to delete.

use std::cmp::Reverse;

use bytes::Bytes;

use super::listing::PrefixRow;
use super::sizes::RangeSize;
use crate::store::reader::Reader;
use crate::store::schema::ROW_OVERHEAD_BYTES;

/// The number of largest prefixes that a summary lists.
const SUMMARY_PREFIXES_MAX: usize = 3;

/// A summary of what fills a store: live keys or history, and below which prefixes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The prefixes whose live keys take the most space, the largest first.
    pub largest: Vec<PrefixSize>,
    /// The bytes of the live keys.
    pub live_bytes: u64,
    /// The bytes that a compaction at the newest revision frees.
    pub history_bytes: u64,
    /// The key or prefix that accounts for more than half of `history_bytes`; empty if there is
    /// none.
    pub history_prefix: Bytes,
}

/// A prefix with the size of its live keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSize {
    /// The common prefix of the keys, or a whole key if that key has fewer parts.
    pub prefix: Bytes,
    /// The encoded size of the keys' newest versions, in bytes.
    pub bytes: u64,
}

impl Reader {
    /// Returns the bytes that a compaction at the newest revision frees, without listing prefixes.
    pub fn history_bytes(&self) -> u64 {
        RangeSize::of_prefix(self.shared_store().state.read().keyspace.tree(), &[]).history
    }

    /// Summarizes the store's space: its live and history bytes, and its largest prefixes.
    pub fn usage(&self) -> Usage {
        let mut listing = self.list_prefixes(&[]);
        let RangeSize { live: live_bytes, history: history_bytes, .. } = listing.total.sums;

        let keys = self.long_histories(&[]).into_iter().map(|long| (long.key, long.bytes));
        let groups = listing.rows.iter().map(|row| (row.prefix.clone(), row.sums.history));
        let most = keys.chain(groups).find(|(_, bytes)| *bytes > history_bytes / 2);
        let history_prefix = most.map(|(prefix, _)| prefix.into()).unwrap_or_default();

        listing.rows.retain(|row| row.sums.keys > 0);
        listing.rows.sort_by_key(|row| Reverse(row.sums.live));
        let size = |PrefixRow { prefix, sums, .. }| PrefixSize {
            prefix: prefix.into(),
            bytes: sums.live - sums.keys * ROW_OVERHEAD_BYTES as u64,
        };
        let largest = listing.rows.into_iter().take(SUMMARY_PREFIXES_MAX).map(size).collect();
        Usage { largest, live_bytes, history_bytes, history_prefix }
    }
}
