//! [`Usage`]: whether live keys or their history fill a store, and below which prefixes.
//!
//! An operator whose store is full has to know whether to compact or what to delete.

use std::cmp::Reverse;

use bytes::Bytes;

use super::listing::PrefixRow;
use super::sizes::Sums;
use crate::store::reader::Reader;
use crate::store::schema::ROW_BYTES;

/// How many prefixes are returned.
const LARGEST: usize = 3;

/// The contents of a store, in short.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The prefixes whose live keys take the most space, the largest first.
    pub largest: Vec<PrefixSize>,
    /// The bytes of the live keys.
    pub live_bytes: u64,
    /// The bytes that a compaction at the newest revision frees.
    pub history_bytes: u64,
    /// The key or the prefix that has half of those or more; empty if there is none.
    pub history_prefix: Bytes,
}

/// Live keys that begin alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSize {
    /// How they begin. It is a whole key if that has fewer parts.
    pub prefix: Bytes,
    /// What the newest versions of these keys take.
    pub bytes: u64,
}

impl Reader {
    /// The prefixes whose live keys take the most space, the largest first.
    pub fn largest_prefixes(&self) -> Vec<PrefixSize> {
        self.usage().largest
    }

    /// The bytes that a compaction at the newest revision frees. It lists no prefixes.
    #[doc(hidden)]
    pub fn history_bytes(&self) -> u64 {
        Sums::of_prefix(self.shared().state.read().keyspace.tree(), &[]).history
    }

    /// The largest prefixes, and the size of the history.
    #[doc(hidden)]
    pub fn usage(&self) -> Usage {
        let mut listing = self.list_prefixes(&[]);
        let Sums { live: live_bytes, history: history_bytes, .. } = listing.total.sums;
        let keys = self.long_histories(&[]).into_iter().map(|it| (it.key, it.bytes));
        let groups = listing.rows.iter().map(|row| (row.prefix.clone(), row.sums.history));
        let most = keys.chain(groups).find(|(_, bytes)| *bytes > history_bytes / 2);
        let history_prefix = most.map(|(prefix, _)| prefix.into()).unwrap_or_default();
        listing.rows.retain(|row| row.sums.keys > 0);
        listing.rows.sort_by_key(|row| Reverse(row.sums.live));
        let size = |PrefixRow { prefix, sums, .. }| PrefixSize {
            prefix: prefix.into(),
            bytes: sums.live - sums.keys * ROW_BYTES as u64,
        };
        let largest = listing.rows.into_iter().take(LARGEST).map(size).collect();
        Usage { largest, live_bytes, history_bytes, history_prefix }
    }
}
