//! [`SubtreeSummary`] and [`QuotaBytes`]: the totals that a branch keeps for each of its children.

use std::ops::{Add, Sub};

/// The bytes that rows count against the quota, live and history, or a change of those bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaBytes {
    /// The bytes of the newest versions of live keys.
    pub(crate) live: i64,
    /// The bytes of older versions and of deletions.
    pub(crate) history: i64,
}

impl QuotaBytes {
    /// Returns the live bytes plus the history bytes.
    pub(crate) fn total(self) -> i64 {
        self.live + self.history
    }
}

impl Add for QuotaBytes {
    type Output = QuotaBytes;

    fn add(self, other: QuotaBytes) -> QuotaBytes {
        QuotaBytes { live: self.live + other.live, history: self.history + other.history }
    }
}

impl Sub for QuotaBytes {
    type Output = QuotaBytes;

    fn sub(self, other: QuotaBytes) -> QuotaBytes {
        QuotaBytes { live: self.live - other.live, history: self.history - other.history }
    }
}

/// A branch's totals for one child's subtree. A write changes all fields, so they are kept
/// together.
#[derive(Clone, Copy)]
pub(super) struct SubtreeSummary {
    pub(super) marked: usize,
    /// An upper bound for the revision of the last change in the subtree.
    pub(super) stamp: i64,
    pub(super) held: QuotaBytes,
}

impl SubtreeSummary {
    pub(super) const EMPTY: SubtreeSummary =
        SubtreeSummary { marked: 0, stamp: i64::MIN, held: QuotaBytes { live: 0, history: 0 } };

    pub(super) fn combine(self, other: SubtreeSummary) -> SubtreeSummary {
        let marked = self.marked + other.marked;
        let held = self.held + other.held;
        SubtreeSummary { marked, stamp: self.stamp.max(other.stamp), held }
    }
}
