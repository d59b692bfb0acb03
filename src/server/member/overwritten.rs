//! Recognises a data directory over which an older copy of itself, or a restored one, was copied.
//!
//! `cp -r backup/. data` leaves the files that the member has written since the backup. They do not
//! fit the older ones, which looks like damage. A crash can leave the same signs, so they only
//! explain a start that has failed. The exception is a restore that has never run: it would open,
//! and replay the old member's log.

use std::fs;
use std::path::Path;

use crate::data_dir::{MemberDir, MemberFile};
use crate::errors::{Kind, Report, disk, quoted};
use kat_core::engine::{pinned, synced};

/// Records that the member directory `place` is restored, and has never run.
pub(super) fn mark_unused_restore(place: &MemberDir) -> Result<(), Report> {
    let path = place.file(MemberFile::UnusedRestore);
    pinned::write(&path, "").map_err(|why| disk("write", &path, &why))
}

/// Records that a member has opened. After a failure, its next start does so.
pub(super) fn unmark_unused_restore(place: &MemberDir) {
    synced::remove_file(&place.file(MemberFile::UnusedRestore)).ok();
}

/// Refuses a restored member directory that was copied over another member's files.
pub(super) fn refuse_restore_among_old_files(place: &MemberDir) -> Result<(), Report> {
    if !place.file(MemberFile::UnusedRestore).exists() || !has_mixed_age_directory(place) {
        return Ok(());
    }
    let what = format!("a restored directory was copied over {}", place.display());
    let fix = format!(
        "nothing was changed. Move {} aside, and copy the restored directory member there again",
        quoted(place)
    );
    Err(Kind::STORE.report(what, fix).because("the old member's writes would undo the restore"))
}

/// If the files in the member directory `place` show that a backup was copied over them, rewrites
/// the damage `report` to say so. Returns any other report unchanged.
pub(super) fn diagnose_overwritten_dir(place: &MemberDir, report: Report) -> Report {
    if !report.is_damage() || !has_mixed_age_directory(place) {
        return report;
    }

    let what = format!(
        "{} has files of two ages: it seems that a backup was copied over it",
        place.display()
    );
    let fix = format!(
        "copy into an empty place: move {} aside, and copy the backup's directory member there \
         again. If nothing was copied: {}",
        quoted(place),
        report.fix
    );
    Report { what, fix, ..report }
}

fn has_mixed_age_directory(place: &MemberDir) -> bool {
    let mut entries = fs::read_dir(place).into_iter().flatten().flatten();
    entries.any(|entry| has_mixed_age_files(&entry.path()))
}

/// Returns whether a directory mixes files from two points in time. The signs are a RocksDB
/// manifest that is newer than the one in `CURRENT`, or an unsealed raft log segment that also
/// has a second file, or is two or more segments older than another unsealed segment.
fn has_mixed_age_files(directory: &Path) -> bool {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = Vec::from_iter(files.filter_map(|it| it.file_name().into_string().ok()));
    let numbers = |prefix: &str, suffix: &str| {
        let number = |name: &String| name.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
        Vec::<u64>::from_iter(names.iter().filter_map(number))
    };

    let current = fs::read_to_string(directory.join("CURRENT")).unwrap_or_default();
    let current = current.trim().strip_prefix("MANIFEST-").and_then(|it| it.parse::<u64>().ok());
    let manifests = numbers("MANIFEST-", "");
    let has_later = |own| manifests.contains(&own) && manifests.iter().any(|other| own < *other);

    let open = [".open", ".log"].map(|end| numbers("segment-", end)).concat();
    let sealed = numbers("segment-", ".sealed");
    let is_outdated = |number: &u64| {
        let copies = open.iter().chain(&sealed).filter(|other| *other == number);
        copies.count() > 1 || open.iter().any(|other| number + 1 < *other)
    };
    current.is_some_and(has_later)
        || (directory.ends_with(MemberFile::Log.name()) && open.iter().any(is_outdated))
}
