//! [`RevisionPins`]: the revisions that readers use, which a purge must respect.
//!
//! There are two kinds of reader. A *view* lasts for one step of the server's own work, and a purge
//! waits for it. A *list* is a range response that is read while it is sent. It lasts as long as
//! its client takes to receive it, which may be forever, so a purge does not wait: the purge keeps
//! the rows that the list has yet to send, and deletes all others. A list therefore costs at most
//! one row for each key that was alive at its revision, however much is written since.

use std::collections::BTreeMap;

/// The most revisions for which a purge keeps the rows of unfinished range responses. Beyond this
/// limit, the responses at the oldest revisions fail.
const RESPONSE_REVISIONS_MAX: usize = 16;

/// The revisions that reads in progress have pinned against a purge.
#[derive(Default)]
pub(super) struct RevisionPins {
    /// The number of short, internal reads (views) in progress at each revision.
    views: BTreeMap<i64, usize>,
    lists: BTreeMap<i64, ResponsePins>,
}

/// The unfinished range responses (lists) at one revision.
#[derive(Default)]
struct ResponsePins {
    count: usize,
    /// The number of the responses that are reading rows at this moment.
    reading: usize,
    /// Whether no response at this revision has read rows since the last purge began.
    is_idle: bool,
}

impl RevisionPins {
    /// Pins revision `at` for a short, internal read. A purge beyond that revision waits until the
    /// pin is released.
    pub(super) fn pin_for_view(&mut self, at: i64) {
        *self.views.entry(at).or_default() += 1;
    }

    /// Releases a short, internal read's pin of revision `at`.
    pub(super) fn unpin_for_view(&mut self, at: i64) {
        let count = self.views.get_mut(&at).expect("it was added");
        *count -= 1;
        if *count == 0 {
            self.views.remove(&at);
        }
    }

    /// Pins revision `at` for a range response that is being sent. The caller must still hold a
    /// `View` of that revision.
    pub(super) fn pin_for_response(&mut self, at: i64) {
        assert!(self.views.contains_key(&at), "the rows of a list exist when it begins");
        let lists = self.lists.entry(at).or_default();
        lists.count += 1;
        lists.is_idle = false;
    }

    /// Releases a range response's pin of revision `at`, unless a purge has already dropped the
    /// pin.
    pub(super) fn unpin_for_response(&mut self, at: i64) {
        let Some(lists) = self.lists.get_mut(&at) else { return };
        lists.count -= 1;
        if lists.count == 0 {
            self.lists.remove(&at);
        }
    }

    /// Records that a range response begins to read rows at revision `at`. Returns false if a purge
    /// has dropped its pin.
    pub(super) fn begin_response_read(&mut self, at: i64) -> bool {
        let Some(lists) = self.lists.get_mut(&at) else { return false };
        lists.reading += 1;
        lists.is_idle = false;
        true
    }

    /// Ends a read that `begin_response_read` began. Between the two calls, no purge drops the pin.
    pub(super) fn end_response_read(&mut self, at: i64) {
        self.lists.get_mut(&at).expect("a list that reads keeps its rows").reading -= 1;
    }

    /// Begins a purge up to the compact revision `to`. Returns the older revisions whose rows must
    /// stay, in ascending order, or `None` while a view pins an older revision.
    ///
    /// - Later readers use the compact revision or a newer one, so the result holds for the whole
    ///   purge.
    /// - If space is short, range responses that have not read since the previous purge lose their
    ///   rows.
    pub(super) fn begin_purge(&mut self, to: i64, is_space_short: bool) -> Option<Vec<i64>> {
        if self.views.range(..to).next().is_some() {
            return None;
        }

        // The map ascends, so the surplus are the oldest revisions.
        let mut surplus = self.lists.range(..to).count().saturating_sub(RESPONSE_REVISIONS_MAX);
        self.lists.retain(|at, lists| {
            if *at >= to {
                return true;
            }

            let is_surplus = surplus > 0;
            surplus = surplus.saturating_sub(1);
            let is_lost = is_surplus || (is_space_short && lists.is_idle);

            // The revision counts as idle from now until one of its responses reads rows again.
            lists.is_idle = true;
            lists.reading > 0 || !is_lost
        });

        Some(self.lists.range(..to).map(|(at, _)| *at).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_lists(revisions: impl IntoIterator<Item = i64>) -> RevisionPins {
        let mut pins = RevisionPins::default();
        for at in revisions {
            pins.pin_for_view(at);
            pins.pin_for_response(at);
            pins.unpin_for_view(at);
        }
        pins
    }

    #[test]
    fn a_purge_waits_for_views_and_not_for_lists() {
        let mut pins = with_lists([3, 5, 9]);
        pins.pin_for_view(4);
        assert_eq!(pins.begin_purge(7, false), None);
        assert_eq!(pins.begin_purge(4, false), Some(vec![3]));
        pins.unpin_for_view(4);
        assert_eq!(pins.begin_purge(7, false), Some(vec![3, 5]));
        pins.unpin_for_response(3);
        assert_eq!(pins.begin_purge(7, false), Some(vec![5]));
    }

    #[test]
    fn a_list_that_stands_still_loses_its_rows_once_space_is_short() {
        let mut pins = with_lists([3, 4, 5]);
        assert_eq!(pins.begin_purge(7, true), Some(vec![3, 4, 5]), "they began just now");
        assert!(pins.begin_response_read(4));
        pins.end_response_read(4);
        assert!(pins.begin_response_read(5));
        assert_eq!(pins.begin_purge(8, true), Some(vec![4, 5]));
        assert_eq!(pins.begin_purge(9, true), Some(vec![5]), "it is being read");
        pins.end_response_read(5);
        assert!(
            !pins.begin_response_read(3)
                && !pins.begin_response_read(4)
                && pins.begin_response_read(5)
        );
        pins.unpin_for_response(3);
    }

    #[test]
    fn of_too_many_revisions_the_oldest_are_lost() {
        let mut pins = with_lists(1..=20);
        assert_eq!(pins.begin_purge(30, false), Some((5..=20).collect()));
        assert!(!pins.begin_response_read(4) && pins.begin_response_read(5));
    }
}
