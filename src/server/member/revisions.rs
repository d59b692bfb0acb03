//! Chooses the revision at which a cluster continues after it has lost writes.
//!
//! A watcher that resumes must get `compacted`, so the revision must exceed every revision that
//! clients have seen. No record of the highest one may survive, and the same snapshot can be
//! restored twice. So the revision is derived from the clock. It stays below 10^14, from which Lua
//! clients round it.

use jiff::Timestamp;

/// The time at which the clock-derived revision is zero: 2026-01-01, in seconds since 1970.
const REVISION_EPOCH_UNIX_SECONDS: i64 = 1_767_225_600;
/// The rate at which the clock-derived revision grows: more than a cluster writes on average.
const CLOCK_REVISIONS_PER_SECOND: i64 = 10_000;
/// The number by which the store's revision is raised if the clock-derived revision is not above
/// it. It is also the minimum increase for a store whose revision was never raised.
const FALLBACK_REVISION_BUMP: i64 = 1_000_000_000;
const CLOCK_REVISION_MAX: i64 = 10_i64.pow(13);

/// Returns the revision at which a cluster continues after it has lost writes, as in a restore. The
/// result is derived from the time `now`, so that it exceeds every revision that clients have seen,
/// and is always above the store's `revision`.
pub fn revision_after_loss(revision: i64, now: Timestamp) -> i64 {
    let clocked = ((now.as_second() - REVISION_EPOCH_UNIX_SECONDS) * CLOCK_REVISIONS_PER_SECOND)
        .min(CLOCK_REVISION_MAX);
    match revision.max(2 * FALLBACK_REVISION_BUMP) < clocked {
        true => clocked,
        false => revision.saturating_add(FALLBACK_REVISION_BUMP),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_continues_above_the_writes_since_the_last_one() {
        let at = |seconds| {
            Timestamp::from_second(REVISION_EPOCH_UNIX_SECONDS + 30_000_000 + seconds).unwrap()
        };
        let first = revision_after_loss(7, at(0));
        for restored in [7, first, first + 500] {
            assert!(revision_after_loss(restored, at(60)) > first + 60 * 9000);
        }
        assert_eq!(
            revision_after_loss(first, Timestamp::UNIX_EPOCH),
            first + FALLBACK_REVISION_BUMP
        );
        assert_eq!(revision_after_loss(7, Timestamp::MAX), CLOCK_REVISION_MAX);
    }
}
