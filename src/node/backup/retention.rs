//! Which backups of a node are kept: the newest ones, and one for each of some days and weeks.
//!
//! Only days and weeks that have a backup count, so that a store that does not change, and has no
//! new backups, keeps its old ones.

use jiff::Timestamp;

use kat_server::config::Spec;

const SECONDS_A_DAY: i64 = 86_400;

/// How many backups are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    /// The newest ones; at least one.
    pub(super) keep: usize,
    /// Days of which the last backup is kept.
    pub(super) daily: usize,
    /// Weeks of which the last backup is kept.
    pub(super) weekly: usize,
}

impl Retention {
    /// Reads `backupRetention`.
    pub(super) fn of(spec: &Spec) -> Retention {
        let count = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
        Retention {
            keep: count(spec.backups_kept),
            daily: count(spec.backups_kept_daily),
            weekly: count(spec.backups_kept_weekly),
        }
    }

    /// Tells for each backup whether it is kept. Their times come newest first.
    pub(super) fn kept(self, times: &[Timestamp]) -> Vec<bool> {
        let days: Vec<_> =
            times.iter().map(|time| time.as_second().div_euclid(SECONDS_A_DAY)).collect();
        // The first day of 1970 was a Thursday.
        let weeks: Vec<_> = days.iter().map(|day| (day + 3).div_euclid(7)).collect();
        let (is_daily, is_weekly) = (last_of(&days, self.daily), last_of(&weeks, self.weekly));
        let kept = |at| at < self.keep.max(1) || is_daily[at] || is_weekly[at];
        (0..times.len()).map(kept).collect()
    }

    /// The order in which backups are deleted while their disk is full: the oldest first, and one
    /// of each day and week after all others. Their times come newest first.
    pub(super) fn expendable(self, times: &[Timestamp]) -> Vec<usize> {
        let is_kept_longer = Retention { keep: 1, ..self }.kept(times);
        let mut order: Vec<_> = (0..times.len()).rev().collect();
        order.sort_by_key(|at| is_kept_longer[*at]);
        order
    }
}

/// Tells for each backup whether it is the last one of its period, for so many periods.
fn last_of(periods: &[i64], count: usize) -> Vec<bool> {
    let mut found = 0;
    let is_last = |at: usize| at == 0 || periods[at - 1] != periods[at];
    let mut is_kept = |at| {
        found += usize::from(is_last(at));
        is_last(at) && found <= count
    };
    (0..periods.len()).map(&mut is_kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hours, counted back from a Sunday at 23:00, of backups that are kept of hourly ones.
    fn kept(hours: i64, keep: usize, daily: usize, weekly: usize) -> Vec<usize> {
        // 2026-12-27 23:00 UTC.
        let begin = 1_798_412_400;
        let time = |hour: i64| Timestamp::from_second(begin - 3600 * hour).unwrap();
        let times: Vec<_> = (0..hours).map(time).collect();
        let kept = Retention { keep, daily, weekly }.kept(&times);
        kept.iter().enumerate().filter(|(_, is_kept)| **is_kept).map(|(at, _)| at).collect()
    }

    #[test]
    fn the_newest_stay_and_one_of_each_day_and_week() {
        assert_eq!(kept(5, 0, 0, 0), [0], "the newest always stays");
        assert_eq!(kept(100, 3, 0, 0), [0, 1, 2]);
        assert_eq!(kept(100, 2, 3, 0), [0, 1, 24, 48]);
        assert_eq!(kept(24 * 40, 1, 2, 3), [0, 24, 24 * 7, 24 * 14]);
        assert_eq!(kept(3, 10, 7, 4), [0, 1, 2]);
    }

    #[test]
    fn a_full_disk_takes_the_oldest_first_and_those_of_days_last() {
        let hours = [0, 1, 2, 24, 25, 48];
        let time = |hour: i64| Timestamp::from_second(1_798_412_400 - 3600 * hour).unwrap();
        let retention = Retention { keep: 5, daily: 2, weekly: 0 };
        assert_eq!(retention.expendable(&hours.map(time)), [5, 4, 2, 1, 3, 0]);
    }

    #[test]
    fn days_without_a_backup_do_not_count() {
        let days = [1000, 900, 800, 800];
        let times = days.map(|day| Timestamp::from_second(day * SECONDS_A_DAY).unwrap());
        let kept = Retention { keep: 1, daily: 3, weekly: 0 }.kept(&times);
        assert_eq!(kept, [true, true, true, false]);
    }
}
