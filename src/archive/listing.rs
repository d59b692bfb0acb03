//! Lists an archive, whole or from a recent base on.
//!
//! A week of changes is more than a hundred pages of a bucket. Bases sort before changes, so the
//! listing knows them when it decides which changes to skip.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::Result;
use crate::names::{Entry, Kind, Name};
use crate::objects::Archive;
use crate::timeline::Timeline;

/// The oldest changes that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    All,
    Revision(i64),
    Time(i64),
}

impl Archive {
    /// Lists the timelines, the oldest first.
    ///
    /// # Errors
    /// Those of the directory or the bucket.
    pub fn timelines(&self) -> Result<Vec<Timeline>> {
        self.list(Reach::All)
    }

    /// Does the same, and may leave out older changes, and changes without revisions.
    ///
    /// # Errors
    /// Those of the directory or the bucket.
    pub fn list(&self, reach: Reach) -> Result<Vec<Timeline>> {
        let (mut bases, mut floors) = (Vec::new(), BTreeMap::<Arc<str>, i64>::new());
        let mut skip = |page: &[Entry]| {
            let names = page.iter().map(|entry| &entry.name).filter(|name| !name.is_mark());
            bases.extend(names.filter(|name| name.kind == Kind::Base).cloned());
            let (first, last) = (&page.first()?.name, &page.last()?.name);
            let Name { timeline, from, to, .. } = last;
            if reach == Reach::All || last.kind != Kind::Changes || last.is_mark() {
                return None;
            }
            bases.retain(|base| base.timeline == *timeline);
            // An object may begin before the base that it follows, so one more base is listed.
            let needed = &bases[..needed_bases(&bases, reach)];
            let (text, floor) = match needed.last_chunk() {
                Some([before, base]) if *from < before.to => {
                    (format!("{:012}", before.to), base.to)
                }
                _ if from > to && first.from == *from => (format!("{from:012}-{to:012}-~"), 0),
                _ => return None,
            };
            let known = floors.entry(Arc::clone(timeline)).or_default();
            *known = floor.max(*known);
            Some(format!("{timeline}/changes-{text}"))
        };
        let mut all = Timeline::of(self.storage.list(&mut skip)?);
        all.iter_mut().for_each(|it| it.listed_after = floors.get(&it.name).copied());
        Ok(all)
    }
}

/// Counts the bases up to the last one that is surely before the reach.
fn needed_bases(bases: &[Name], reach: Reach) -> usize {
    match reach {
        Reach::All => 0,
        Reach::Revision(revision) => bases.partition_point(|base| base.to < revision),
        Reach::Time(time) => {
            let before = &bases[..bases.iter().take_while(|base| base.time < time).count()];
            // A later base with an earlier time has that from a wrong clock.
            (1..).zip(before).max_by_key(|(_, base)| base.time).map_or(0, |(count, _)| count)
        }
    }
}
