//! Finds the revision of a time. Revisions give the order, and any clock may have been wrong.
//!
//! The timestamps of the writes and of the uploads form one sequence, in the order of their
//! revisions. A time has one revision if the sequence crosses it once, and if no other timestamp
//! contradicts the two beside it:
//!
//! ```text
//!   revision   7      8      9      10
//!   time       14:00  14:01  (+30d) 14:05      14:00:30 is revision 7; 14:03 is 8 or 9
//! ```
//!
//! A boot with an old clock contradicts no time, unless a client writes before the clock is
//! corrected. Timestamps cannot show an error that is the same before and after the wanted time,
//! such as that of a clock which was an hour off for days.

use std::ops::ControlFlow;

use crate::error::{Error, Fault, Result};
use crate::moment::{CLOCK_TOLERANCE_MILLIS, show_time};
use crate::names::{Name, ObjectKind};
use crate::objects::Archive;
use crate::timeline::Timeline;
use kat_proto::kat::archive::Revision;

/// A wrong clock can make the timestamps pass a wanted time more than once. This many of the first,
/// and of the last, such crossings are read and reported.
const REPORTED_CROSSINGS_MAX: usize = 3;

/// The most uploads with an outdated time that are read to check whether clients wrote in them.
const MISDATED_UPLOAD_READS_MAX: usize = 64;

/// A revision with a timestamp: the time of its write, or of an upload when it was the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RevisionTimestamp {
    revision: i64,
    is_upload: bool,
    /// The raft index, which orders the uploads of one revision.
    index: u64,
    millis: i64,
}

/// The range of revisions, `low` to `high`, that may have been current at a given time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevisionEstimate {
    pub(crate) low: i64,
    pub(crate) high: i64,
    pub(crate) fit: TimePosition,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TimePosition {
    /// The time lies between two timestamps. Any revisions after `low` up to `high` have no
    /// timestamp.
    Inside,
    Before,
    /// The time is later than the last write and the last upload.
    After,
    /// The timestamps contradict each other. Holds the adjacent pairs that enclose the time.
    Ambiguous(Vec<[RevisionTimestamp; 2]>),
}

impl RevisionTimestamp {
    pub(crate) fn of_write(revision: i64, millis: i64) -> RevisionTimestamp {
        RevisionTimestamp { revision, is_upload: false, index: 0, millis }
    }

    pub(crate) fn millis(self) -> i64 {
        self.millis
    }

    fn of_upload(name: &Name) -> RevisionTimestamp {
        RevisionTimestamp {
            revision: name.to,
            is_upload: true,
            index: name.index,
            millis: name.time,
        }
    }
}

/// Returns the adjacent pairs of timestamps that enclose `time`: only the first and the last few.
fn pairs_enclosing_time(stamps: &[RevisionTimestamp], time: i64) -> Vec<[RevisionTimestamp; 2]> {
    let passes = |pair: &&[RevisionTimestamp]| pair[0].millis <= time && time < pair[1].millis;
    let mut all: Vec<_> = stamps.windows(2).filter(passes).map(|it| [it[0], it[1]]).collect();
    if all.len() > 2 * REPORTED_CROSSINGS_MAX {
        all.drain(REPORTED_CROSSINGS_MAX..all.len() - REPORTED_CROSSINGS_MAX);
    }
    all
}

/// Returns the timestamps of all uploads, and of the writes near `time`.
pub(crate) fn collect_timestamps(
    archive: &Archive,
    timeline: &Timeline,
    time: i64,
) -> Result<Vec<RevisionTimestamp>> {
    let mut stamps = Vec::new();
    // `undated` has the uploads whose times are ignored. `before` is the time of the last accepted
    // upload that is not after `time`.
    let mut undated = Vec::new();
    let mut before = i64::MIN;
    // Each read of an upload takes one item of this range, which limits the reads.
    let mut reads = 0..MISDATED_UPLOAD_READS_MAX;
    for name in timeline.upload_names() {
        // A machine may boot with an old clock, which matters only if clients write meanwhile. A
        // step back that ends beside the time stays: the clock may have been ahead before it.
        let is_old = name.time + CLOCK_TOLERANCE_MILLIS < before;
        let mut has_none = || reads.next().is_some() && !has_client_writes(archive, timeline, name);
        if is_old && (name.to < name.from || has_none()) {
            undated.push(name);
        } else {
            stamps.push(RevisionTimestamp::of_upload(name));
            if name.time <= time {
                before = name.time;
            }
        }
    }

    // Only the objects around `time` are read, for the timestamps of their writes.
    let first = stamps.first().filter(|first| first.millis > time).map(|first| first.revision);
    let near = pairs_enclosing_time(&stamps, time).into_iter().map(|[before, _]| before.revision);
    let near: Vec<_> = near.chain(first).collect();
    let is_near = |name: &Name| {
        (name.from <= name.to && (name.time - time).abs() <= 2 * CLOCK_TOLERANCE_MILLIS)
            || near.iter().any(|revision| {
                name.contains_revision(*revision) || name.contains_revision(revision + 1)
            })
    };
    // `undated` is sorted, because `upload_names` is.
    let is_dated = |name: &Name| undated.binary_search(&name).is_err();
    let changes = timeline.objects_of_kind(ObjectKind::Changes);
    for entry in changes.filter(|entry| is_near(&entry.name) && is_dated(&entry.name)) {
        let read = archive.read_each_object(&[entry], &mut |_, object| {
            let stamped = object.revisions.iter().filter(|write| write.millis != 0);
            stamps.extend(
                stamped.map(|write| RevisionTimestamp::of_write(write.revision, write.millis)),
            );
            Ok(ControlFlow::Continue(()))
        });
        // The revisions of an object with known damage count as a gap.
        if let Err(why) = read
            && timeline.is_intact(entry)
        {
            return Err(why);
        }
    }
    Ok(stamps)
}

/// Returns whether an upload may contain writes other than those that a node makes at startup.
fn has_client_writes(archive: &Archive, timeline: &Timeline, name: &Name) -> bool {
    let read = || archive.read_object(timeline.find_object(name)?).ok();
    let is_of_node =
        |revision: &Revision| revision.keys.iter().all(|it| it.key.starts_with(b"/kat/"));
    !read().is_some_and(|object| object.revisions.iter().all(is_of_node))
}

/// Finds the revisions that may have been current at `time`. `now` is the reader's time, which no
/// correct timestamp exceeds.
pub(crate) fn estimate_revision_at(
    mut stamps: Vec<RevisionTimestamp>,
    time: i64,
    now: i64,
) -> RevisionEstimate {
    stamps.sort_unstable();
    let newest = stamps.last().map_or(0, |last| last.revision);
    // If no timestamp is at or before `time`, the time precedes the timeline.
    let Some(last_early) = stamps.iter().rposition(|stamp| stamp.millis <= time) else {
        let high =
            stamps.first().map_or(i64::MAX, |first| first.revision - i64::from(!first.is_upload));
        return RevisionEstimate { low: 0, high, fit: TimePosition::Before };
    };

    // Skip leading timestamps from a clock that was in the future from the beginning.
    let future = time.max(now + CLOCK_TOLERANCE_MILLIS);
    let start = stamps.iter().take_while(|stamp| stamp.millis > future).count();
    let high = stamps[last_early].revision;
    let stamps = &stamps[start..];

    // Other leading timestamps after `time` are harmless only within the tolerance.
    let first = stamps.iter().take_while(|stamp| stamp.millis > time).count();
    if stamps[..first]
        .iter()
        .any(|stamp| stamp.millis > stamps[first].millis + CLOCK_TOLERANCE_MILLIS)
    {
        return RevisionEstimate {
            low: 1,
            high,
            fit: TimePosition::Ambiguous(pairs_enclosing_time(stamps, time)),
        };
    }

    // Split the sequence where it first crosses `time`. `behind` is an earlier timestamp that
    // contradicts the last one before the crossing.
    let stamps = &stamps[first..];
    let (before, after) =
        stamps.split_at(stamps.iter().take_while(|stamp| stamp.millis <= time).count());
    let last = before[before.len() - 1];
    let latest = before.iter().max_by_key(|stamp| stamp.millis);
    let behind = latest.filter(|latest| latest.millis > last.millis + CLOCK_TOLERANCE_MILLIS);

    // `ahead` is a later timestamp that contradicts the first one after the crossing.
    let present =
        RevisionTimestamp { revision: newest, is_upload: true, index: u64::MAX, millis: now };
    // If `time` is in the reader's future too, the reader's clock is the wrong one.
    let mut later = after.iter().chain((time <= now + CLOCK_TOLERANCE_MILLIS).then_some(&present));
    let next = after.first();
    let ahead = next
        .and_then(|next| later.rfind(|stamp| stamp.millis < next.millis - CLOCK_TOLERANCE_MILLIS));

    // A write after `time` excludes its own revision. An upload after it does not.
    let high = next.map_or(newest, |next| next.revision - i64::from(!next.is_upload));
    let fit = match (behind, ahead, next) {
        (None, None, Some(_)) => TimePosition::Inside,
        (None, None, None) if last.millis == time => TimePosition::Inside,
        (None, None, None) => TimePosition::After,
        _ => {
            // A final timestamp after `time` ensures that at least one pair encloses it.
            let end = RevisionTimestamp { millis: now.max(time + 1), ..present };
            TimePosition::Ambiguous(pairs_enclosing_time(&[stamps, &[end]].concat(), time))
        }
    };

    // The skipped leading revisions have no usable time, so any of them may be the one.
    let is_open = start > 0 && matches!(fit, TimePosition::Ambiguous(_));
    let low = if is_open { 1 } else { behind.unwrap_or(&last).revision };
    RevisionEstimate { low, high: ahead.map_or(high, |ahead| ahead.revision.max(high)), fit }
}

/// Returns the error for an ambiguous time, which lists the candidate revisions.
pub(crate) fn ambiguous_time_error(
    time: i64,
    place: &RevisionEstimate,
    crossings: &[[RevisionTimestamp; 2]],
) -> Error {
    let RevisionEstimate { low, high, .. } = place;
    let time = show_time(time);
    let what = format!("a clock was wrong, so {time} may be any revision from {low} to {high}");
    let line = |[before, after]: &[RevisionTimestamp; 2]| {
        let from = show_time(before.millis);
        let to = show_time(after.millis);
        format!("\n  revision {}, by the clocks from {from} to {to}", before.revision)
    };
    let lines: String = crossings.iter().map(line).collect();
    let fix =
        format!("give a revision in place of the time; kat-agent history KEY   shows them:{lines}");
    Fault::NotCovered.error(what, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `estimate_revision_at` for writes at `minutes`, from revision 1 on. The current time
    /// is minute 100.
    fn placed(minutes: &[i64], time: i64) -> (i64, i64, bool) {
        let stamps =
            (1..).zip(minutes).map(|(at, it)| RevisionTimestamp::of_write(at, it * 60_000));
        let RevisionEstimate { low, high, fit } =
            estimate_revision_at(stamps.collect(), time * 60_000, 100 * 60_000);
        (low, high, matches!(fit, TimePosition::Ambiguous(_)))
    }

    #[test]
    fn a_time_beside_a_contradicted_stamp_is_ambiguous() {
        assert_eq!(placed(&[10, 20, 30], 25), (2, 2, false));
        assert_eq!(placed(&[10, 20, 900, 40, 50], 15), (1, 1, false), "before the wrong clock");
        assert_eq!(placed(&[10, 900, 20, 30, 40], 35), (1, 5, true), "one write ahead");
        assert_eq!(placed(&[10, 900, 910, 40], 25), (1, 4, true), "while it was ahead");
        assert_eq!(placed(&[10, 900, 910], 25), (1, 3, true), "it is still ahead");
        assert_eq!(placed(&[10, 1, 2, 40], 25), (1, 3, true), "while it was behind");
        assert_eq!(placed(&[10, 1, 2], 25), (1, 3, true), "it is still behind");
        assert_eq!(placed(&[10, 1, 20, 30], 25), (3, 3, false), "after it was behind");
        assert_eq!(placed(&[900, 10, 20, 30], 25), (3, 3, false), "ahead at the beginning");
        assert_eq!(placed(&[30, 40, 1, 50], 25), (1, 3, true), "before the beginning");
    }
}
