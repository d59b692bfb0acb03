//! Deletes old backups when their space is needed: for a new backup, for a snapshot from the raft
//! leader, or for the store itself. The newest intact backup always stays.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use jiff::Timestamp;
use parking_lot::Mutex;

use super::directory;
use super::retention::Retention;
use crate::data_dir::paths::Paths;
use crate::data_dir::state_file::{DataDirContents, inspect_data_dir};
use crate::space::are_on_one_disk;
use kat_core::engine::pinned;
use kat_server::config::Config;
use kat_server::data_dir::OldBackups;
use kat_server::snapshot::{BackupFile, HashPolicy, Progress, check_snapshot_file};

/// A node's backups, as an entry in the list of what may be deleted for the store.
pub(crate) struct NodeBackups {
    paths: Paths,
    retention: Retention,
    /// Whether deleting has freed too little. It is locked while backups are deleted.
    is_space_held: Mutex<bool>,
}

impl NodeBackups {
    pub(crate) fn new(config: &Config, paths: &Paths) -> NodeBackups {
        let retention = Retention::from_spec(&config.spec);
        NodeBackups { paths: paths.clone(), retention, is_space_held: Mutex::default() }
    }
}

impl OldBackups for NodeBackups {
    fn bytes(&self) -> (u64, u64) {
        let backups = backups_on_store_disk(&self.paths).unwrap_or_default();
        let old = backups.iter().skip(1).map(backup_file_bytes).sum();
        (old + backups.first().map_or(0, backup_file_bytes), old)
    }

    fn delete(&self, missing: &dyn Fn() -> u64) {
        // An earlier call may still wait for the disk.
        let Some(mut is_held) = self.is_space_held.try_lock() else { return };
        let is_intact = |backup: &BackupFile| {
            let path = &backup.path;
            let progress = Progress::default();
            File::open(path).is_ok_and(|file| {
                // Only the verdict matters, so the visitor ignores the keys.
                check_snapshot_file(path, &file, HashPolicy::Required, &progress, &mut |_| {})
                    .is_ok()
            })
        };

        let deleted = backups_on_store_disk(&self.paths).and_then(|backups| {
            let missing = || Ok(missing());
            delete_backups_for_space(&backups, self.retention, missing, is_intact, &mut is_held)
        });
        if let Err(why) = deleted {
            tracing::debug!(%why, "cannot delete old backups");
        }
    }
}

/// Returns this node's backups, the newest first, if they are on the same disk as the store.
fn backups_on_store_disk(paths: &Paths) -> io::Result<Vec<BackupFile>> {
    let directory = directory::own_backup_dir(paths);
    match inspect_data_dir(&paths.data_dir) {
        Ok(DataDirContents::Node(record)) if are_on_one_disk(&paths.data_dir, &directory) => {
            record.backup_owner().list_backups(&directory, Timestamp::now())
        }
        _ => Ok(Vec::new()),
    }
}

fn backup_file_bytes(backup: &BackupFile) -> u64 {
    fs::metadata(&backup.path).map_or(0, |metadata| metadata.len())
}

/// Deletes backups to free the bytes that `missing` returns. Returns whether enough space is free.
///
/// If file system snapshots or hard links keep the files, deleting frees nothing. `is_space_held`
/// is then set, and stops further deletions until there is enough space. Otherwise each attempt
/// would delete more backups for nothing.
pub(crate) fn delete_backups_for_space(
    backups: &[BackupFile],
    retention: Retention,
    missing: impl Fn() -> io::Result<u64>,
    is_intact: impl FnMut(&BackupFile) -> bool,
    is_space_held: &mut bool,
) -> io::Result<bool> {
    let bytes = missing()?;
    if bytes == 0 || *is_space_held {
        *is_space_held = bytes > 0;
        return Ok(bytes == 0);
    }

    let Some(expendable) = select_backups_to_delete(backups, retention, bytes, is_intact) else {
        return Ok(false);
    };
    let event = "backups_deleted";
    let count = expendable.len();
    tracing::warn!(event, count, "the disk of backups is full: deleting old ones");
    for path in expendable {
        if !delete_backup(path) {
            return Ok(false);
        }
    }

    // The deleted files were large enough, so a remaining shortage suggests that something else
    // keeps their blocks.
    *is_space_held = missing()? > 0;
    Ok(!*is_space_held)
}

/// Selects the backups to delete to free `missing` bytes; `None` if deleting cannot free enough. It
/// also selects backups that retention would keep, because the node cannot run without space. Only
/// the newest intact backup always stays.
fn select_backups_to_delete(
    backups: &[BackupFile],
    retention: Retention,
    missing: u64,
    mut is_intact: impl FnMut(&BackupFile) -> bool,
) -> Option<Vec<&Path>> {
    let sizes: Vec<u64> = backups.iter().map(backup_file_bytes).collect();
    // One backup always stays. Check the sizes first, because choosing it reads whole files.
    if sizes.iter().sum::<u64>() - sizes.iter().min()? < missing {
        return None;
    }

    // By revision, which no wrong clock changes.
    let mut newest: Vec<_> = backups.iter().collect();
    newest.sort_by_key(|backup| Reverse(backup.revision));
    let intact = newest.into_iter().find(|backup| is_intact(backup))?;

    let times: Vec<_> = backups.iter().map(|backup| backup.time).collect();
    let mut freed = 0;
    let mut expendable = Vec::new();
    for at in retention.deletion_order(&times) {
        if freed < missing && backups[at].path != intact.path {
            freed += sizes[at];
            expendable.push(backups[at].path.as_path());
        }
    }
    (freed >= missing).then_some(expendable)
}

pub(crate) fn delete_backup(path: &Path) -> bool {
    let deleted = pinned::remove_file(path);
    let file = path.display().to_string();
    match &deleted {
        Ok(()) => tracing::debug!(file, "deleted an old backup"),
        Err(why) => tracing::warn!(file, %why, "cannot delete an old backup"),
    }
    deleted.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_server::snapshot::BackupOwner;

    const RETENTION: Retention = Retention { keep: 48, daily: 7, weekly: 4 };

    /// Makes six files of 1000 bytes, and returns a function that lists those that are left.
    fn six_backups(folder: &Path) -> impl Fn() -> Vec<BackupFile> {
        let owner =
            BackupOwner { cluster: "home".into(), uid: "7f3c2a1b".into(), node: "a".into() };
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        for age in 0..6 {
            let time = Timestamp::from_second(now.as_second() - 60 * age).unwrap();
            fs::write(folder.join(owner.file_name(time, 100 - age)), [0; 1000]).unwrap();
        }
        let folder = folder.to_owned();
        move || owner.list_backups(&folder, now).unwrap()
    }

    #[test]
    fn old_backups_make_space_for_a_new_one() {
        let folder = tempfile::tempdir().unwrap();
        let list = six_backups(folder.path());
        let make = |missing: u64, damaged: i64| {
            let backups = list();
            let freed = || 1000 * (backups.len() - list().len()) as u64;
            let missing = || Ok(missing.saturating_sub(freed()));
            let is_intact = |backup: &BackupFile| backup.revision != damaged;
            let made =
                delete_backups_for_space(&backups, RETENTION, missing, is_intact, &mut false)
                    .unwrap();
            (made, list().iter().map(|backup| backup.revision).collect::<Vec<_>>())
        };
        assert_eq!(make(1500, 0), (true, vec![100, 99, 98, 97]));
        assert_eq!(make(3001, 0), (false, vec![100, 99, 98, 97]), "it would be of no use");
        assert_eq!(make(3000, 100), (true, vec![99]), "the newest one is damaged");
        assert_eq!(make(1, 0), (false, vec![99]));
    }

    #[test]
    fn backups_stay_while_their_deletion_frees_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let list = six_backups(folder.path());
        let mut is_space_held = false;
        let mut make = |missing: u64| {
            let missing = || Ok(missing);
            let made =
                delete_backups_for_space(&list(), RETENTION, missing, |_| true, &mut is_space_held);
            (made.unwrap(), list().len())
        };
        assert_eq!(make(1500), (false, 4));
        assert_eq!(make(1500), (false, 4), "the next ones would be deleted for nothing, too");
        assert_eq!(make(0), (true, 4), "the operator has freed space");
        assert_eq!(make(1), (false, 3));
    }

    #[test]
    fn backups_that_are_too_small_in_any_case_are_not_read() {
        let folder = tempfile::tempdir().unwrap();
        let backups = six_backups(folder.path())();
        let read = |_: &BackupFile| unreachable!("one of them stays, and the others are too small");
        assert_eq!(select_backups_to_delete(&backups, RETENTION, 5001, read), None);
        assert_eq!(select_backups_to_delete(&[], RETENTION, 1, read), None);
        assert_eq!(select_backups_to_delete(&backups, RETENTION, 5000, |_| true).unwrap().len(), 5);
    }
}
