//! Chooses the objects of a timeline that may be deleted.
//!
//! The age of a base is not the difference of two times, because either may be wrong. It is the
//! sum of the steps in which the times of the later objects have advanced.
//!
//! A step back, a step of more than 26 hours, and the longest other step do not count. So downtime
//! or a wrong clock keeps objects longer. Only several forward jumps, of up to 26 hours each, can
//! be mistaken for elapsed time.

use crate::names::{Entry, Name, ObjectKind};
use crate::timeline::Timeline;

/// The longest gap between two objects' times, in milliseconds, that counts towards the age of a
/// base snapshot. A cluster verifies its archive daily, so a longer gap is downtime or a wrong
/// clock.
const COUNTED_GAP_MILLIS_MAX: i64 = 26 * 3_600_000;

/// Returns the objects that no state within the last `retention` milliseconds needs. The last
/// verified base snapshot is kept.
pub(crate) fn expired_objects(timeline: &Timeline, retention: i64, now: i64) -> Vec<Name> {
    let verified = timeline.objects_of_kind(ObjectKind::Verified).next_back().map(|it| &it.name);
    let is_verified = |name: &Name| {
        matches!(name.kind, ObjectKind::Base | ObjectKind::State | ObjectKind::Verified)
            && verified.is_some_and(|verified| verified.index == name.index)
    };
    let first = newest_base_older_than(timeline, retention, now);
    let mut names = first.map(|first| objects_before_base(timeline, first)).unwrap_or_default();
    names.retain(|name| !is_verified(name));
    names
}

/// Returns the newest complete, intact base that is at least `wanted` milliseconds old.
fn newest_base_older_than(timeline: &Timeline, wanted: i64, now: i64) -> Option<&Entry> {
    let mut earliest = now;
    let mut age = 0;
    let mut longest = 0;
    // The revision and index of the last visited object that is not a verification.
    let mut later = None;
    timeline.entries.iter().rev().find(|entry| {
        let Name { to, index, kind, .. } = entry.name;
        // A verification has its base's index, so it may be newer than changes that sort after it.
        if kind < ObjectKind::Verified {
            later = Some((to, index));
        } else if later.is_some_and(|(later_to, later_index)| later_to == to && later_index > index)
        {
            return false;
        }

        // A time that is after a later object's time is wrong, and adds nothing.
        let step = (earliest - entry.name.time).max(0);
        earliest -= step;
        if step <= COUNTED_GAP_MILLIS_MAX {
            age += step;
            longest = longest.max(step);
        }

        // The longest step is subtracted: a clock jump of under 26 hours lies within one step.
        age - longest >= wanted
            && kind == ObjectKind::Base
            && timeline.is_intact(entry)
            && timeline.find_object(&entry.name.with_kind(ObjectKind::State)).is_some()
    })
}

/// Returns the objects that precede `base`, in the order for deletion. Bases come first, so an
/// interrupted deletion leaves no base without its changes. Damage markers come last.
pub(crate) fn objects_before_base(timeline: &Timeline, base: &Entry) -> Vec<Name> {
    let files = timeline.objects_of_kind(ObjectKind::Files).next_back();
    let check = timeline.last_verification();
    let older = timeline.entries.iter().take_while(|entry| *entry < base);
    let older = older.filter(|entry| Some(*entry) != files && Some(&entry.name) != check);
    let marks = timeline.marks.iter().filter(|mark| mark.is_damage && **mark < base.name);
    let marks = marks.filter(|mark| files.is_none_or(|files| **mark != files.name.damage_marker()));
    let mut names: Vec<_> = older.map(|entry| &entry.name).chain(marks).cloned().collect();
    names.sort_by_key(|name| (name.is_damage, name.kind));
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::tests::timeline;

    const DAY: i64 = 86_400_000;

    /// Expires bases written on `days`, with a retention of two days. Returns the first base left.
    fn first_left(days: &[i64], now: i64) -> i64 {
        let words = (1..).zip(days).map(|(at, day)| format!("b{at}@{}", day * DAY));
        let mut timeline = timeline(&words.collect::<Vec<_>>().join(" "));
        timeline.remove_objects(&expired_objects(&timeline, 2 * DAY, now * DAY));
        timeline.restorable_spans()[0].from_revision
    }

    #[test]
    fn a_wrong_clock_makes_no_base_older() {
        assert_eq!(first_left(&[1, 2, 3, 4, 5, 6], 6), 3);
        assert_eq!(first_left(&[1, 2, 3], 33), 1, "ahead now");
        assert_eq!(first_left(&[1, 2, 32, 62, 92, 93], 93), 1, "ahead again and again");
        assert_eq!(first_left(&[1, 2, 1, 2, 1, 2, 1, 2], 2), 1, "two clocks in turn");
        assert_eq!(first_left(&[31, 32, 2, 33], 33), 1, "behind for a while");
        assert_eq!(first_left(&[365, 1, 2, 3, 4], 4), 2, "a base of the future expires too");
    }

    #[test]
    fn the_last_verified_base_never_expires() {
        let mut timeline = timeline("b1 v1 2-10 b10 v10 11-19 20-20 b20 21-30 31-40");
        timeline.remove_objects(&expired_objects(&timeline, 10, 40));
        let spans: Vec<_> = timeline.restorable_spans().iter().map(|it| it.from_revision).collect();
        assert_eq!(spans, [10, 20]);
    }
}
