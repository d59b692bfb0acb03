//! Keeps the damaged files of the last repairs in `member/damaged-TIME`, while the disk has room.
//! The same holds for `member/superseded`, the store that a snapshot has replaced, and for the
//! files of a removed member.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

use super::data_dir::{MEMBER, REMOVED_MEMBER_DIR};
use kat_core::engine::pinned;
use kat_core::engine::{SUPERSEDED, free_bytes, room_to_keep, synced};

const DAMAGED_DIR_PREFIX: &str = "damaged-";
/// The number of most recent repairs whose damaged files are kept.
const KEPT_REPAIRS_MAX: usize = 2;
/// How long the store that a snapshot has replaced is kept.
const SUPERSEDED_STORE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Moves the damaged files and directories `parts` into `member/damaged-TIME`, where TIME is
/// `began`, the repair's start in Unix seconds. Returns that directory, or `None` if there were no
/// files or the disk has no room to keep them. May be repeated after a crash.
pub(super) fn set_aside_damaged_files(
    member_dir: &Path,
    parts: &[PathBuf],
    began: i64,
) -> io::Result<Option<PathBuf>> {
    let time = Timestamp::from_second(began).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ");
    let directory = member_dir.join(format!("{DAMAGED_DIR_PREFIX}{time}"));

    for part in parts.iter().filter(|part| part.exists()) {
        pinned::create_dir_all(&directory)?;
        let target = directory.join(part.file_name().unwrap_or_default());
        if target.is_dir() {
            pinned::remove_dir_all(&target)?;
        }
        // The directory must have a durable name before it holds the only name of a file.
        synced::sync_directory(member_dir)?;
        synced::rename(part, &target)?;
    }

    // The kept files must leave room for a snapshot and a backup.
    let needed = room_to_keep(directory_size_bytes(&directory));
    let mut all = list_old_store_dirs(member_dir);
    // The files of this repair are deleted last.
    all.sort_by_key(|path| *path == directory);
    for (at, path) in all.iter().enumerate() {
        let is_surplus = all.len() - at > KEPT_REPAIRS_MAX;
        if is_surplus || free_bytes(member_dir) < needed {
            pinned::remove_dir_all(path)?;
        }
    }
    Ok(directory.exists().then_some(directory))
}

/// Deletes the kept files of earlier stores until `needed` bytes are free.
pub(super) fn free_disk_space(member_dir: &Path, needed: u64) {
    delete_old_stores_until(member_dir, || needed <= free_bytes(member_dir));
}

/// Deletes the directories of earlier stores (superseded, removed or damaged) if the superseded
/// store has expired, or if a store of `store_bytes` may need their disk space.
pub(super) fn prune_old_stores(member_dir: &Path, store_bytes: u64) {
    let age = || {
        fs::metadata(member_dir.join(SUPERSEDED).join(MEMBER)).ok()?.modified().ok()?.elapsed().ok()
    };
    let has_room = || room_to_keep(store_bytes) <= free_bytes(member_dir);
    delete_old_stores_until(member_dir, || {
        has_room() && age().is_none_or(|age| age < SUPERSEDED_STORE_RETENTION)
    });
}

/// Deletes the directories of earlier stores, in the order of [`list_old_store_dirs`], until
/// `is_enough` returns true.
pub(super) fn delete_old_stores_until(member_dir: &Path, is_enough: impl Fn() -> bool) {
    for directory in list_old_store_dirs(member_dir).iter().take_while(|_| !is_enough()) {
        let event = "kept_files_deleted";
        let path = directory.display().to_string();
        match pinned::remove_dir_all(directory) {
            Ok(()) => tracing::info!(event, path, "deleted the files of an earlier store"),
            Err(error) => return tracing::warn!(path, %error, "cannot delete an earlier store"),
        }
    }
}

/// Returns the total size of the files below a directory, in bytes.
pub(super) fn directory_size_bytes(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_size_bytes(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

/// Lists the directories of earlier stores in deletion order: the store that a snapshot has
/// replaced, a removed member, and then the damaged files of repairs, the oldest first.
pub(super) fn list_old_store_dirs(member_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(member_dir).into_iter().flatten().flatten();
    let kept =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(DAMAGED_DIR_PREFIX));
    let mut kept: Vec<_> = kept.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    kept.sort();

    let superseded = Some(member_dir.join(SUPERSEDED)).filter(|it| it.is_dir());
    let former =
        Some(member_dir.with_file_name(REMOVED_MEMBER_DIR)).filter(|it| it.join(MEMBER).is_dir());
    superseded.into_iter().chain(former).chain(kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_the_last_two_repairs_are_kept_if_there_is_room() {
        let folder = tempfile::tempdir().unwrap();
        let member_dir = folder.path();
        let parts = [folder.path().join("state")];
        let repair = |began, bytes| {
            fs::create_dir(&parts[0]).unwrap();
            fs::File::create(parts[0].join("table")).unwrap().set_len(bytes).unwrap();
            set_aside_damaged_files(member_dir, &parts, began).unwrap()
        };
        let kept = [1, 2, 3].map(|began| repair(began, 1).unwrap());
        assert!(kept[2].ends_with("damaged-19700101T000003Z"));
        assert!(kept[2].join("state/table").exists() && !parts[0].exists());
        assert_eq!(list_old_store_dirs(member_dir), kept[1..]);
        assert_eq!(
            set_aside_damaged_files(member_dir, &parts, 3).unwrap().as_ref(),
            Some(&kept[2]),
            "repeated"
        );
        // A sparse file: no disk has room for two more of it.
        assert_eq!(repair(4, free_bytes(member_dir).min(1 << 43)), None);
        assert!(list_old_store_dirs(member_dir).is_empty());
    }
}
