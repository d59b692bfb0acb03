//! Records in a backup directory which data directories its backups come from.
//!
//! A trial restore, or a copy of a data directory, has the cluster's name, UID and `backupPath`.
//! Its backups would look like those of the real node, and its retention would delete the real
//! ones. So each node writes a claim: a hidden file that names its data directory. A copy looks for
//! claims first.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::names::BackupOwner;
use crate::data_dir::state_file::{DataDirContents, inspect};
use crate::files::{read_json, write_json};

const ENDING: &str = ".owner";

/// A node's claim on a backup directory: the host and data directory that the backups come from.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Claim {
    /// The node's data directory, with symbolic links resolved.
    pub(super) data_dir: PathBuf,
    host: String,
}

impl Claim {
    /// Creates the claim for a data directory on this machine.
    pub(super) fn of(data_dir: &Path) -> io::Result<Claim> {
        Ok(Claim { data_dir: fs::canonicalize(data_dir)?, host: host() })
    }

    /// Writes the claim into a backup directory, unless it is there already.
    pub(super) fn write(&self, directory: &Path, owner: &BackupOwner) -> io::Result<()> {
        write_json(&file_of(directory, owner), self)
    }

    /// Returns whether the claim is obsolete: its data directory is known to no longer hold a node
    /// of `owner`'s cluster.
    pub(super) fn has_lapsed(&self, owner: &BackupOwner) -> bool {
        self.host == host()
            && match inspect(&self.data_dir) {
                Ok(DataDirContents::Node(record)) => BackupOwner::of(&record).uid != owner.uid,
                Ok(_) => true,
                // The directory may belong to another user.
                Err(_) => false,
            }
    }
}

/// Returns the claims that nodes of `owner`'s cluster have written into a backup directory.
pub(super) fn of_cluster(directory: &Path, owner: &BackupOwner) -> Vec<Claim> {
    let is_claim = |name: &str| name.starts_with(&prefix(owner)) && name.ends_with(ENDING);
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_claim));
    files.filter_map(|file| read_json(&file.path())).collect()
}

/// Returns the claim that the node `owner` has written into a backup directory, if any.
pub(super) fn of_node(directory: &Path, owner: &BackupOwner) -> Option<Claim> {
    read_json(&file_of(directory, owner))
}

fn file_of(directory: &Path, owner: &BackupOwner) -> PathBuf {
    directory.join(format!("{}{}{ENDING}", prefix(owner), owner.node))
}

fn prefix(owner: &BackupOwner) -> String {
    format!(".{}_{}_", owner.cluster, owner.uid)
}

fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
