//! [`Retention`]: how much of the log is kept for members that fall behind.
//!
//! What the store holds durably is needed by other members alone. One that is a little
//! behind gets entries, which is cheap; one that is further behind gets the whole store.

use std::collections::VecDeque;

/// Bytes of entries that are kept at most for other members. Their number says little: one
/// entry may hold a megabyte.
const BYTES_MAX: u64 = 256 << 20;
/// The same from when a member receives the whole store until it has caught up: it needs the
/// entries behind the store, or else it would receive the store again. That is 15 MB a second
/// for as long as 100 GB take at 50 MB a second.
pub(crate) const BYTES_MAX_FOR_STORE: u64 = 32 << 30;
/// The entries kept for other members take no more than this part of what the disk has left.
/// Without space the log could not go on, and the other members can receive the store.
/// The engine may keep a few files with entries before the cut besides.
const PART_OF_FREE_BYTES: u64 = 4;
/// Places that are remembered. Beyond, the log is cut at fewer of them.
const PLACES_MAX: usize = 1024;

/// When the log is cut, and how much of it stays.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The log is cut when it has more entries than this: etcd's `--snapshot-count`.
    pub cut_after: u64,
    /// Entries that stay: etcd's `--snapshot-catchup-entries`.
    pub entries: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { cut_after: 10_000, entries: 5_000 }
    }
}

/// Index and term of an entry.
type Place = (u64, u64);

/// The places up to which the store was durable, ascending, since the last cut.
#[derive(Debug)]
pub(super) struct Durable {
    retention: Retention,
    /// Each with the bytes that had been appended by then.
    places: VecDeque<(Place, u64)>,
    /// The bytes that had been appended up to the last cut.
    cut_bytes: u64,
    /// Whether a member has received the whole store, and has not caught up since.
    catches_up: bool,
}

impl Durable {
    pub(super) fn new(retention: Retention) -> Durable {
        Durable { retention, places: VecDeque::new(), cut_bytes: 0, catches_up: false }
    }

    /// Precedes the first place, at `index`, with the one before the entries that stay. A restart
    /// forgets all places, so the log of a member that restarts often would never be cut.
    pub(super) fn seed(&mut self, index: u64, cut: u64, term_of: impl FnOnce(u64) -> Option<u64>) {
        let earlier = index.saturating_sub(self.retention.entries.max(1));
        if self.places.is_empty()
            && earlier > cut
            && let Some(term) = term_of(earlier)
        {
            self.places.push_back(((earlier, term), self.cut_bytes));
        }
    }

    /// The store is durable up to a place.
    pub(super) fn push(&mut self, place: Place, appended: u64) {
        self.places.push_back((place, appended));
        if self.places.len() > PLACES_MAX {
            self.places.remove(1);
        }
    }

    /// The log begins anew, behind so many appended bytes.
    pub(super) fn clear(&mut self, appended: u64) {
        self.places.clear();
        self.cut_bytes = appended;
    }

    /// Where to cut a log that is cut at `cut` now, and whose disk has `free` bytes left.
    /// `slowest` is what the slowest member has that answers; `None` if there is no other
    /// member. `sends_store` tells whether a member receives the whole store. At least what
    /// came since the last place but one stays.
    pub(super) fn take_cut(
        &mut self,
        cut: u64,
        slowest: Option<u64>,
        appended: u64,
        sends_store: bool,
        free: u64,
    ) -> Option<Place> {
        let ((last, _), _) = *self.places.back()?;
        let is_behind = slowest.is_some_and(|slowest| slowest < last);
        self.catches_up = sends_store || (self.catches_up && is_behind);
        let bytes_max = if self.catches_up { BYTES_MAX_FOR_STORE } else { BYTES_MAX };
        let bytes_max = bytes_max.min(free / PART_OF_FREE_BYTES);
        // The bytes of a place include those of later entries, so none may seem to be left.
        let is_large = |bytes: u64| free == 0 || appended.saturating_sub(bytes) > bytes_max;
        let is_due =
            last.saturating_sub(cut) > self.retention.cut_after || is_large(self.cut_bytes);
        if slowest.is_some() && !is_due {
            return None;
        }
        let kept = last.saturating_sub(self.retention.entries);
        let needed = slowest.map_or(last, |slowest| slowest.min(kept));
        let newest = self.places.len() - 1;
        // Behind what a member needs, unless too much stays with a cut one place earlier.
        let at = (0..newest).rev().find(|at| {
            let earlier = at.checked_sub(1).map_or(self.cut_bytes, |at| self.places[at].1);
            self.places[*at].0.0 <= needed || is_large(earlier)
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

    /// A store that was durable at each of these indexes, with so many bytes an entry.
    fn durable(indexes: &[u64], bytes: u64) -> Durable {
        let mut durable = Durable::new(Retention { cut_after: 100, entries: 50 });
        for index in indexes {
            durable.push((*index, 1), index * bytes);
        }
        durable
    }

    #[test]
    fn a_log_without_free_space_is_cut_also_after_a_late_report() {
        let mut places = durable(&[], 1);
        for index in [10, 20, 20] {
            places.push((index, 1), 20);
        }
        assert_eq!(places.take_cut(1, Some(0), 20, false, 0), Some((20, 1)));
    }

    #[test]
    fn a_log_without_readers_is_cut_where_the_store_was_durable_before() {
        let mut places = durable(&[10, 20, 30], 1);
        assert_eq!(places.take_cut(1, None, 30, false, u64::MAX), Some((20, 1)));
        assert_eq!(places.take_cut(20, None, 30, false, u64::MAX), None);
        places.push((40, 1), 40);
        assert_eq!(places.take_cut(20, None, 40, false, u64::MAX), Some((30, 1)));
    }

    #[test]
    fn entries_stay_for_members_that_are_slow() {
        let mut places = durable(&[20, 60, 100], 1);
        assert_eq!(places.take_cut(1, Some(100), 100, false, u64::MAX), None, "it is short");
        places.push((140, 1), 140);
        assert_eq!(
            places.take_cut(1, Some(30), 140, false, u64::MAX),
            Some((20, 1)),
            "a member needs the rest"
        );
        assert_eq!(places.take_cut(20, Some(140), 140, false, u64::MAX), Some((60, 1)));
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_member_that_needs_too_much_gets_the_store_instead() {
        let cut = |sends_store| {
            durable(&[100, 200, 300, 400], MIB).take_cut(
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
        assert_eq!(places.take_cut(1, Some(100), 400 * MIB, true, u64::MAX), Some((100, 1)));
        places.push((500, 1), 500 * MIB);
        assert_eq!(
            places.take_cut(100, Some(150), 500 * MIB, false, u64::MAX),
            None,
            "it needs the rest"
        );
        places.push((600, 1), 600 * MIB);
        assert_eq!(places.take_cut(100, Some(600), 600 * MIB, false, u64::MAX), Some((500, 1)));
        places.push((900, 1), 900 * MIB);
        let cut = places.take_cut(500, Some(510), 900 * MIB, false, u64::MAX);
        assert_eq!(cut, Some((600, 1)), "it falls behind anew");
    }

    #[test]
    fn a_disk_that_is_nearly_full_keeps_little_for_slow_members() {
        let cut = |slowest, free| {
            let mut places = durable(&[100, 200, 300, 400], MIB);
            places.take_cut(1, slowest, 400 * MIB, true, free)
        };
        assert_eq!(cut(Some(5), 4 << 30), None);
        assert_eq!(cut(Some(5), 800 * MIB), Some((200, 1)));
        assert_eq!(cut(Some(5), 0), cut(None, 0), "the slow member gets the store");
    }

    #[test]
    fn what_the_log_had_at_the_start_counts_too() {
        let mut places = Durable::new(Retention::default());
        places.push((200, 1), 200 * MIB);
        places.push((210, 1), 201 * MIB);
        assert_eq!(places.take_cut(1, Some(5), 201 * MIB, false, u64::MAX), None);
        assert_eq!(places.take_cut(1, Some(5), 201 * MIB, false, 100 * MIB), Some((200, 1)));
        places.push((220, 1), 202 * MIB);
        assert_eq!(places.take_cut(200, Some(5), 202 * MIB, false, 100 * MIB), None);
    }

    #[test]
    fn the_log_of_a_member_that_restarts_before_each_flush_stays_short() {
        for slowest in [None, Some(u64::MAX)] {
            let mut cut = 1;
            for index in (10..2000).step_by(10) {
                let mut places = durable(&[], 1);
                places.seed(index, cut, |_| Some(1));
                places.push((index, 1), index - cut);
                let place = places.take_cut(cut, slowest, index - cut, false, u64::MAX);
                cut = place.map_or(cut, |(index, _)| index);
                assert!(index - cut <= 100 && (cut == 1 || index - cut >= 50), "{cut}..{index}");
            }
        }
    }
}
