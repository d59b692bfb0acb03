//! The names of the files in a data directory, its permissions, and whether it can be renamed.
//!
//! Other modules keep these records in `member/`. Later releases must keep reading them.
//!
//! | file | content |
//! |---|---|
//! | `scrub.json`, `damage.json` | the last scrub's result; damage that the next start repairs |
//! | `peers.json`, `repairs.json` | known members; recent repairs. On a node, outside `member/` |
//! | `state.saved/` | a copy of a running store that has lost a file; the next start uses it |
//! | `old-cluster.json`, `forced` | contact from an old cluster; the decision to ignore it |
//! | `removed.json` | the record that a pod's member was removed |
//! | `revision-times` | the times of revisions, for automatic compaction |
//! | `predecessors` | the clusters that a recovery replaced |
//! | `replaced` | a marker on a node whose cluster was replaced |
//! | `backups.json` | the location of a node's backups |
//! | `quota-copies` | the number of copies of the store for which the default quota leaves space |
//! | `archive-mount` | the mount point of the archive's disk |
//! | `diverged` | a marker on a member whose data differs from the etcd members' |
//! | `restore-id`, `recovering` | the restore that created the member; an unfinished recovery |
//! | `lock` | locked by the running process; on a node, outside `member/` |
//! | `snap/`, `wal/` | the markers for stock etcd and for scripts (`marker.rs`) |
//! | `restored` | a marker on a restored member that has never run |
//! | `awaits-first-host` | the host that began the restore, until a restored peer has responded |
//! | `force-flag-spent` | a marker that `--force-new-cluster` has done its work |

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::marker::{ETCD_SNAP_DIR, ETCD_WAL_DIR, is_kat_marker};
use crate::errors::{Kind, Report, disk, quoted};
use kat_core::engine::pinned::{self, Pin};
use kat_core::engine::planted;
use kat_core::engine::synced;

/// The name of the subdirectory of the data directory that holds the member's raft log and store.
pub const MEMBER: &str = "member";
/// The temporary name of the member's directory while the member is created.
pub const NEW_MEMBER: &str = "member.new";
/// The directory that keeps a removed [`MEMBER`] after its process has joined again.
pub(super) const REMOVED_MEMBER_DIR: &str = "member.removed";
/// The directory of the raft log, below [`MEMBER`].
pub const LOG: &str = "log";
/// The directory of the store, below [`MEMBER`]. A store that replaces it, such as one from a
/// snapshot, gets a numbered directory: `state.N`.
pub const STATE: &str = "state";
/// The directory below an existing [`MEMBER`] in which a new member is written.
pub(super) const STAGING_DIR: &str = "new";
/// The staging directory, below `MEMBER`, of a member that is imported from stock etcd's files.
pub const IMPORT: &str = "import";
/// The database of stock etcd, below [`MEMBER`].
pub const DATABASE: &str = "snap/db";
/// The file whose `flock` locks a data directory.
pub const LOCK: &str = "lock";
/// The directory of self-signed certificates, with the name that etcd uses.
pub const SELF_SIGNED: &str = "fixtures";
/// The directory of a node's certificates and keys.
pub const PKI: &str = "pki";
/// The file with a node's saved state. Without it, the directory belongs to a drop-in member.
pub const NODE_RECORD: &str = "kat-state.json";
/// A copy of `NODE_RECORD`, for an operator who finds that file damaged.
pub const RECORD_COPY: &str = "kat-state.json.copy";
/// The admin socket, on which a running node serves commands.
pub const SOCKET: &str = "agent.sock";
/// A file that reserves disk space. A node removes it when its disk is full.
pub const RESERVE: &str = "reserve";
/// A directory that `mkfs` creates in a new file system.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Returns whether a data directory holds a member of kat or of stock etcd, or a part of one.
///
/// What a volume or a deployment puts into [`MEMBER`] before the first start does not count:
/// `lost+found`, placeholder files, empty `snap` and `wal` directories.
pub fn member_exists(data_dir: &Path) -> Result<bool, Report> {
    let member_dir = data_dir.join(MEMBER);
    let cannot_read = |why: io::Error| disk("read", &member_dir, &why);
    let entries = match fs::read_dir(&member_dir) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => {
            // A dangling link suggests a volume that is not mounted, and not a new member.
            return match fs::read_link(&member_dir) {
                Ok(target) => Err(dangling_symlink_error(&member_dir, &target)),
                Err(_) => Ok(false),
            };
        }
        entries => entries.map_err(cannot_read)?,
    };

    // A store whose log is still in the staging directory has served no client, and the next
    // attempt to create the member starts over.
    let is_staged = is_log_in_staging(&member_dir, &member_dir.join(STAGING_DIR));
    for entry in entries {
        let entry = entry.map_err(cannot_read)?;
        let name = entry.file_name();
        let path = entry.path();
        let is_data = match &*name.to_string_lossy() {
            LOG | IMPORT => true,
            STATE => !is_staged,
            // The marker shows that there was a member.
            ETCD_SNAP_DIR => {
                !path.is_dir()
                    || is_kat_marker(&path)
                    || path.join("db").try_exists().map_err(cannot_read)?
            }
            ETCD_WAL_DIR => has_wal(&path),
            name => name.starts_with("state.") || name.ends_with(".imported"),
        };
        if is_data {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists the files of etcd's WAL in a directory, which may not exist; the oldest is first.
pub fn wal_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;

    // etcd ignores other names than SEQUENCE-INDEX.wal, such as that of kat's placeholder.
    let is_hex = |text: &str| text.len() <= 16 && u64::from_str_radix(text, 16).is_ok();
    files.retain(|path| {
        let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wal"));
        let numbers = stem.and_then(|stem| stem.split_once('-'));
        numbers.is_some_and(|(sequence, index)| is_hex(sequence) && is_hex(index))
    });

    files.sort();
    Ok(files)
}

/// Returns whether a directory holds an etcd WAL. An unreadable directory counts as holding one.
pub(crate) fn has_wal(directory: &Path) -> bool {
    directory.is_dir() && !wal_files(directory).is_ok_and(|files| files.is_empty())
}

/// Returns whether the raft log of a new member is still in its staging directory (`staging.rs`).
pub(super) fn is_log_in_staging(member_dir: &Path, staging: &Path) -> bool {
    staging.join(LOG).exists() && !member_dir.join(LOG).exists()
}

fn dangling_symlink_error(link: &Path, target: &Path) -> Report {
    let what = format!("{} links to {}, which does not exist", link.display(), target.display());
    Kind::IO.report(what, "mount its volume; for a new member, create the directory")
}

/// Opens and pins those of `directories` that exist. Writes below a pinned directory fail if its
/// path later leads to another directory, for example after an unmount.
pub(crate) fn pin_existing_directories(directories: &[&Path]) -> Result<Vec<Pin>, Report> {
    let existing = directories.iter().filter(|path| path.is_dir());
    existing.map(|path| pinned::pin(path).map_err(|why| disk("open", path, &why))).collect()
}

/// Returns whether a directory is a mount point, which cannot be renamed.
pub fn is_mount_point(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::BASIC_STATS);
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Fails if `data_dir` belongs to a KAT node, whose store must only be run by the node's agent.
pub fn refuse_node(data_dir: &Path) -> Result<(), Report> {
    if !data_dir.join(NODE_RECORD).exists() {
        return Ok(());
    }
    let what = format!("{} belongs to a node of kat", data_dir.display());
    let fix = format!("kat-agent run --data-dir {}", quoted(data_dir));
    Err(Kind::ETCD_STORE.report(what, fix).because(format!("{NODE_RECORD} is there")))
}

/// Creates a directory with mode 0700, or changes the mode of an existing one if other
/// users can enter it.
pub fn make_private(path: &Path) -> Result<(), Report> {
    synced::create_dir_all(path).map_err(|why| disk("create", path, &why))?;
    // Another user may have created it since the caller's checks.
    planted::check_path(path, None)?;

    let mode = fs::metadata(path).map_err(|why| disk("read", path, &why))?.permissions().mode();
    if mode & 0o077 != 0 {
        let shown = path.display().to_string();
        let mode = format!("{:o}", mode & 0o7777);
        let text = "set the directory's mode to 0700";
        tracing::warn!(event = "perm_repaired", path = shown, mode, "{text}");
        let changed = fs::set_permissions(path, fs::Permissions::from_mode(0o700));
        changed.map_err(|why| disk("make private", path, &why))?;
    }

    rustix::fs::access(path, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK)
        .map_err(|why| disk("write into", path, &why.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_is_recognised() {
        assert!(is_mount_point(Path::new("/proc")));
        assert!(!is_mount_point(Path::new("/proc/self")));
    }
}
