//! Finds unreadable objects, and marks them so that the status offers no state that needs them.
//!
//! A damage marker affects only the status. A restore still tries a marked object if it needs it,
//! because the object or its key may have been put back.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use crate::error::{Error, Result};
use crate::names::{Entry, Name, ObjectKind};
use crate::objects::Archive;
use crate::replay::check_state_continuity;
use crate::timeline::Timeline;

/// The number of damage markers after which further unreadable objects are not all marked. A lost
/// key, for example, makes every object unreadable.
const DAMAGE_MARKERS_MAX: usize = 100;

/// Marks the object that a failed read names as damaged, in memory, and returns the read's error as
/// `Some`. An error that names no object is returned as `Err`.
fn mark_unreadable_object(timeline: &mut Timeline, outcome: Result<()>) -> Result<Option<Error>> {
    let Err(why) = outcome else { return Ok(None) };
    let Some(object) = &why.object else { return Err(why) };
    timeline.marks.insert(object.damage_marker());
    Ok(Some(why))
}

fn intact_bases(timeline: &Timeline) -> Vec<Entry> {
    timeline.complete_bases().filter(|base| timeline.is_intact(base)).cloned().collect()
}

/// Checks that the newest CA object opens, and tries the base snapshots from each end of the
/// timeline until one opens: a lost key or cold storage affects a whole end. Marks the unreadable
/// objects in memory, and returns the first failure.
///
/// # Errors
/// Fails if the archive does not answer.
pub fn probe(archive: &Archive, timeline: &mut Timeline) -> Result<Option<Error>> {
    // An object of the kind `Files` holds the CA's files.
    let files = timeline.objects_of_kind(ObjectKind::Files).next_back();
    let outcome = match files {
        Some(files) if timeline.is_intact(files) => archive.check_object_opens(files),
        _ => Ok(()),
    };
    let mut first = mark_unreadable_object(timeline, outcome)?;

    let mut bases = intact_bases(timeline);
    for _ in ["newest", "oldest"] {
        while let Some(base) = bases.pop() {
            // `None` means that the base opens.
            let Some(why) = mark_unreadable_object(timeline, archive.check_object_opens(&base))?
            else {
                break;
            };
            first.get_or_insert(why);
        }
        bases.reverse();
    }
    Ok(first)
}

/// Reads a base snapshot to its end. If it is damaged, marks it in memory and returns the error as
/// `Some`.
fn read_base_or_mark_damage(
    archive: &Archive,
    timeline: &mut Timeline,
    base: &Entry,
) -> Result<Option<Error>> {
    let state = timeline
        .find_object(&base.name.with_kind(ObjectKind::State))
        .expect("the base is complete");
    let read = archive
        .read_object(state)
        .and_then(|state| archive.read_base(base, &state, &mut io::sink()));
    mark_unreadable_object(timeline, read)
}

/// Returns whether a base snapshot can be read to its end. If not, marks it as damaged in the
/// archive.
pub(crate) fn verify_base(
    archive: &Archive,
    timeline: &mut Timeline,
    base: &Entry,
) -> Result<bool> {
    let known = timeline.marks.clone();
    if read_base_or_mark_damage(archive, timeline, base)?.is_none() {
        return Ok(true);
    }

    // The damage may be in the base's state object.
    timeline.marks.insert(base.name.damage_marker());
    // An error is ignored: the disk may have no space for the markers.
    sync_damage_markers(archive, &known, timeline).ok();
    Ok(false)
}

/// Reads every object that some restorable state needs. Replaces the damage markers in memory with
/// the result, and returns the first failure.
pub(crate) fn find_damaged_objects(
    archive: &Archive,
    timeline: &mut Timeline,
) -> Result<Option<Error>> {
    let known = timeline.clone();
    let mut first = None;

    // The marker of an object that is gone stays, because no read can find that damage again.
    let is_there =
        |mark: &Name| known.find_object(&Name { is_damage: false, ..mark.clone() }).is_some();
    timeline.marks.retain(|mark| !mark.is_damage || !is_there(mark));
    for base in known.complete_bases() {
        first = first.or(read_base_or_mark_damage(archive, timeline, base)?);
    }

    let files = known.objects_of_kind(ObjectKind::Files).next_back();
    let mut others: Vec<_> = known.objects_of_kind(ObjectKind::Changes).chain(files).collect();
    let bases = intact_bases(timeline);
    // The raft index up to which the changes of leases and users are accounted for.
    let mut index = 0;
    loop {
        // The loss of an object without revisions shows only in the next object.
        let read = archive.read_each_object(&others, &mut |name, object| {
            let base = bases[..bases.partition_point(|base| base.name < *name)].last();
            if let Some((state, base)) = object.state.zip(base) {
                check_state_continuity(name, &state, base.name.index.max(index))?;
                index = index.max(name.index);
            }
            Ok(ControlFlow::Continue(()))
        });
        let Some(why) = mark_unreadable_object(timeline, read)? else { return Ok(first) };

        // Continue after the damaged object.
        index = why.object.as_ref().map_or(index, |name| name.index.max(index));
        let damaged = others.iter().position(|entry| Some(&entry.name) == why.object.as_deref());
        others.drain(..=damaged.unwrap_or(others.len() - 1));
        if timeline.marks.len() > DAMAGE_MARKERS_MAX {
            // One marker already rules out all states up to the next base.
            let next = bases.iter().find(|base| Some(&base.name) > why.object.as_deref());
            others.retain(|entry| Some(*entry) == files || next.is_some_and(|next| *entry > next));
        }
        first.get_or_insert(why);
    }
}

/// Uploads the timeline's markers that are not in `known`, and deletes the `known` ones it lacks.
pub(crate) fn sync_damage_markers(
    archive: &Archive,
    known: &BTreeSet<Name>,
    timeline: &Timeline,
) -> Result<()> {
    for mark in timeline.marks.difference(known) {
        let event = "archive_damaged";
        let object = Name { is_damage: false, ..mark.clone() };
        let hint = "put the object or its key back, and run: kat-agent archive verify --all";
        tracing::warn!(event, %object, hint, "an object of the archive cannot be read");
        archive.write_marker(mark.clone())?;
    }

    let mended: Vec<_> = known.difference(&timeline.marks).cloned().collect();
    if mended.is_empty() { Ok(()) } else { archive.storage.delete(&mended) }
}
