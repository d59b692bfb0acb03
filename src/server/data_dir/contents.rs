//! What a data directory holds, its permissions, and whether it can be renamed.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::marker::is_kat_marker;
use super::{DataDir, DataFile, MemberDir, MemberFile};
use crate::errors::{Kind, Report, disk, quoted};
use kat_core::engine::pinned::{self, Pin};
use kat_core::engine::{planted, synced};

/// Returns whether a data directory holds a member of kat or of stock etcd, or a part of one.
///
/// What a volume or a deployment puts into `member` before the first start does not count:
/// `lost+found`, placeholder files, empty `snap` and `wal` directories.
pub fn member_exists(data_dir: &DataDir) -> Result<bool, Report> {
    let member_dir = data_dir.member();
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
    let is_staged = is_log_in_staging(&member_dir, MemberFile::Staging);
    for entry in entries {
        let entry = entry.map_err(cannot_read)?;
        let name = entry.file_name();
        let path = entry.path();
        let name = name.to_string_lossy();
        let is = |file: MemberFile| name == file.name();
        let is_data = if is(MemberFile::Store) {
            !is_staged
        } else if is(MemberFile::EtcdSnap) {
            // The marker shows that there was a member.
            !path.is_dir()
                || is_kat_marker(&path)
                || member_dir.file(MemberFile::EtcdDatabase).try_exists().map_err(cannot_read)?
        } else if is(MemberFile::EtcdWal) {
            has_wal(&path)
        } else {
            is(MemberFile::Log)
                || is(MemberFile::Import)
                || name.starts_with("state.")
                || name.ends_with(".imported")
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

/// Returns whether the raft log of a new member is still in its staging directory (`staged.rs`).
pub(super) fn is_log_in_staging(member_dir: &MemberDir, staging: MemberFile) -> bool {
    let staging = MemberDir::new(member_dir.file(staging));
    staging.file(MemberFile::Log).exists() && !member_dir.file(MemberFile::Log).exists()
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
pub fn refuse_node(data_dir: &DataDir) -> Result<(), Report> {
    if !data_dir.is_of_node() {
        return Ok(());
    }
    let what = format!("{} belongs to a node of kat", data_dir.display());
    let fix = format!("kat-agent run --data-dir {}", quoted(data_dir));
    Err(Kind::ETCD_STORE
        .report(what, fix)
        .because(format!("{} is there", DataFile::NodeRecord.name())))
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
