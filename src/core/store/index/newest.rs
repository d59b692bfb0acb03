//! [`CacheWarmupTracker`]: finds the newest rows that fit into the cache, to warm the cache of a
//! store that is opened. Their first revision is known only after all rows were read.

use std::collections::VecDeque;

/// The most rows that warm the cache at startup. They cost little beside the scan of all rows.
const WARMUP_ROWS_MAX: usize = 30_000;
const ROWS_PER_GROUP: usize = 1000;
const ROW_GROUPS_MAX: usize = WARMUP_ROWS_MAX / ROWS_PER_GROUP;

/// The sizes of the newest rows that a scan has seen, in groups of consecutive rows.
pub(super) struct CacheWarmupTracker {
    groups: VecDeque<RowGroup>,
    bytes_max: usize,
}

/// The count and total size of consecutive rows, from revision `from` on.
struct RowGroup {
    from: i64,
    rows: usize,
    bytes: usize,
}

impl CacheWarmupTracker {
    /// Creates a tracker for a cache of at most `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> CacheWarmupTracker {
        CacheWarmupTracker { groups: VecDeque::with_capacity(ROW_GROUPS_MAX + 1), bytes_max }
    }

    /// Records the revision and the length in bytes of the next row, in revision order.
    pub(super) fn count_row(&mut self, revision: i64, bytes: usize) {
        let group_bytes = self.bytes_max / ROW_GROUPS_MAX;
        match self.groups.back_mut() {
            Some(group) if group.rows < ROWS_PER_GROUP && group.bytes + bytes <= group_bytes => {
                group.rows += 1;
                group.bytes += bytes;
            }
            _ => self.push_group(RowGroup { from: revision, rows: 1, bytes }),
        }
    }

    /// Adds the rows that another tracker has recorded, which must be of later revisions.
    pub(super) fn append(&mut self, later: CacheWarmupTracker) {
        for group in later.groups {
            self.push_group(group);
        }
    }

    fn push_group(&mut self, group: RowGroup) {
        self.groups.push_back(group);
        if self.groups.len() > ROW_GROUPS_MAX {
            self.groups.pop_front();
        }
    }

    /// Returns the revision from which on the rows fit into `bytes_max`; `None` if no group fits.
    pub(super) fn first_fitting_revision(&self, bytes_max: usize) -> Option<i64> {
        let mut bytes = 0;
        let fits = |group: &&RowGroup| {
            bytes += group.bytes;
            bytes <= bytes_max
        };
        self.groups.iter().rev().take_while(fits).last().map(|group| group.from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_rows_are_those_that_fit() {
        let mut newest = CacheWarmupTracker::new(30_000);
        let mut later = CacheWarmupTracker::new(30_000);
        (1..9901).for_each(|revision| newest.count_row(revision, 100));
        (9901..10_000).for_each(|revision| later.count_row(revision, 100));
        newest.append(later);
        // Whole groups of ten.
        assert_eq!(newest.first_fitting_revision(30_000), Some(9701));
        assert_eq!(newest.first_fitting_revision(15_000), Some(9851));
        assert_eq!(newest.first_fitting_revision(0), None);
    }
}
