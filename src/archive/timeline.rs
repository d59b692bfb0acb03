//! [`Timeline`]: the objects of one history of a cluster, and the states that they can restore.
//!
//! Everything here is derived from object names. Objects may overlap, because two members may write
//! at the same time.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::entries::SortedObjectSet;
use crate::moment::CLOCK_TOLERANCE_MILLIS;
use crate::names::{Entry, Name, ObjectKind, parse_timeline_name};

#[derive(Clone, Debug)]
pub struct Timeline {
    pub name: Arc<str>,
    /// The objects other than markers, sorted by their last revisions.
    pub(crate) entries: SortedObjectSet,
    pub(crate) marks: BTreeSet<Name>,
    /// The marker object that records where the timeline began. Its content identifies the cluster
    /// before any other object exists.
    pub(crate) origin: Option<Entry>,
    /// If the listing skipped changes: the revision after which it includes all changes with keys.
    pub(crate) listed_after: Option<i64>,
}

/// A range of revisions, starting at a base snapshot, that can all be restored. Times are Unix
/// milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Span {
    pub from_revision: i64,
    pub from_millis: i64,
    pub to_revision: i64,
    pub to_millis: i64,
}

/// The result of a verification of the archive, with its time and revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationResult {
    pub millis: i64,
    pub revision: i64,
    pub passed: bool,
}

/// A backward jump in the times of consecutive objects, which shows a wrong clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClockStep {
    pub revision: i64,
    pub from_millis: i64,
    pub to_millis: i64,
}

/// The summary of a timeline that the archive's status shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Summary {
    pub timeline: String,
    /// The ranges that can be restored. A gap separates each span from the next.
    pub spans: Vec<Span>,
    /// The newest revision in any object. If it is above the last span, an object is missing.
    pub revision: i64,
    pub last_check: Option<VerificationResult>,
    pub objects: usize,
    pub bytes: u64,
    /// The number of the timeline that this one continues.
    pub continues: Option<u64>,
    /// Whether a later timeline has replaced this one. Only a writer sets it.
    #[serde(default)]
    pub is_replaced: bool,
    /// The number of objects that a member could not read. No listed span needs them.
    pub damaged: usize,
    /// Whether a damaged base snapshot has made the oldest range of revisions unrestorable.
    pub lacks_beginning: bool,
    /// The most recent backward jump of the clock.
    pub clock_step: Option<ClockStep>,
}

impl Timeline {
    /// Sorts objects into their timelines, the oldest first.
    pub(crate) fn group_by_timeline(mut entries: Vec<Entry>) -> Vec<Timeline> {
        entries.sort_unstable();
        entries.dedup();

        // Entries sort by timeline first, so each pass splits the last timeline off the end.
        let mut all = Vec::new();
        while let Some(name) = entries.last().map(|last| Arc::clone(&last.name.timeline)) {
            let mut own = match entries.partition_point(|entry| entry.name.timeline < name) {
                // `split_off(0)` would copy all entries.
                0 => std::mem::take(&mut entries),
                at => entries.split_off(at),
            };
            let mut timeline = Timeline::new(name);
            for mark in own.extract_if(.., |entry| entry.name.is_marker()) {
                timeline.add_object(mark);
            }
            all.push(Timeline { entries: SortedObjectSet::from_sorted(own), ..timeline });
        }

        // As text, the names sort by number only up to four digits.
        all.sort_by_key(|timeline| {
            (parse_timeline_name(&timeline.name), Arc::clone(&timeline.name))
        });
        all
    }

    pub(crate) fn new(name: Arc<str>) -> Timeline {
        Timeline {
            name,
            entries: SortedObjectSet::default(),
            marks: BTreeSet::new(),
            origin: None,
            listed_after: None,
        }
    }

    pub(crate) fn number(&self) -> u64 {
        parse_timeline_name(&self.name).map_or(0, |(number, _)| number.into())
    }

    /// Returns the ID of the cluster that writes this timeline.
    pub fn cluster(&self) -> Option<u64> {
        parse_timeline_name(&self.name).map(|(_, cluster)| cluster)
    }

    pub(crate) fn add_object(&mut self, entry: Entry) {
        if entry.name.kind == ObjectKind::Origin && !entry.name.is_damage {
            self.origin = Some(entry.clone());
        }
        if entry.name.is_marker() {
            self.marks.insert(entry.name);
        } else {
            self.entries.insert(entry);
        }
    }

    pub(crate) fn remove_objects(&mut self, names: &[Name]) {
        let names: BTreeSet<_> = names.iter().collect();
        self.entries.retain(|entry| !names.contains(&entry.name));
        self.marks.retain(|mark| !names.contains(mark));
    }

    /// Raises a new name's time so that it sorts after all names with the same revision and index.
    pub(crate) fn with_time_after_equal_names(&self, name: Name) -> Name {
        let names = self.entries.iter().map(|entry| &entry.name).chain(&self.marks);
        let equal = names.filter(|other| (other.to, other.index) == (name.to, name.index));
        Name { time: equal.map(|other| other.time + 1).fold(name.time, i64::max), ..name }
    }

    pub(crate) fn markers_of_kind(&self, kind: ObjectKind) -> impl Iterator<Item = &Name> {
        self.marks.iter().filter(move |mark| mark.kind == kind && !mark.is_damage)
    }

    /// Returns whether an object has no damage marker, so no member has failed to read it.
    pub(crate) fn is_intact(&self, entry: &Entry) -> bool {
        self.marks.is_empty() || !self.marks.contains(&entry.name.damage_marker())
    }

    pub(crate) fn objects_of_kind(
        &self,
        kind: ObjectKind,
    ) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.name.kind == kind)
    }

    pub(crate) fn find_object(&self, name: &Name) -> Option<&Entry> {
        let first = Entry { name: name.clone(), bytes: 0 };
        self.entries.first_at_or_after(&first).filter(|entry| entry.name == *name)
    }

    /// Returns the base snapshots whose upload is complete: those whose state object (leases and
    /// users) exists.
    pub(crate) fn complete_bases(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.objects_of_kind(ObjectKind::Base)
            .filter(|base| self.find_object(&base.name.with_kind(ObjectKind::State)).is_some())
    }

    /// Returns the newest object that holds changes, or a base snapshot's leases and users. Only
    /// those two kinds record the lineage that identifies the cluster.
    pub(crate) fn newest_upload(&self) -> Option<&Entry> {
        self.entries
            .iter()
            .rfind(|it| matches!(it.name.kind, ObjectKind::Changes | ObjectKind::State))
    }

    /// Returns the highest revision that the cluster is known to have reached.
    pub(crate) fn highest_known_revision(&self) -> i64 {
        let damaged = self.marks.iter().filter(|mark| mark.is_damage);
        let names = self.entries.last().map(|entry| &entry.name).into_iter().chain(damaged);
        names.map(|name| name.to).max().unwrap_or(0)
    }

    /// Returns the revision ranges that a reader may try. Damage markers are ignored, because the
    /// object or its key may have been put back.
    pub(crate) fn restorable_spans(&self) -> Vec<Span> {
        self.spans_without(std::iter::empty()).0
    }

    /// Returns the restorable revision ranges that need no damaged object. The status shows these.
    pub(crate) fn intact_spans(&self) -> Vec<Span> {
        self.spans_without(self.data_damage_markers()).0
    }

    fn data_damage_markers(&self) -> impl Iterator<Item = &Name> {
        self.marks.iter().filter(|mark| mark.is_damage && mark.kind <= ObjectKind::Changes)
    }

    /// Returns the spans that need no `damaged` object, and whether later changes could extend the
    /// last span.
    fn spans_without<'a>(&'a self, damaged: impl Iterator<Item = &'a Name>) -> (Vec<Span>, bool) {
        // A base counts only with its state object, which is written last.
        let is_data = |name: &&Name| match name.kind {
            ObjectKind::Changes => true,
            ObjectKind::Base => self.find_object(&name.with_kind(ObjectKind::State)).is_some(),
            _ => false,
        };
        let names = self.entries.iter().map(|entry| &entry.name);
        // The listing may have skipped changes before `listed_after`.
        let names = names.filter(|name| name.to >= self.listed_after.unwrap_or(0));
        let mut names: Vec<_> = names.filter(is_data).collect();
        names.extend(damaged);
        // A damage marker sorts right after its object.
        names.sort();

        // The spans before `closed` end at damage.
        let mut spans = Vec::<Span>::new();
        let mut closed = 0;
        for name in names.iter().copied() {
            if name.is_damage {
                // An object without revisions is still needed for the state at its revision.
                let last = name.from.min(name.to) - 1;
                spans.retain(|span| span.from_revision <= last);
                let before = names[..names.partition_point(|name| name.to <= last)].last();
                for span in spans.iter_mut().filter(|span| span.to_revision > last) {
                    span.to_revision = last;
                    span.to_millis = before.map_or(span.from_millis, |before| before.time);
                }
                closed = spans.len();
                continue;
            }

            if name.kind == ObjectKind::Base {
                spans.push(Span {
                    from_revision: name.to,
                    from_millis: name.time,
                    to_revision: name.to,
                    to_millis: name.time,
                });
            }

            // An object that does not extend a span yet is covered by a later one that will.
            let joins = |span: &Span| name.from <= span.to_revision + 1;
            let Some(first) = spans[closed..].iter().position(joins) else { continue };
            // The oldest span that the object extends absorbs the later ones.
            spans.truncate(closed + first + 1);
            let span = &mut spans[closed + first];
            span.to_revision = name.to;
            // A small step back is only the skew of timestamps. A larger one is a change of the
            // clock.
            if name.time > span.to_millis || name.time < span.to_millis - CLOCK_TOLERANCE_MILLIS {
                span.to_millis = name.time;
            }
        }

        // A span must not end before it begins, as it would after the clock was set back.
        for span in spans.iter_mut().filter(|span| span.from_millis > span.to_millis) {
            let inside =
                names.iter().filter(|name| name.to >= span.from_revision).map(|name| name.time);
            let mut earlier = inside.filter(|time| *time <= span.to_millis);
            span.from_millis = earlier.next().unwrap_or(span.to_millis);
        }

        let is_open = closed < spans.len();
        (spans, is_open)
    }

    /// Tells whether the newest revision can be restored.
    pub fn is_whole(&self) -> bool {
        let tip = self.newest_upload().map(|tip| tip.name.to);
        let (spans, is_open) = self.spans_without(self.data_damage_markers());
        is_open && spans.last().map(|span| span.to_revision) == tip
    }

    /// Returns the names of the uploaded changes and complete base snapshots, in revision order.
    /// Each name's time shows when its last revision was current.
    pub(crate) fn upload_names(&self) -> impl DoubleEndedIterator<Item = &Name> {
        let names = self.entries.iter().map(|entry| &entry.name);
        let names = names.filter(|it| it.to >= self.listed_after.unwrap_or(0));
        names.filter(|it| matches!(it.kind, ObjectKind::Changes | ObjectKind::State))
    }

    pub(crate) fn last_verification(&self) -> Option<&Name> {
        // By revision first: the clock of one member may be wrong.
        let checks = self
            .objects_of_kind(ObjectKind::Verified)
            .chain(self.objects_of_kind(ObjectKind::Failed));
        checks.map(|entry| &entry.name).max()
    }

    /// Returns whether the timeline holds the nodes' CA files.
    pub fn has_files(&self) -> bool {
        self.objects_of_kind(ObjectKind::Files).next().is_some()
    }

    /// Returns the summary that the archive's status shows, derived from the listing alone.
    pub fn summary(&self) -> Summary {
        let check = |name: &Name| VerificationResult {
            millis: name.time,
            revision: name.to,
            passed: name.kind == ObjectKind::Verified,
        };
        // Two consecutive uploads show a clock step if the time falls by more than the tolerance.
        let step = |(before, name): (&Name, &Name)| {
            let step =
                ClockStep { revision: name.to, from_millis: before.time, to_millis: name.time };
            (name.time < before.time - CLOCK_TOLERANCE_MILLIS).then_some(step)
        };

        let spans = self.intact_spans();
        let mut damaged = self.marks.iter().filter(|mark| mark.is_damage);
        let first = spans.first().map_or(0, |span| span.from_revision);
        Summary {
            timeline: self.name.to_string(),
            continues: self
                .markers_of_kind(ObjectKind::Origin)
                .map(|origin| origin.index)
                .find(|number| *number > 0),
            is_replaced: false,
            damaged: damaged.clone().count(),
            lacks_beginning: damaged.any(|mark| mark.kind == ObjectKind::Base && mark.to <= first),
            clock_step: self
                .upload_names()
                .rev()
                .skip(1)
                .zip(self.upload_names().rev())
                .find_map(step),
            spans,
            revision: self.newest_upload().map_or(0, |tip| tip.name.to),
            last_check: self.last_verification().map(check),
            objects: self.entries.len(),
            bytes: self.entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.bytes)),
        }
    }
}

impl Summary {
    pub(crate) fn timeline_number(&self) -> u64 {
        parse_timeline_name(&self.timeline).map_or(0, |(number, _)| number.into())
    }

    /// Counts the gaps in the restorable revisions, including a gap at either end.
    pub fn gaps(&self) -> usize {
        let is_open = self.spans.last().is_some_and(|span| span.to_revision < self.revision);
        self.spans.len().saturating_sub(1)
            + usize::from(is_open)
            + usize::from(self.lacks_beginning)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::names::timeline_name;

    /// Builds a timeline from words: `b5` is a base, `6-9` changes, `v5` a verification, and a
    /// leading `!` marks damage. The time is the last revision, or follows `@`.
    pub(crate) fn timeline(text: &str) -> Timeline {
        let mut timeline = Timeline::new(timeline_name(1, 1, 1));
        for (index, word) in (1..).zip(text.split(' ')) {
            let (word, time) = word.split_once('@').unwrap_or((word, ""));
            let is_damaged = word.starts_with('!');
            let word = word.trim_start_matches('!');
            let (kinds, from, to): (&[ObjectKind], _, _) = match word.split_once('-') {
                Some((from, to)) => (&[ObjectKind::Changes], from.parse().ok(), to),
                None if word.starts_with('v') => (&[ObjectKind::Verified], None, &word[1..]),
                None => (&[ObjectKind::Base, ObjectKind::State], None, &word[1..]),
            };
            let to: i64 = to.parse().unwrap();
            let base =
                timeline.complete_bases().next_back().filter(|_| kinds == [ObjectKind::Verified]);
            let index = base.map_or(index, |base| base.name.index);
            for &kind in kinds {
                let from = from.unwrap_or(to + 1);
                let time = time.parse().unwrap_or(to);
                let of = Arc::clone(&timeline.name);
                let is_encrypted = false;
                let is_damage = false;
                let name =
                    Name { timeline: of, to, index, time, kind, from, is_encrypted, is_damage };
                timeline.marks.extend(is_damaged.then(|| name.damage_marker()));
                timeline.add_object(Entry { name, bytes: 1 });
            }
        }
        timeline
    }

    #[test]
    fn spans_pass_overlaps_and_end_at_holes() {
        for (text, spans, gaps) in [
            ("b1 2-5 4-9 6-7 10-9", vec![(1, 9)], 0),
            ("b1 2-30 b8 12-15", vec![(1, 30)], 0),
            ("b1 2-5 8-9", vec![(1, 5)], 1),
            ("b1 2-5 8-12 b9 13-14", vec![(1, 5), (9, 14)], 1),
            ("b1 2-5 b6", vec![(1, 5), (6, 6)], 1),
            ("2-5", vec![], 0),
            ("b1 2-5 !6-7 2-9 b9 10-11", vec![(1, 5), (9, 11)], 1),
            ("b1 2-5 !6-5 6-9", vec![(1, 4)], 1),
            ("!b1 2-5 b5 6-9", vec![(5, 9)], 1),
            ("b1 2-5 b8 !6-9 10-11", vec![(1, 5)], 1),
        ] {
            let summary = timeline(text).summary();
            let found = summary.spans.iter().map(|it| (it.from_revision, it.to_revision));
            assert_eq!((found.collect::<Vec<_>>(), summary.gaps()), (spans, gaps), "{text}");
        }
    }
}
