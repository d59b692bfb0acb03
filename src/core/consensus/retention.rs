//! [`Retention`]: how much of the log is kept for members that fall behind.
//!
//! Entries that the store has flushed are needed only by other members. A member that lags a little
//! gets entries, which is cheap; a member that lags further gets a snapshot of the whole store.

use std::collections::VecDeque;

/// The maximum bytes of raft log entries that are kept for lagging members. A limit on the number
/// of entries is not enough, because one entry may hold a megabyte.
const RETAINED_LOG_BYTES_MAX: u64 = 256 << 20;
/// The maximum bytes of entries that are kept while a member receives a snapshot and then catches
/// up. Without the entries after the snapshot, it would need another snapshot. The limit covers
/// writes of 15 MB/s during a transfer of 100 GB at 50 MB/s.
pub(crate) const CATCH_UP_LOG_BYTES_MAX: u64 = 32 << 30;
/// The entries kept for other members use at most the disk's free space divided by this number. A
/// full disk would stop the log, whereas lagging members can get a snapshot. The engine may also
/// keep a few files with truncated entries.
const RETENTION_FREE_SPACE_DIVISOR: u64 = 4;
/// The maximum number of store flushes whose log positions are remembered as truncation points.
const FLUSH_POINTS_MAX: usize = 1024;

/// The thresholds for truncating the raft log.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The log is truncated when it has more entries than this: etcd's `--snapshot-count`.
    pub cut_after: u64,
    /// The number of entries that stay after a truncation: etcd's `--snapshot-catchup-entries`.
    pub entries: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { cut_after: 10_000, entries: 5_000 }
    }
}

/// The `(index, term)` of a raft log entry.
type LogPosition = (u64, u64);

/// The log positions at which the store was flushed since the last truncation. The next truncation
/// point is chosen among them.
#[derive(Debug)]
pub(super) struct StoreFlushPoints {
    retention: Retention,
    /// The flush positions in ascending order, each with the log's total appended bytes by then.
    places: VecDeque<(LogPosition, u64)>,
    /// The log's total appended bytes at the last truncation point.
    cut_bytes: u64,
    /// Whether a member has been sent a snapshot, and has not caught up since.
    catches_up: bool,
}

impl StoreFlushPoints {
    pub(super) fn new(retention: Retention) -> StoreFlushPoints {
        StoreFlushPoints { retention, places: VecDeque::new(), cut_bytes: 0, catches_up: false }
    }

    /// Adds a truncation point `retention.entries` before `index`, if no flush is recorded yet and
    /// the point is after the current truncation index `cut`. A restart forgets all points, so a
    /// member that restarts often would otherwise never truncate its log.
    pub(super) fn seed_initial_point(
        &mut self,
        index: u64,
        cut: u64,
        term_of: impl FnOnce(u64) -> Option<u64>,
    ) {
        let earlier = index.saturating_sub(self.retention.entries.max(1));
        if self.places.is_empty()
            && earlier > cut
            && let Some(term) = term_of(earlier)
        {
            self.places.push_back(((earlier, term), self.cut_bytes));
        }
    }

    /// Records that the store was flushed up to the entry `place`. `appended` is the total bytes
    /// ever appended to the log.
    pub(super) fn record_flush(&mut self, place: LogPosition, appended: u64) {
        self.places.push_back((place, appended));
        if self.places.len() > FLUSH_POINTS_MAX {
            self.places.remove(1);
        }
    }

    /// Forgets all flush positions, because a snapshot has replaced the log. `appended` is the
    /// log's total appended bytes.
    pub(super) fn clear(&mut self, appended: u64) {
        self.places.clear();
        self.cut_bytes = appended;
    }

    /// Chooses the `(index, term)` up to which the log is truncated, if a truncation is due. The
    /// entries after the second-newest store flush always stay.
    ///
    /// - `cut` is the current truncation index, and `free` the free bytes of the log's disk.
    /// - `slowest` is the lowest match index of a responding member; `None` without other members.
    /// - `sends_store` is true while a member is receiving a snapshot.
    pub(super) fn take_truncation_point(
        &mut self,
        cut: u64,
        slowest: Option<u64>,
        appended: u64,
        sends_store: bool,
        free: u64,
    ) -> Option<LogPosition> {
        let ((last, _), _) = *self.places.back()?;
        let is_behind = slowest.is_some_and(|slowest| slowest < last);
        // The larger limit applies from the start of a snapshot until no member lags.
        self.catches_up = sends_store || (self.catches_up && is_behind);
        let bytes_max =
            if self.catches_up { CATCH_UP_LOG_BYTES_MAX } else { RETAINED_LOG_BYTES_MAX };
        let bytes_max = bytes_max.min(free / RETENTION_FREE_SPACE_DIVISOR);

        // A position's byte count includes later entries, so the remainder may appear to be 0.
        let is_large = |bytes: u64| free == 0 || appended.saturating_sub(bytes) > bytes_max;
        let is_due =
            last.saturating_sub(cut) > self.retention.cut_after || is_large(self.cut_bytes);
        // Without other members no entry is kept for them, so a truncation is always due.
        if slowest.is_some() && !is_due {
            return None;
        }

        // `needed` is the highest index that may be cut: the slowest member has it, and
        // `retention.entries` entries follow it.
        let kept = last.saturating_sub(self.retention.entries);
        let needed = slowest.map_or(last, |slowest| slowest.min(kept));
        let newest = self.places.len() - 1;
        // Keep what a member needs, unless truncating one position earlier keeps too many bytes.
        let at = (0..newest).rev().find(|&at| {
            let ((index, _), _) = self.places[at];
            let earlier_bytes = if at == 0 { self.cut_bytes } else { self.places[at - 1].1 };
            index <= needed || is_large(earlier_bytes)
        })?;

        let (place, bytes) = self.places[at];
        self.places.drain(..=at);
        self.cut_bytes = bytes;
        (place.0 > cut).then_some(place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns flush positions at `indexes`, for a log with `bytes` bytes per entry.
    fn durable(indexes: &[u64], bytes: u64) -> StoreFlushPoints {
        let mut durable = StoreFlushPoints::new(Retention { cut_after: 100, entries: 50 });
        for index in indexes {
            durable.record_flush((*index, 1), index * bytes);
        }
        durable
    }

    #[test]
    fn a_log_without_free_space_is_cut_also_after_a_late_report() {
        let mut places = durable(&[], 1);
        for index in [10, 20, 20] {
            places.record_flush((index, 1), 20);
        }
        assert_eq!(places.take_truncation_point(1, Some(0), 20, false, 0), Some((20, 1)));
    }

    #[test]
    fn a_log_without_readers_is_cut_where_the_store_was_durable_before() {
        let mut places = durable(&[10, 20, 30], 1);
        assert_eq!(places.take_truncation_point(1, None, 30, false, u64::MAX), Some((20, 1)));
        assert_eq!(places.take_truncation_point(20, None, 30, false, u64::MAX), None);
        places.record_flush((40, 1), 40);
        assert_eq!(places.take_truncation_point(20, None, 40, false, u64::MAX), Some((30, 1)));
    }

    #[test]
    fn entries_stay_for_members_that_are_slow() {
        let mut places = durable(&[20, 60, 100], 1);
        assert_eq!(
            places.take_truncation_point(1, Some(100), 100, false, u64::MAX),
            None,
            "it is short"
        );
        places.record_flush((140, 1), 140);
        assert_eq!(
            places.take_truncation_point(1, Some(30), 140, false, u64::MAX),
            Some((20, 1)),
            "a member needs the rest"
        );
        assert_eq!(
            places.take_truncation_point(20, Some(140), 140, false, u64::MAX),
            Some((60, 1))
        );
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_member_that_needs_too_much_gets_the_store_instead() {
        let cut = |sends_store| {
            durable(&[100, 200, 300, 400], MIB).take_truncation_point(
                1,
                Some(5),
                400 * MIB,
                sends_store,
                u64::MAX,
            )
        };
        assert_eq!(cut(true), None, "it receives the store");
        assert_eq!(cut(false), Some((200, 1)));
    }

    #[test]
    fn entries_behind_the_store_stay_until_its_receiver_has_caught_up() {
        let mut places = durable(&[100, 200, 300, 400], MIB);
        assert_eq!(
            places.take_truncation_point(1, Some(100), 400 * MIB, true, u64::MAX),
            Some((100, 1))
        );
        places.record_flush((500, 1), 500 * MIB);
        assert_eq!(
            places.take_truncation_point(100, Some(150), 500 * MIB, false, u64::MAX),
            None,
            "it needs the rest"
        );
        places.record_flush((600, 1), 600 * MIB);
        assert_eq!(
            places.take_truncation_point(100, Some(600), 600 * MIB, false, u64::MAX),
            Some((500, 1))
        );
        places.record_flush((900, 1), 900 * MIB);
        let cut = places.take_truncation_point(500, Some(510), 900 * MIB, false, u64::MAX);
        assert_eq!(cut, Some((600, 1)), "it falls behind anew");
    }

    #[test]
    fn a_disk_that_is_nearly_full_keeps_little_for_slow_members() {
        let cut = |slowest, free| {
            let mut places = durable(&[100, 200, 300, 400], MIB);
            places.take_truncation_point(1, slowest, 400 * MIB, true, free)
        };
        assert_eq!(cut(Some(5), 4 << 30), None);
        assert_eq!(cut(Some(5), 800 * MIB), Some((200, 1)));
        assert_eq!(cut(Some(5), 0), cut(None, 0), "the slow member gets the store");
    }

    #[test]
    fn what_the_log_had_at_the_start_counts_too() {
        let mut places = StoreFlushPoints::new(Retention::default());
        places.record_flush((200, 1), 200 * MIB);
        places.record_flush((210, 1), 201 * MIB);
        assert_eq!(places.take_truncation_point(1, Some(5), 201 * MIB, false, u64::MAX), None);
        assert_eq!(
            places.take_truncation_point(1, Some(5), 201 * MIB, false, 100 * MIB),
            Some((200, 1))
        );
        places.record_flush((220, 1), 202 * MIB);
        assert_eq!(places.take_truncation_point(200, Some(5), 202 * MIB, false, 100 * MIB), None);
    }

    #[test]
    fn the_log_of_a_member_that_restarts_before_each_flush_stays_short() {
        for slowest in [None, Some(u64::MAX)] {
            let mut cut = 1;
            for index in (10..2000).step_by(10) {
                let mut places = durable(&[], 1);
                places.seed_initial_point(index, cut, |_| Some(1));
                places.record_flush((index, 1), index - cut);
                let place =
                    places.take_truncation_point(cut, slowest, index - cut, false, u64::MAX);
                cut = place.map_or(cut, |(index, _)| index);
                assert!(index - cut <= 100 && (cut == 1 || index - cut >= 50), "{cut}..{index}");
            }
        }
    }
}
