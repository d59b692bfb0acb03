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

use crate::data_dir::state_file::{DataDirContents, inspect_data_dir};
use crate::files::{read_json, write_json};
use kat_server::data_dir::DataDir;
use kat_server::snapshot::BackupOwner;

const CLAIM_FILE_SUFFIX: &str = ".owner";

/// A node's claim on a backup directory: the host and data directory that the backups come from.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupDirClaim {
    /// The node's data directory, with symbolic links resolved.
    pub(super) data_dir: DataDir,
    host: String,
}

impl BackupDirClaim {
    /// Creates the claim for a data directory on this machine.
    pub(super) fn for_data_dir(data_dir: &DataDir) -> io::Result<BackupDirClaim> {
        Ok(BackupDirClaim {
            data_dir: DataDir::new(fs::canonicalize(data_dir)?),
            host: host_name(),
        })
    }

    /// Writes the claim into a backup directory, unless it is there already.
    pub(super) fn write(&self, directory: &Path, owner: &BackupOwner) -> io::Result<()> {
        write_json(&claim_file_path(directory, owner), self)
    }

    /// Returns whether the claim is obsolete: its data directory is known to no longer hold a node
    /// of `owner`'s cluster.
    pub(super) fn has_lapsed(&self, owner: &BackupOwner) -> bool {
        if self.host != host_name() {
            return false;
        }
        match inspect_data_dir(&self.data_dir) {
            Ok(DataDirContents::Node(record)) => record.backup_owner().uid != owner.uid,
            Ok(_) => true,
            // The directory may belong to another user.
            Err(_) => false,
        }
    }
}

/// Returns the claims that nodes of `owner`'s cluster have written into a backup directory.
pub(super) fn read_cluster_claims(directory: &Path, owner: &BackupOwner) -> Vec<BackupDirClaim> {
    let is_claim = |name: &str| {
        name.starts_with(&claim_file_prefix(owner)) && name.ends_with(CLAIM_FILE_SUFFIX)
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_claim));
    files.filter_map(|file| read_json(&file.path())).collect()
}

/// Returns the claim that the node `owner` has written into a backup directory, if any.
pub(super) fn read_node_claim(directory: &Path, owner: &BackupOwner) -> Option<BackupDirClaim> {
    read_json(&claim_file_path(directory, owner))
}

fn claim_file_path(directory: &Path, owner: &BackupOwner) -> PathBuf {
    directory.join(format!("{}{}{CLAIM_FILE_SUFFIX}", claim_file_prefix(owner), owner.node))
}

fn claim_file_prefix(owner: &BackupOwner) -> String {
    format!(".{}_{}_", owner.cluster, owner.uid)
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
