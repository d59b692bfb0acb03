//! Finds the objects that cannot be read, and marks them, so that no status offers their states.
//!
//! A mark binds only the status. A restore tries a marked object if it needs that, because the
//! object or its key may have been put back.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use crate::error::{Error, Result};
use crate::names::{Entry, Kind, Name};
use crate::objects::Archive;
use crate::replay::follows;
use crate::timeline::Timeline;

/// Beyond so many marks, as after the loss of a key, not every object gets one.
const MARKS_MAX: usize = 100;

/// Marks an object in memory if the outcome of its reading blames it, and returns that error.
fn take(timeline: &mut Timeline, outcome: Result<()>) -> Result<Option<Error>> {
    let Err(why) = outcome else { return Ok(None) };
    timeline.marks.insert(why.object.as_ref().ok_or_else(|| why.clone())?.damage());
    Ok(Some(why))
}

fn intact_bases(timeline: &Timeline) -> Vec<Entry> {
    timeline.bases().filter(|base| timeline.is_intact(base)).cloned().collect()
}

/// Tries the newest CA, and the bases from either end up to one that opens: a lost key and cold
/// storage take a whole end. Marks the others in memory, and returns the first failure.
///
/// # Errors
/// The archive does not answer.
pub fn probe(archive: &Archive, timeline: &mut Timeline) -> Result<Option<Error>> {
    let files = timeline.all(Kind::Files).next_back().filter(|it| timeline.is_intact(it));
    let outcome = files.map_or(Ok(()), |files| archive.probe(files));
    let (mut first, mut bases) = (take(timeline, outcome)?, intact_bases(timeline));
    for _ in ["newest", "oldest"] {
        while let Some(base) = bases.pop() {
            let Some(why) = take(timeline, archive.probe(&base))? else { break };
            first.get_or_insert(why);
        }
        bases.reverse();
    }
    Ok(first)
}

/// Reads a complete base to its end. Marks it in memory if it is damaged, and returns that error.
fn read_base(archive: &Archive, timeline: &mut Timeline, base: &Entry) -> Result<Option<Error>> {
    let state = timeline.find(&base.name.with(Kind::State)).expect("the base is complete");
    let read = archive.read(state).and_then(|it| archive.read_base(base, &it, &mut io::sink()));
    take(timeline, read)
}

/// Tells whether a complete base can be read. If not, the base is no longer intact.
pub(crate) fn verify_base(
    archive: &Archive,
    timeline: &mut Timeline,
    base: &Entry,
) -> Result<bool> {
    let known = timeline.marks.clone();
    if read_base(archive, timeline, base)?.is_none() {
        return Ok(true);
    }
    // The damage may be in its state.
    timeline.marks.insert(base.name.damage());
    // The disk may have no room for the marks.
    record(archive, &known, timeline).ok();
    Ok(false)
}

/// Reads all objects that a state needs. Puts what it finds in the place of the marks in memory,
/// and returns the first failure.
pub(crate) fn read_all(archive: &Archive, timeline: &mut Timeline) -> Result<Option<Error>> {
    let (known, mut first) = (timeline.clone(), None);
    let is_there = |mark: &Name| known.find(&Name { is_damage: false, ..mark.clone() }).is_some();
    timeline.marks.retain(|mark| !mark.is_damage || !is_there(mark));
    for base in known.bases() {
        first = first.or(read_base(archive, timeline, base)?);
    }
    let files = known.all(Kind::Files).next_back();
    let mut others: Vec<_> = known.all(Kind::Changes).chain(files).collect();
    let (bases, mut index) = (intact_bases(timeline), 0);
    loop {
        // Only the next object shows the loss of one without revisions.
        let read = archive.read_each(&others, &mut |name, object| {
            let base = bases[..bases.partition_point(|base| base.name < *name)].last();
            if let Some((state, base)) = object.state.zip(base) {
                follows(name, &state, base.name.index.max(index))?;
                index = index.max(name.index);
            }
            Ok(ControlFlow::Continue(()))
        });
        let Some(why) = take(timeline, read)? else { return Ok(first) };
        index = why.object.as_ref().map_or(index, |name| name.index.max(index));
        let damaged = others.iter().position(|it| Some(&it.name) == why.object.as_deref());
        others.drain(..=damaged.unwrap_or(others.len() - 1));
        if timeline.marks.len() > MARKS_MAX {
            // One mark ends all states up to the next base.
            let next = bases.iter().find(|it| Some(&it.name) > why.object.as_deref());
            others.retain(|it| Some(*it) == files || next.is_some_and(|next| *it > next));
        }
        first.get_or_insert(why);
    }
}

/// Writes the marks that a timeline has beyond the known ones, and deletes those that it lacks.
pub(crate) fn record(archive: &Archive, known: &BTreeSet<Name>, timeline: &Timeline) -> Result<()> {
    for mark in timeline.marks.difference(known) {
        let (event, object) = ("archive_damaged", Name { is_damage: false, ..mark.clone() });
        let hint = "put the object or its key back, and run: kat-agent archive verify --all";
        tracing::warn!(event, %object, hint, "an object of the archive cannot be read");
        archive.mark(mark.clone())?;
    }
    let mended: Vec<_> = known.difference(&timeline.marks).cloned().collect();
    if mended.is_empty() { Ok(()) } else { archive.storage.delete(&mended) }
}
