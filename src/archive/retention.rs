//! Chooses the objects of a timeline that may be deleted.

use crate::names::{Entry, Kind, Name};
use crate::timeline::Timeline;

/// An incomplete base of this age is not being written any more.
const ABANDONED_MILLIS: i64 = 24 * 3_600_000;

/// Returns the objects that no state since a time needs. The last verified base stays.
pub(crate) fn expired(timeline: &Timeline, since: i64, now: i64) -> Vec<Name> {
    let verified = timeline.all(Kind::Verified).next_back().map(|it| &it.name);
    let is_verified = |name: &Name| {
        matches!(name.kind, Kind::Base | Kind::State | Kind::Verified)
            && verified.is_some_and(|verified| verified.index == name.index)
    };
    let first = timeline.bases().rfind(|base| base.name.time <= since);
    let mut names = first.map(|first| before(timeline, first)).unwrap_or_default();
    names.retain(|name| !is_verified(name));
    let is_abandoned = |it: &&Entry| {
        it.name.time < now - ABANDONED_MILLIS && timeline.find(&it.name.with(Kind::State)).is_none()
    };
    names.extend(timeline.all(Kind::Base).filter(is_abandoned).map(|it| it.name.clone()));
    names
}

/// Returns the objects before a base. The bases come first, so an interrupted deletion leaves none
/// whose changes are missing.
pub(crate) fn before(timeline: &Timeline, base: &Entry) -> Vec<Name> {
    let (files, check) = (timeline.all(Kind::Files).next_back(), timeline.last_check());
    let older = timeline.entries.iter().take_while(|entry| *entry < base);
    let older = older.filter(|entry| Some(*entry) != files && Some(&entry.name) != check);
    let mut names: Vec<_> = older.map(|entry| entry.name.clone()).collect();
    names.sort_by_key(|name| name.kind);
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::tests::timeline;

    fn spans_after(text: &str, since: i64) -> Vec<(i64, i64)> {
        let mut timeline = timeline(text);
        let expired = expired(&timeline, since, since);
        timeline.entries.retain(|entry| !expired.contains(&entry.name));
        timeline.spans().iter().map(|span| (span.from_revision, span.to_revision)).collect()
    }

    #[test]
    fn every_time_of_the_retention_stays_restorable() {
        let text = "b1 2-5 6-12 b10 13-20 b20 21-30";
        assert_eq!(spans_after(text, 9), [(1, 30)]);
        assert_eq!(spans_after(text, 19), [(10, 30)]);
        assert_eq!(spans_after(text, 99), [(20, 30)]);
    }

    #[test]
    fn the_last_verified_base_never_expires() {
        assert_eq!(spans_after("b1 v1 2-10 b10 v10 11-19 20-20 b20", 99), [(10, 10), (20, 20)]);
    }
}
