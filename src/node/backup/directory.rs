//! Finds the data directory that a command operates on, and the backup directory of its node.
//!
//! The default backup directory depends on the node's user and environment, and a command may run
//! with different ones, such as root in a cron job. So the node records the directory that it uses.
//!
//! Two backup directories are never written to: one whose disk is not mounted, and one that belongs
//! to the node of which this node is a copy. Such a copy keeps its backups beside its data
//! directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::claims::{self, BackupDirClaim};
use crate::data_dir::paths::{Paths, choose};
use crate::data_dir::place::{self, DataDirectory};
use crate::data_dir::state_file::{DataDirContents, inspect_data_dir};
use crate::files::{read_json, write_json};
use kat_proto::paths::with_suffix;
use kat_server::config::{Inputs, Purpose, load};
use kat_server::data_dir::{DataDir, MemberDir, MemberFile};
use kat_server::errors::{Failure, Report};
use kat_server::member::lineage::read_predecessor_ids;
use kat_server::member::{SeenMount, check_backup_dir, separate_mount_point};
use kat_server::snapshot::BackupOwner;

/// The default data and backup directories, for a user and for the system, relative to their common
/// parent.
const DEFAULT_DIR_LAYOUTS: [(&str, &str); 2] =
    [("kat/etcd", "kat/backups"), ("kat-agent/etcd", "kat/backups")];

/// The content of `backups.json`: the data and backup directories with which a node last ran.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BackupDirRecord {
    /// The data directory, with links resolved. A copy of it elsewhere does not own the backups.
    data_dir: DataDir,
    backup_path: PathBuf,
    /// The mount point that `backup_path` was below.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount_point: Option<PathBuf>,
    /// Whether the data directory was restored or copied, and has not claimed `backup_path` yet.
    #[serde(default)]
    is_copy: bool,
}

/// Returns the directories of the existing node. Without a node, returns those that `init` would
/// use, because an operator who has lost a machine restores on an empty one.
pub(crate) fn locate_or_default_dirs(inputs: &Inputs) -> Result<DataDirectory, Failure> {
    match locate_node_dirs(inputs.clone()) {
        Err(Failure::Config(why)) if why.is_nothing() => {}
        found => return found,
    }
    let config = load(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
    let paths = choose(&config, Purpose::Init, &inputs.environment)?;
    let contents = inspect_data_dir(&paths.data_dir)?;
    Ok(DataDirectory { config, paths, contents })
}

/// Returns the directories of the existing node. A configured `backupPath` is overridden only if
/// the data directory is a copy.
pub(crate) fn locate_node_dirs(inputs: Inputs) -> Result<DataDirectory, Failure> {
    let mut place = place::of(inputs)?;
    let data_dir = &place.paths.data_dir;
    if place.config.spec.backup_path.is_none()
        && let Some(found) =
            recorded_backup_dir(data_dir).or_else(|| backup_dir_by_layout(data_dir))
    {
        place.paths.backup_path = found;
    }
    place.paths.backup_path = own_backup_dir(&place.paths);
    Ok(place)
}

/// Returns the backup directory that a node may write to. For a copied data directory this reads
/// `backupPath`, whose disk may hang.
pub(crate) fn own_backup_dir(paths: &Paths) -> PathBuf {
    let is_taken =
        current_backup_record(paths).is_ok_and(|now| now.is_copy) && is_claimed_by_other(paths);
    if is_taken { backup_dir_of_copy(&paths.data_dir) } else { paths.backup_path.clone() }
}

/// Returns whether another data directory of the cluster has claimed `backupPath`. A copy that has
/// switched to its own backup directory stays there even after the original is lost, because the
/// original's backups then matter most.
fn is_claimed_by_other(paths: &Paths) -> bool {
    let (Ok(DataDirContents::Node(record)), Ok(own)) =
        (inspect_data_dir(&paths.data_dir), BackupDirClaim::for_data_dir(&paths.data_dir))
    else {
        return false;
    };

    let owner = record.backup_owner();
    let mut claims = claims::read_cluster_claims(&paths.backup_path, &owner);
    if claims.is_empty() {
        // Nodes of earlier versions leave no claim.
        let usual =
            DEFAULT_DIR_LAYOUTS.iter().filter(|(_, backups)| paths.backup_path.ends_with(backups));
        let usual =
            usual.filter_map(|(data, _)| Some(paths.backup_path.ancestors().nth(2)?.join(data)));
        let usual =
            usual.filter_map(|data_dir| BackupDirClaim::for_data_dir(&DataDir::new(data_dir)).ok());
        claims.extend(usual.filter(|claim| !claim.has_lapsed(&owner)));
    }

    // A copy has given way if it already has a backup directory of its own.
    let has_given_way = backup_dir_of_copy(&paths.data_dir).exists();
    let is_free = |claim: &BackupDirClaim| !has_given_way && claim.has_lapsed(&owner);
    // A moved node keeps its backup directory, even if other nodes share that directory.
    let node_claim = claims::read_node_claim(&paths.backup_path, &owner);
    let has_moved = node_claim.is_some_and(|claim| is_free(&claim));
    let is_own = |claim: &BackupDirClaim| claim.data_dir == own.data_dir;
    !(has_moved || claims.iter().any(is_own) || claims.iter().all(is_free))
}

/// Returns the backup directory of a copied data directory: its path with the suffix `-backups`.
fn backup_dir_of_copy(data_dir: &DataDir) -> PathBuf {
    with_suffix(&fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.into()), "-backups")
}

/// Refuses a backup directory whose disk is not mounted, or that the service's sandbox withholds.
pub(crate) fn check_mounted(directory: &Path, data_dir: &DataDir) -> Result<(), Report> {
    let seen = read_backup_record(data_dir).and_then(|recorded| recorded.mount_point);
    let seen = seen.map(|path| SeenMount { path, record: "backup-disk" });
    check_backup_dir("backupPath", directory, data_dir, seen)
}

/// Claims `backupPath` for this node, and records its mount point. The directory must exist, and
/// its disk must be mounted.
pub(crate) fn claim_backup_dir(paths: &Paths, owner: &BackupOwner) -> io::Result<()> {
    let mut now = current_backup_record(paths)?;
    now.mount_point = separate_mount_point(&paths.backup_path, &paths.data_dir);
    let claimed = BackupDirClaim::for_data_dir(&paths.data_dir)?.write(&paths.backup_path, owner);
    if claimed.is_ok() {
        now.is_copy = false;
    }
    write_json(&paths.data_dir.member().file(MemberFile::Backups), &now).and(claimed)
}

/// Writes `backups.json` into the member directory at the path `member`, unless the file is up to
/// date.
pub(crate) fn write_backup_record(paths: &Paths, member: &MemberDir) -> io::Result<()> {
    write_json(&member.file(MemberFile::Backups), &current_backup_record(paths)?)
}

/// Computes the content of `backups.json` from `paths` and the data directory's earlier record.
fn current_backup_record(paths: &Paths) -> io::Result<BackupDirRecord> {
    let data_dir = DataDir::new(fs::canonicalize(&paths.data_dir)?);
    let backup_path = paths.backup_path.clone();
    let Some(earlier) = read_backup_record(&data_dir) else {
        // A restore writes no record into a directory that had no node.
        let is_copy = !read_predecessor_ids(&data_dir).is_empty();
        return Ok(BackupDirRecord { data_dir, backup_path, mount_point: None, is_copy });
    };
    let is_copy = earlier.is_copy || earlier.data_dir != data_dir;
    let has_given_way = backup_path == backup_dir_of_copy(&data_dir);
    let backup_path = if has_given_way { earlier.backup_path } else { backup_path };
    Ok(BackupDirRecord { data_dir, backup_path, mount_point: earlier.mount_point, is_copy })
}

fn read_backup_record(data_dir: &DataDir) -> Option<BackupDirRecord> {
    read_json(&data_dir.member().file(MemberFile::Backups))
}

fn recorded_backup_dir(data_dir: &DataDir) -> Option<PathBuf> {
    let recorded = read_backup_record(data_dir)?;
    (*recorded.data_dir == fs::canonicalize(data_dir).ok()?).then_some(recorded.backup_path)
}

/// Derives the backup directory from the data directory's path by the default layouts, for a node
/// that has no `backups.json`.
fn backup_dir_by_layout(data_dir: &DataDir) -> Option<PathBuf> {
    let (_, backups) = DEFAULT_DIR_LAYOUTS.iter().find(|(data, _)| data_dir.ends_with(data))?;
    Some(data_dir.ancestors().nth(2)?.join(backups)).filter(|backups| backups.is_dir())
}
