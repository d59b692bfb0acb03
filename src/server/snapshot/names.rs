//! The names of backups: `home_7f3c2a1b_node-a_20261222T214700Z_r88102.db`.
//!
//! The parts are the cluster name, the beginning of its UID, the node, the time and the revision.
//! So several nodes can share a directory, and the files of an older cluster with the same name
//! stay distinct. This module only parses names, and opens no files.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use kat_core::engine::planted;

/// The file name extension of a backup.
const BACKUP_EXTENSION: &str = ".db";
/// The file name extension of a backup that is still being written.
const PARTIAL_EXTENSION: &str = ".part";
/// The `strftime` format of the UTC time in a backup's name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The number of characters of the cluster UID in a backup's name.
const UID_PREFIX_CHARS: usize = 8;

/// The cluster and node whose store a backup holds, as its file name gives them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupOwner {
    pub cluster: String,
    pub uid: String,
    pub node: String,
}

/// A backup file, with the owner, time and revision parsed from its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFile {
    pub path: PathBuf,
    pub owner: BackupOwner,
    pub time: Timestamp,
    pub revision: i64,
}

impl BackupOwner {
    pub fn new(cluster: &str, uid: &str, node: &str) -> BackupOwner {
        let uid = uid.chars().filter(char::is_ascii_alphanumeric).take(UID_PREFIX_CHARS);
        BackupOwner { cluster: cluster.to_owned(), uid: uid.collect(), node: node.to_owned() }
    }

    fn file_name_prefix(&self) -> String {
        let BackupOwner { cluster, uid, node } = self;
        format!("{cluster}_{uid}_{node}_")
    }

    /// Returns the file name for a backup of `revision` that began at `time`.
    pub fn file_name(&self, time: Timestamp, revision: i64) -> String {
        format!(
            "{}{}_r{revision}{BACKUP_EXTENSION}",
            self.file_name_prefix(),
            time.strftime(TIME_FORMAT)
        )
    }

    /// Returns the temporary file name under which a backup is written.
    pub fn partial_file_name(&self, time: Timestamp) -> String {
        format!("{}{}{PARTIAL_EXTENSION}", self.file_name_prefix(), time.strftime(TIME_FORMAT))
    }

    /// Lists this node's partial (unfinished) backup files in a directory.
    pub fn list_partial_files(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let is_partial = |name: &str| {
            let time = name
                .strip_prefix(&self.file_name_prefix())
                .and_then(|rest| rest.strip_suffix(PARTIAL_EXTENSION));
            time.and_then(parse_time).is_some()
        };
        let names = list_file_names(directory)?.into_iter().filter(|name| is_partial(name));
        Ok(names.map(|name| directory.join(name)).collect())
    }

    /// The backups of this node in a directory, the newest first.
    pub fn list_backups(&self, directory: &Path, now: Timestamp) -> io::Result<Vec<BackupFile>> {
        let mut found = list_all_backups(directory, now)?;
        found.retain(|backup| backup.owner == *self);
        Ok(found)
    }
}

/// Returns all backups in a directory, the newest first. Backups dated in the future come last: the
/// clock was wrong when they were made, so their age is unknown.
pub fn list_all_backups(directory: &Path, now: Timestamp) -> io::Result<Vec<BackupFile>> {
    let names = list_file_names(directory)?;
    let mut found: Vec<_> =
        names.iter().filter_map(|name| parse_backup_name(directory, name)).collect();
    let rank = |backup: &BackupFile| (backup.time <= now, backup.time, backup.revision);
    found.sort_by(|a, b| (rank(b), &b.path).cmp(&(rank(a), &a.path)));
    Ok(found)
}

/// Returns the file names in a directory; an empty list if the directory does not exist.
fn list_file_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    // Another user's files would count as backups, and displace the real ones.
    let user = fs::metadata(directory)?.uid();
    names.retain(|name| planted::check_path(&directory.join(name), Some(user)).is_ok());
    Ok(names)
}

/// Parses the file name of a backup; `None` for any other name. Cluster and node names contain no
/// underscore, which separates the parts.
fn parse_backup_name(directory: &Path, name: &str) -> Option<BackupFile> {
    let parts: Vec<&str> = name.strip_suffix(BACKUP_EXTENSION)?.split('_').collect();
    let [cluster, uid, node, time, revision] = parts[..] else { return None };
    let owner = BackupOwner { cluster: cluster.into(), uid: uid.into(), node: node.into() };
    let revision = revision.strip_prefix('r')?.parse().ok()?;
    Some(BackupFile { path: directory.join(name), owner, time: parse_time(time)?, revision })
}

/// Parses the file name of a backup, or of a compressed copy such as `NAME.db.gz`; `None` for any
/// other name.
pub fn parse_backup_path(path: &Path) -> Option<BackupFile> {
    let (stem, _) = path.file_name()?.to_str()?.rsplit_once(BACKUP_EXTENSION)?;
    let backup = parse_backup_name(Path::new(""), &format!("{stem}{BACKUP_EXTENSION}"))?;
    Some(BackupFile { path: path.to_owned(), ..backup })
}

fn parse_time(text: &str) -> Option<Timestamp> {
    let time = DateTime::strptime(TIME_FORMAT, text).ok()?;
    TimeZone::UTC.to_timestamp(time).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_found_by_their_names() {
        let folder = tempfile::tempdir().unwrap();
        let owner = |node: &str| BackupOwner {
            cluster: "my-home".into(),
            uid: "7f3c2a1b".into(),
            node: node.into(),
        };
        let time = |second| Timestamp::from_second(second).unwrap();
        let first = owner("node-a").file_name(time(1_800_000_000), 7);
        assert_eq!(first, "my-home_7f3c2a1b_node-a_20270115T080000Z_r7.db");
        let names = [
            first,
            owner("node-a").file_name(time(1_800_000_060), 9),
            owner("node-b").file_name(time(1_800_000_090), 8),
            owner("node-a").partial_file_name(time(1_800_000_090)),
            "manual.db".into(),
            "a_b_c_d_e.db".into(),
        ];
        for name in &names {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let now = time(1_800_000_100);
        let revisions = |now| {
            let backups = owner("node-a").list_backups(folder.path(), now).unwrap();
            backups.iter().map(|backup| backup.revision).collect::<Vec<_>>()
        };
        assert_eq!(revisions(now), [9, 7]);
        assert_eq!(revisions(time(1_800_000_030)), [7, 9], "the newest one is not of the future");
        assert_eq!(list_all_backups(folder.path(), now).unwrap()[0].owner, owner("node-b"));
        let partial = owner("node-a").list_partial_files(folder.path()).unwrap();
        assert_eq!(partial, [folder.path().join(&names[3])]);
        assert_eq!(list_all_backups(&folder.path().join("absent"), now).unwrap(), []);
    }
}
