//! Lists an archive, whole or from a recent base on.
//!
//! A week of changes is more than a hundred pages of a bucket. Bases sort before changes, so the
//! listing knows them when it decides which changes to skip.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::names::{Entry, Name, ObjectKind};
use crate::objects::Archive;
use crate::timeline::Timeline;

/// The minimum interval between two listings. It grows to `LISTING_INTERVAL_PER_OBJECT` per object,
/// because listing a bucket costs money.
const LISTING_INTERVAL_MIN: Duration = Duration::from_secs(60);
const LISTING_INTERVAL_PER_OBJECT: Duration = Duration::from_millis(30);

/// Returns the time between two listings by the writer of a timeline.
pub(crate) fn listing_interval(own: &Timeline) -> Duration {
    let objects = u32::try_from(own.entries.len()).unwrap_or(u32::MAX);
    LISTING_INTERVAL_MIN.max(LISTING_INTERVAL_PER_OBJECT * objects)
}

/// How far back a listing of the archive must include the objects with changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingDepth {
    All,
    Revision(i64),
    Time(i64),
}

impl Archive {
    /// Lists all objects of the archive, grouped into timelines (cluster histories), the oldest
    /// first.
    ///
    /// # Errors
    /// Fails if the directory or the bucket cannot be listed.
    pub fn timelines(&self) -> Result<Vec<Timeline>> {
        self.list(ListingDepth::All)
    }

    /// Lists the timelines, the oldest first. May omit changes that are older than `reach`, and
    /// changes without revisions.
    ///
    /// # Errors
    /// Fails if the directory or the bucket cannot be listed.
    pub fn list(&self, reach: ListingDepth) -> Result<Vec<Timeline>> {
        let mut bases = Vec::new();
        // For each timeline with skipped changes: the revision after which the listing has all
        // changes with keys.
        let mut floors = BTreeMap::<Arc<str>, i64>::new();
        // The storage calls this after a page, and may omit the names up to the returned one.
        let mut skip = |page: &[Entry]| {
            let names = page.iter().map(|entry| &entry.name).filter(|name| !name.is_marker());
            bases.extend(names.filter(|name| name.kind == ObjectKind::Base).cloned());

            let first = &page.first()?.name;
            let last = &page.last()?.name;
            let Name { timeline, from, to, .. } = last;
            if reach == ListingDepth::All || last.kind != ObjectKind::Changes || last.is_marker() {
                return None;
            }

            bases.retain(|base| base.timeline == *timeline);
            // An object may begin before the base that it follows, so one more base is listed.
            let needed = &bases[..count_bases_older_than(&bases, reach)];
            let (text, floor) = match needed.last_chunk() {
                Some([before, base]) if *from < before.to => {
                    (format!("{:012}", before.to), base.to)
                }
                // The page ends in changes without revisions. `~` sorts after each raft index, so
                // the rest of those at this revision are skipped.
                _ if from > to && first.from == *from => (format!("{from:012}-{to:012}-~"), 0),
                _ => return None,
            };
            let known = floors.entry(Arc::clone(timeline)).or_default();
            *known = floor.max(*known);
            Some(format!("{timeline}/changes-{text}"))
        };

        let mut all = Timeline::group_by_timeline(self.storage.list(&mut skip)?);
        for timeline in &mut all {
            timeline.listed_after = floors.get(&timeline.name).copied();
        }
        Ok(all)
    }
}

/// Counts the base snapshots up to and including the last one that is certainly older than `reach`.
fn count_bases_older_than(bases: &[Name], reach: ListingDepth) -> usize {
    match reach {
        ListingDepth::All => 0,
        ListingDepth::Revision(revision) => bases.partition_point(|base| base.to < revision),
        ListingDepth::Time(time) => {
            let before = &bases[..bases.iter().take_while(|base| base.time < time).count()];
            // If a later base has an earlier time, that time is from a wrong clock.
            (1..).zip(before).max_by_key(|(_, base)| base.time).map_or(0, |(count, _)| count)
        }
    }
}

#[cfg(test)]
#[cfg(feature = "full")]
mod tests {
    use std::io::Read;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;

    use super::*;
    use crate::storage::{SkipAhead, Storage, Upload};
    use crate::timeline::tests::timeline;
    use crate::{Error, Settings};

    /// A storage that lists its names in pages of ten, and counts the pages that it has sent.
    struct Pages(BTreeMap<String, Entry>, AtomicUsize);

    impl Storage for Pages {
        fn list(&self, skip: &mut SkipAhead<'_>) -> Result<Vec<Entry>> {
            let mut all = Vec::new();
            let mut after = String::new();
            loop {
                self.1.fetch_add(1, Ordering::Relaxed);
                let later = self.0.iter().filter(|(name, _)| **name > after);
                let page: Vec<_> = later.take(10).map(|(_, entry)| entry.clone()).collect();
                all.extend_from_slice(&page);
                let Some(last) = page.get(9) else { return Ok(all) };
                after = last.name.to_string().max(skip(&page).unwrap_or_default());
            }
        }

        fn has_objects(&self) -> Result<bool> {
            Ok(true)
        }

        fn open(&self, _: &Entry) -> Result<Box<dyn Read + '_>> {
            Err(Error::interrupted())
        }

        fn read_all(&self, _: &[&Entry]) -> Result<Vec<Bytes>> {
            Err(Error::interrupted())
        }

        fn create(&self, _: &Name) -> Result<Box<dyn Upload + '_>> {
            Err(Error::interrupted())
        }

        fn delete(&self, _: &[Name]) -> Result<()> {
            Err(Error::interrupted())
        }
    }

    #[test]
    fn a_reader_of_recent_changes_skips_the_pages_of_older_ones() {
        let word =
            |at| if at % 50 == 0 { format!("{at}-{at} b{at}") } else { format!("{at}-{at}") };
        let whole = timeline(&(2..1000).map(word).collect::<Vec<_>>().join(" "));
        let names = whole.entries.iter().map(|it| (it.name.to_string(), it.clone()));
        let pages = Arc::new(Pages(names.collect(), AtomicUsize::new(0)));
        let settings = Settings::parse(["./unused", "", "", ""]).unwrap().unwrap();
        let mut archive = Archive::open(&settings, <_>::default()).unwrap();
        archive.storage = pages.clone();
        for (reach, first, pages_max) in [
            (ListingDepth::All, 50, 110),
            (ListingDepth::Revision(i64::MAX), 950, 16),
            (ListingDepth::Time(940), 900, 21),
        ] {
            let spans = archive.list(reach).unwrap()[0].restorable_spans();
            let spans: Vec<_> = spans.iter().map(|it| (it.from_revision, it.to_revision)).collect();
            assert_eq!(spans, [(first, 999)], "{reach:?}");
            assert!(pages.1.swap(0, Ordering::Relaxed) <= pages_max, "{reach:?}");
        }
    }
}
