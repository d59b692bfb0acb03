//! [`RangeSize`]: the size of a range of keys.

use super::group::prefix_range_end;
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::{QuotaBytes, Tree};

/// The smallest key that a client can write. Only the empty key sorts before it, and a restore that
/// raises the revision leaves a row with that key.
pub(super) const SMALLEST_CLIENT_KEY: &[u8] = &[0];

/// The number of keys in a range, and the bytes that they count against the quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSize {
    /// The number of live keys.
    pub keys: u64,
    /// The bytes of the live keys' newest versions.
    pub live: u64,
    /// Bytes of older versions and of deletions, which a compaction frees.
    pub history: u64,
}

impl RangeSize {
    /// Returns the live bytes plus the history bytes.
    pub fn bytes(self) -> u64 {
        self.live + self.history
    }

    pub(super) fn of_range(tree: &Tree<KeyIndex>, from: &[u8], to: Option<&[u8]>) -> RangeSize {
        let (keys, QuotaBytes { live, history }) =
            tree.range_totals(from.max(SMALLEST_CLIENT_KEY), to);
        RangeSize { keys: keys as u64, live: live.unsigned_abs(), history: history.unsigned_abs() }
    }

    pub(super) fn of_prefix(tree: &Tree<KeyIndex>, prefix: &[u8]) -> RangeSize {
        RangeSize::of_range(tree, prefix, prefix_range_end(prefix).as_deref())
    }
}
