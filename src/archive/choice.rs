//! [`Wanted`]: chooses the timeline and the revision of a restore, and never guesses.
//!
//! Without a name, the timeline is the only one that no other has replaced. A timeline replaces the
//! one that it continues, unless that cluster ran on: then one of the two is a copy.

use serde::{Deserialize, Serialize};

use crate::error::{Error, Fault, Result};
use crate::moment::{Moment, show_time};
use crate::names::{Kind, Name};
use crate::objects::Archive;
use crate::replay::not_covered;
use crate::restore::REVISIONS_SKIPPED;
use crate::timeline::Timeline;
use crate::times::{self, Fit};

/// The operator's choice; by default the newest state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Wanted {
    pub moment: Option<Moment>,
    /// The name of a timeline, or its number.
    pub timeline: Option<String>,
}

/// A state of an archive.
#[derive(Clone, Copy)]
pub struct Point<'a> {
    pub timeline: &'a Timeline,
    pub revision: i64,
    /// The time that was asked for.
    pub millis: Option<i64>,
    /// False if the next revision has no time, and may have been written before that.
    pub is_exact: bool,
    /// For the newest state: a higher revision that the cluster has had, and that no object holds.
    pub lost_until: Option<i64>,
}

impl Wanted {
    /// Returns the timelines that the choice allows, the newest first.
    ///
    /// # Errors
    /// There is none.
    pub fn timelines<'a>(
        &self,
        archive: &Archive,
        all: &'a [Timeline],
    ) -> Result<Vec<&'a Timeline>> {
        let is_named = |it: &&Timeline| {
            let has_name = |name: &str| *it.name == *name || name.parse() == Ok(it.number());
            self.timeline.as_deref().is_none_or(has_name)
        };
        let found: Vec<_> = all.iter().rev().filter(is_named).collect();
        let (place, fix) =
            (&archive.settings.location, "check the URL, or: kat-agent archive status");
        match &self.timeline {
            _ if all.is_empty() => {
                Err(Fault::NotCovered.error(format!("there is no archive in {place}"), fix))
            }
            Some(name) if found.is_empty() => {
                Err(Fault::NotCovered.error(format!("{place} has no timeline {name}"), fix))
            }
            _ => Ok(found),
        }
    }

    /// Returns the timeline of the newest state.
    ///
    /// # Errors
    /// There is none, or several could be meant.
    pub fn current<'a>(&self, archive: &Archive, all: &'a [Timeline]) -> Result<&'a Timeline> {
        only(archive, "could be the newest", &heads(&self.timelines(archive, all)?))
    }

    /// Finds the point.
    ///
    /// # Errors
    /// No timeline has it, or several do.
    pub fn find<'a>(&self, archive: &Archive, all: &'a [Timeline]) -> Result<Point<'a>> {
        let Some(moment) = self.moment else { return newest(self.current(archive, all)?) };
        let timelines = self.timelines(archive, all)?;
        let heads = heads(&timelines);
        let could_have = |it: &&Timeline| match moment {
            // A cluster without writes has no upload.
            Moment::Time(time) => {
                let is_head = heads.iter().any(|head| head.name == it.name);
                it.uploads().any(|name| name.time <= time)
                    && (is_head || it.uploads().any(|name| name.time >= time))
            }
            Moment::Revision(revision) => has(it, revision),
        };
        let candidates: Vec<_> = timelines.iter().copied().filter(could_have).collect();
        let candidates = if candidates.is_empty() { &heads[..1] } else { &candidates };
        let timeline = only(archive, "have that point", candidates)?;
        match moment {
            Moment::Time(time) => at_time(archive, timeline, time),
            Moment::Revision(revision) if has(timeline, revision) => {
                Ok(Point { timeline, revision, millis: None, is_exact: true, lost_until: None })
            }
            Moment::Revision(at) => Err(not_covered(timeline, &format!("revision {at}"))),
        }
    }
}

pub(crate) fn has(timeline: &Timeline, revision: i64) -> bool {
    timeline.spans().iter().any(|it| (it.from_revision..=it.to_revision).contains(&revision))
}

/// Returns those of some timelines that no other one of them has replaced; at least one.
fn heads<'a>(timelines: &[&'a Timeline]) -> Vec<&'a Timeline> {
    let has_data = |it: &Timeline| it.tip().is_some();
    let is_head = |it: &&Timeline| has_data(it) && !timelines.iter().any(|new| replaces(new, it));
    let heads: Vec<_> = timelines.iter().copied().filter(is_head).collect();
    if heads.is_empty() { timelines[..1].to_vec() } else { heads }
}

fn replaces(new: &Timeline, old: &Timeline) -> bool {
    let (Some(base), Some(tip)) = (new.bases().next(), old.tip()) else { return false };
    if new.number() <= old.number() || old.marked(Kind::Outlived).any(|it| it.index == new.number())
    {
        return false;
    }
    if new.marked(Kind::Origin).next().is_some() {
        return new.marked(Kind::Origin).any(|it| it.index == old.number() && it.to >= tip.name.to);
    }
    // 0.3.0 wrote no origin. A restore has raised the revision, and came after the last upload.
    let is_before = |name: &Name| name.time <= base.name.time;
    base.name.to >= tip.name.to + REVISIONS_SKIPPED
        && old.entries.iter().all(|it| is_before(&it.name))
}

/// Returns the one timeline, or describes all for the operator's choice.
fn only<'a>(archive: &Archive, why: &str, timelines: &[&'a Timeline]) -> Result<&'a Timeline> {
    let line = |it: &&Timeline| {
        let keys = it.tip().and_then(|tip| archive.read(tip).ok()?.lineage?.keys);
        let keys = keys.map_or("an unknown number of".to_owned(), |keys| keys.to_string());
        let [first, last] = [it.uploads().next(), it.uploads().next_back()]
            .map(|name| name.map_or("never".to_owned(), |name| show_time(name.time)));
        let (name, summary) = (&it.name, it.summary());
        let origin = summary.continues.map(|it| format!("; continues {it}")).unwrap_or_default();
        let revision = summary.revision;
        format!("\n  {name}: {keys} keys at revision {revision}, from {first} to {last}{origin}")
    };
    if let [timeline] = timelines {
        return Ok(timeline);
    }
    let lines: String = timelines.iter().map(line).collect();
    let fix = format!("choose one with --timeline; delete those of trials and accidents:{lines}");
    Err(Fault::Usage.error(format!("several timelines {why}"), fix))
}

fn newest(timeline: &Timeline) -> Result<Point<'_>> {
    let (spans, tip) = (timeline.spans(), timeline.tip().map_or(0, |tip| tip.name.to));
    let damaged = |what, fix: &str| Err::<_, Error>(Fault::Damaged.error(what, fix));
    match spans.last() {
        Some(span) if span.to_revision == tip => {
            let lost_until = Some(timeline.known_revision()).filter(|known| *known > tip);
            Ok(Point { timeline, revision: tip, millis: None, is_exact: true, lost_until })
        }
        Some(span) => {
            let last = span.to_revision;
            damaged(
                format!(
                    "the archive reaches revision {tip}, but an object after {last} is missing"
                ),
                &format!("put it back, or accept the loss: --revision {last}"),
            )
        }
        None => damaged(
            format!("timeline {} has no complete base", timeline.name),
            "put it back, or choose another one with --timeline",
        ),
    }
}

/// Finds the revision before the first one that was written after a time.
pub(crate) fn at_time<'a>(
    archive: &Archive,
    timeline: &'a Timeline,
    time: i64,
) -> Result<Point<'a>> {
    let place = times::place(times::stamps(archive, timeline, time)?, time, archive.host.millis());
    let (revision, is_exact) = (place.low, place.low == place.high);
    let is_gap = !is_exact && !timeline.all(Kind::Changes).any(|it| it.name.holds(revision + 1));
    match &place.fit {
        Fit::Ambiguous(crossings) => Err(times::ambiguous(time, &place, crossings)),
        Fit::Inside if has(timeline, revision) && !is_gap => {
            Ok(Point { timeline, revision, millis: Some(time), is_exact, lost_until: None })
        }
        _ => Err(not_covered(timeline, &show_time(time))),
    }
}

impl Point<'_> {
    /// The time of the state, for the operator.
    pub fn time(&self) -> Option<i64> {
        let last = self.timeline.uploads().next_back().filter(|last| last.to == self.revision);
        self.millis.or(last.map(|last| last.time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::timeline_name;
    use crate::timeline::tests::timeline;

    #[test]
    fn a_timeline_of_0_3_replaces_the_one_that_was_restored_and_ended_before() {
        let later = |text| Timeline { name: timeline_name(2, 1, 1), ..timeline(text) };
        let old = timeline("b1 2-9");
        assert!(replaces(&later("b1000000009@20"), &old));
        assert!(!replaces(&later("b1@20"), &old), "it began empty");
        assert!(!replaces(&later("b2000000005@7"), &old), "the old one ran on");
    }
}
