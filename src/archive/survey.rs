//! [`ListingJob`]: lists the archive, deletes expired objects and probes the bases, on its own
//! thread. It also compares the listing with what the writer knew.

use std::collections::BTreeSet;

use crate::error::Result;
use crate::host::BackgroundJob;
use crate::names::{Entry, Name, ObjectKind};
use crate::objects::Archive;
use crate::timeline::Timeline;
use crate::{damage, retention};

pub(crate) struct ListingJob {
    /// The timeline as the writer knew it when the listing began.
    known: Timeline,
    pub(crate) job: BackgroundJob<Vec<Timeline>>,
}

impl ListingJob {
    /// Starts a job that lists the archive, deletes the expired objects of the timeline `own`, and
    /// updates its damage markers.
    pub(crate) fn spawn(archive: &Archive, own: &Timeline) -> Result<ListingJob> {
        let host = &*archive.host;
        let archive = archive.clone();
        let known = own.clone();
        let work = move || {
            let mut all = archive.timelines()?;
            if let Some(own) = all.iter_mut().find(|timeline| timeline.name == known.name) {
                delete_expired_objects(&archive, own);
                let marks = own.marks.clone();
                own.marks.extend(markers_for_vanished_objects(&archive, &known, own));
                damage::probe(&archive, own)?;
                damage::sync_damage_markers(&archive, &marks, own)?;
            }
            Ok(all)
        };
        Ok(ListingJob {
            known: own.clone(),
            job: BackgroundJob::spawn(host, "archive-list", work)?,
        })
    }

    /// Replaces the writer's timeline with the listing, but keeps the writer's changes since the
    /// listing began. Returns other writers' new objects, and whether the newest state still has
    /// all its objects.
    pub(crate) fn merge_listing_into_timeline(
        &self,
        all: &[Timeline],
        own: &mut Timeline,
    ) -> (Vec<Entry>, bool) {
        let known = &self.known;
        let listed = all.iter().find(|timeline| timeline.name == own.name).cloned();
        let mut listed = listed.unwrap_or_else(|| Timeline::new(own.name.clone()));

        let base = known.complete_bases().next_back();
        let since_base =
            known.entries.iter().filter(|entry| base.is_none_or(|base| *entry >= base));
        // A restore needs only the kinds `Base`, `State` and `Changes`, which sort first.
        let mut needed = since_base.filter(|entry| entry.name.kind <= ObjectKind::Changes);
        // Another member that shares the directory may have deleted them after a newer base.
        let is_whole = needed.all(|entry| listed.entries.contains(entry))
            || listed.complete_bases().next_back() > base;

        // The listing may still show objects that the writer has deleted meanwhile.
        let deleted: BTreeSet<&Entry> = known.entries.difference(&own.entries).collect();
        listed.entries.retain(|entry| !deleted.contains(entry));

        // After a partial listing, older objects and those without revisions only seem new.
        let is_news =
            |entry: &&Entry| known.listed_after.is_none() || Some(*entry) > known.entries.last();
        let arrived = listed.entries.difference(&own.entries).filter(is_news).cloned().collect();

        // The listing may lack objects that the writer has uploaded meanwhile.
        for entry in own.entries.difference(&known.entries) {
            listed.entries.insert(entry.clone());
        }
        listed.marks.extend(own.marks.difference(&known.marks).cloned());
        *own = listed;
        (arrived, is_whole)
    }
}

/// Returns damage markers for objects of changes that the writer knew, but that are now gone or
/// have another size: the first such object after each base snapshot. Names alone do not reveal the
/// loss of an object without revisions.
fn markers_for_vanished_objects(
    archive: &Archive,
    known: &Timeline,
    listed: &Timeline,
) -> Vec<Name> {
    // Another member that shares the directory may have deleted the expired objects.
    let expired = BTreeSet::from_iter(objects_past_retention(archive, known));
    let bases: Vec<_> = listed.complete_bases().collect();
    let mut gone: Vec<_> = known.entries.difference(&listed.entries).collect();
    gone.retain(|entry| !expired.contains(&entry.name));
    gone.retain(|entry| {
        entry.name.kind == ObjectKind::Changes && bases.first().is_some_and(|base| entry > base)
    });
    gone.dedup_by_key(|entry| bases.partition_point(|base| base < entry));
    gone.into_iter().map(|entry| entry.name.damage_marker()).collect()
}

fn objects_past_retention(archive: &Archive, own: &Timeline) -> Vec<Name> {
    let retention = i64::from(archive.settings.retention_days) * 86_400_000;
    retention::expired_objects(own, retention, archive.host.unix_millis())
}

fn delete_expired_objects(archive: &Archive, own: &mut Timeline) {
    let expired = objects_past_retention(archive, own);
    match archive.storage.delete(&expired) {
        Ok(()) => own.remove_objects(&expired),
        // A bucket may forbid deletions, and remove old objects by itself.
        Err(why) => tracing::warn!(why = why.what, "the expired objects of the archive stay"),
    }
}
