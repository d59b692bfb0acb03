//! [`DiskShortage`]: keeps an archive on the store's disk up to date while that disk is short of
//! space.
//!
//! The archive leaves a reserve of free space to the store. It may use half of that reserve
//! temporarily, if a new base will then replace all older objects. Otherwise it pauses, and reports
//! the space that it needs. It deletes in this order:
//!
//! 1. the stores that the member has set aside (`data_dir/room.rs`);
//! 2. the oldest base and its changes, after the next base has been read back;
//! 3. the newest changes, if a new base can follow at once, and fits only without them.
//!
//! It never deletes its last base. If the space would suffice without what other programs have
//! taken, it deletes nothing: they would take the freed space too.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::error::{Error, Fault, Result};
use crate::names::{Entry, Name, ObjectKind};
use crate::objects::Archive;
use crate::settings::Location;
use crate::timeline::Timeline;
use crate::{damage, retention, room};
use kat_core::engine::Space;
use kat_proto::units::size;

/// How long a shortage of disk space must last before objects are deleted, unless it is severe.
const SHORTAGE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The archive size, in bytes, below which no objects are deleted to free space: that would not
/// help the store. A small disk lowers this threshold.
const DELETABLE_ARCHIVE_BYTES_MIN: u64 = 4 << 20;

#[derive(Default)]
pub(crate) struct DiskShortage {
    since: Option<Duration>,
    /// The most space that the member and its archive have had for themselves.
    capacity: Option<u64>,
    /// The free space when the member's files were last measured.
    measured: Option<u64>,
    /// The error that names the space needed for the next base, if the archive cannot free it
    /// itself.
    lack: Option<Error>,
    /// Whether the archive shares the store's disk, and can free enough space for a base now.
    pub(crate) has_room_for_base: bool,
    /// Whether a new base snapshot should be uploaded now, so that older objects can be deleted.
    pub(crate) wants_base: bool,
}

/// The archive writer's current activity, which decides what may be deleted to free disk space.
#[derive(Clone, Copy)]
pub(crate) struct WriterActivity {
    /// The store's estimate of its own size on disk.
    pub(crate) store_bytes: u64,
    pub(crate) is_writing_base: bool,
    /// Whether the last upload of a base snapshot failed for lack of space.
    pub(crate) base_overflowed: bool,
    /// Whether a listing is running. It would mistake deleted changes for lost ones.
    pub(crate) is_listing: bool,
}

impl DiskShortage {
    /// Deletes archive objects to free disk space for the store, and fails if the archive has to
    /// pause. `can_write_base` may be slow.
    pub(crate) fn free_disk_space(
        &mut self,
        archive: &Archive,
        own: &mut Timeline,
        data_dir: &Path,
        activity: WriterActivity,
        can_write_base: impl FnOnce() -> bool,
    ) -> Result<()> {
        let WriterActivity { store_bytes, is_writing_base, base_overflowed, is_listing } = activity;
        let Location::Directory(path) = &archive.settings.location else { return Ok(()) };

        // `None` means that the archive is not known to share the store's disk.
        let space = || archive.host.shared_disk(data_dir, path);
        let free = || space().map_or(u64::MAX, |space| space.free);
        // `reserve` is the space that should stay free for the store.
        let reserve =
            space().map_or(0, |space| room::store_reserve_bytes(space.total, store_bytes));
        // A base is at most a little larger than the store.
        let floor = reserve / 2;
        let base_max = store_bytes + store_bytes / 16;

        let now = archive.host.now();
        let target = reserve.max(floor + base_max);
        let own_bytes = || archive.host.member_bytes().unwrap_or(store_bytes) + timeline_bytes(own);
        let taken = space().map_or(0, |it| self.taken_by_others(it, own_bytes, reserve, target));
        if taken > 0 && free() < target && target <= free().saturating_add(taken) {
            // An unfinished base looks like another program's file. It stops at `floor` by itself.
            if is_writing_base {
                (self.wants_base, self.has_room_for_base) = (false, false);
                return Ok(());
            }
            // With less than they have taken, the archive's growth would soon pause it again.
            let missing = (reserve + base_max).saturating_sub(free()).max(taken);
            return self.leave_to_others(archive, reserve, missing, free());
        }
        if free() < target {
            archive.host.make_room(target - taken.min(target));
        }

        // `since` is the time at which the free space fell below the target.
        self.since = if free() < target { Some(self.since.unwrap_or(now)) } else { None };
        let lasts = self.since.is_some_and(|since| now > since + SHORTAGE_GRACE_PERIOD);
        // A brief shortage deletes nothing, unless it is severe or a base has run out of space.
        let may_delete = (lasts || base_overflowed || free() < reserve / 4 * 3)
            && timeline_bytes(own) >= DELETABLE_ARCHIVE_BYTES_MIN.min(reserve / 16);

        delete_oldest_bases(archive, own, || may_delete && free().saturating_add(taken) < target)?;

        let last = intact_bases(own).next_back().or(own.complete_bases().next_back()).cloned();
        let last_bytes = last.as_ref().map_or(0, |last| last.bytes);
        let total = timeline_bytes(own);
        // A new base must fit beside the last one, and leave the reserve once it is alone.
        let room = free().saturating_add(total);
        let missing = |base: u64| (base + reserve.max(floor + last_bytes)).saturating_sub(room);
        // The store may compress well, so the last base is the estimate until an attempt fails.
        let base = if base_overflowed { base_max } else { base_max.min(last_bytes) };
        // With at most one intact base, only a new base lets the older objects be deleted.
        let is_crowded = free() < reserve + base_max
            && total >= base + reserve / 4
            && intact_bases(own).nth(1).is_none();
        self.wants_base = !is_writing_base && (is_crowded || base_overflowed);

        // The newest changes go only if a base fits without them, and can follow at once.
        if self.wants_base
            && may_delete
            && !is_listing
            && free() < floor + base
            && missing(base_max) == 0
        {
            let wanted = (reserve + base_max).saturating_sub(free());
            let names = newest_objects_to_delete(own, last.as_ref(), wanted);
            if !names.is_empty() && can_write_base() {
                delete_objects_for_space(archive, own, &names)?;
            }
        }

        // The archive may use half of the reserve for a base that will replace the older objects.
        let may_borrow = is_writing_base || missing(base) == 0;
        archive.reserve.store(if may_borrow { floor } else { reserve }, Ordering::Relaxed);
        let asked = missing(base_max).max(taken);
        self.lack = (!may_borrow).then(|| space_needed_error(reserve, asked));
        self.has_room_for_base = reserve > 0 && !is_writing_base && may_borrow;
        match &self.lack {
            Some(lack) if free() < reserve => Err(lack.clone()),
            _ => Ok(()),
        }
    }

    /// Returns the space that other programs have taken since the member had most for itself. A
    /// shortage that precedes the start counts as theirs, as far as they have files on the disk.
    fn taken_by_others(
        &mut self,
        space: Space,
        own_bytes: impl FnOnce() -> u64,
        reserve: u64,
        target: u64,
    ) -> u64 {
        // Measuring reads all directories of the member. In a shortage, each turn measures: the
        // last result may include a base that has joined the timeline since.
        let is_steady = self.measured.is_some_and(|free| space.free.abs_diff(free) < reserve / 32);
        if is_steady && space.free >= target {
            return 0;
        }

        let own_bytes = own_bytes();
        let now = space.free.saturating_add(own_bytes);
        let at_start = own_bytes.saturating_add(target);
        let most = self.capacity.unwrap_or(at_start).min(space.total).max(now);
        self.capacity = Some(most);
        self.measured = Some(space.free);
        // The raft log and temporary files make the measure vary a little.
        if most - now < reserve / 4 { 0 } else { most - now }
    }

    /// Deletes nothing, and pauses when only the store's reserve is free.
    fn leave_to_others(
        &mut self,
        archive: &Archive,
        reserve: u64,
        missing: u64,
        free: u64,
    ) -> Result<()> {
        let mut lack = space_needed_error(reserve, missing);
        lack.what += ", and other files have filled it";
        archive.reserve.store(reserve, Ordering::Relaxed);
        let DiskShortage { capacity, measured, .. } = *self;
        *self = DiskShortage { capacity, measured, lack: Some(lack.clone()), ..<_>::default() };
        if free < reserve { Err(lack) } else { Ok(()) }
    }

    /// Replaces an out-of-space error with one that says how much space to free.
    pub(crate) fn explain_out_of_space(&self, why: &Error) -> Error {
        match &self.lack {
            Some(lack) if why.is_out_of_space() => lack.clone(),
            _ => why.clone(),
        }
    }
}

fn intact_bases(own: &Timeline) -> impl DoubleEndedIterator<Item = &Entry> {
    own.complete_bases().filter(|base| own.is_intact(base))
}

fn timeline_bytes(own: &Timeline) -> u64 {
    own.entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.bytes))
}

/// Returns the newest changes and unusable bases that add up to `wanted` bytes. The newest come
/// first, so an interrupted deletion leaves no gap.
fn newest_objects_to_delete(own: &Timeline, kept: Option<&Entry>, mut wanted: u64) -> Vec<Name> {
    let is_kept =
        |name: &Name| kept.is_some_and(|base| name.with_kind(ObjectKind::Base) == base.name);
    let mut names = Vec::new();
    for entry in own.entries.iter().rev() {
        if wanted == 0 {
            break;
        }
        if entry.name.kind <= ObjectKind::Changes && !is_kept(&entry.name) {
            wanted = wanted.saturating_sub(entry.bytes);
            names.push(entry.name.clone());
        }
    }
    names
}

/// Deletes bases and their changes while `is_short`. One goes only after the next was read back.
fn delete_oldest_bases(
    archive: &Archive,
    own: &mut Timeline,
    is_short: impl Fn() -> bool,
) -> Result<()> {
    while is_short() {
        let Some(second) = intact_bases(own).nth(1).cloned() else { break };
        if damage::verify_base(archive, own, &second)? {
            let names = retention::objects_before_base(own, &second);
            delete_objects_for_space(archive, own, &names)?;
        }
    }
    Ok(())
}

fn delete_objects_for_space(archive: &Archive, own: &mut Timeline, names: &[Name]) -> Result<()> {
    let event = "archive_gave_way";
    let objects = names.len();
    tracing::warn!(event, objects, "the disk is short of space: deleting from the archive");
    archive.storage.delete(names)?;
    own.remove_objects(names);
    Ok(())
}

fn space_needed_error(reserve: u64, missing: u64) -> Error {
    // `size` rounds down by up to a tenth.
    let reserve = size(reserve);
    let missing = size(missing + missing / 8);
    let what = format!("the archive pauses: its disk keeps {reserve} for the store");
    let fix = format!(
        "free {missing} on that disk, where the status names any unused files; or move the \
         archive to another disk or a bucket"
    );
    Fault::Full.error(what, fix)
}
