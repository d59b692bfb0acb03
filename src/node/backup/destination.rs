//! [`RestoreDestination`]: the directory that a restore replaces.
//!
//! The store stays on the disk that the operator has chosen. rename(2) moves a link and not its
//! target, and cannot move a mount point. So links are resolved first, and if the data directory
//! cannot be exchanged as a whole, only its subdirectory `member` is exchanged.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use kat_server::errors::{Kind, Report, quoted};
use kat_server::member::{MEMBER, check_store_dir, is_mount_point};

/// The maximum number of symbolic links that are followed in a row, as in Linux.
const SYMLINK_HOPS_MAX: usize = 40;

/// The directory that a restore replaces, with links resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RestoreDestination {
    /// The restore replaces the whole data directory.
    Whole(PathBuf),
    /// The restore replaces only the `member` directory. All other files of the node stay.
    Member(PathBuf),
}

impl RestoreDestination {
    /// Chooses the directory that a restore into `data_dir` replaces. Changes nothing.
    pub(crate) fn choose(data_dir: &Path) -> Result<RestoreDestination, Report> {
        let [whole, member] = destination_candidates(data_dir);
        for (path, target) in [(data_dir, &whole), (&data_dir.join(MEMBER), &member)] {
            if path.is_symlink() && !target.parent().is_some_and(Path::is_dir) {
                let what = format!("{} is a link into a missing directory", path.display());
                let fix = "mount the disk that it leads to, or remove the link";
                return Err(Kind::IO.report(what, fix).because(quoted(target)));
            }
        }
        check_store_dir("dataDir", data_dir)?;

        // A restore replaces all of `member`, so no part of it may lie on another disk.
        let mut obstacle = find_link_or_mount(&member);
        if obstacle.is_none() && is_mount_point(&member) {
            obstacle = Some(member.clone());
        }
        if let Some(path) = obstacle {
            let what = format!("{} is a link or a mount point", path.display());
            let why = "a restore could not keep the store on that disk; nothing was changed";
            let fix = "restore into a directory on that disk with --data-dir, and run it there";
            return Err(Kind::FOREIGN_FILES.report(what, fix).because(why));
        }

        let is_writable = |parent: &Path| access(parent, Access::WRITE_OK).is_ok();
        // A rename cannot move a mount point, and needs write access to the parent.
        let can_move = !is_mount_point(&whole) && whole.parent().is_some_and(is_writable);
        if !whole.exists() || (can_move && find_link_or_mount(&whole).is_none()) {
            Ok(RestoreDestination::Whole(whole))
        } else {
            Ok(RestoreDestination::Member(member))
        }
    }

    pub(crate) fn path(&self) -> &Path {
        let (RestoreDestination::Whole(path) | RestoreDestination::Member(path)) = self;
        path
    }
}

/// Returns the two directories that a restore may replace, with symbolic links resolved: the data
/// directory, and its `member` subdirectory.
pub(crate) fn destination_candidates(data_dir: &Path) -> [PathBuf; 2] {
    let whole = follow_symlinks(data_dir);
    let member = follow_symlinks(&whole.join(MEMBER));
    [whole, member]
}

/// Follows a chain of symbolic links, even if the final target does not exist.
fn follow_symlinks(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..SYMLINK_HOPS_MAX {
        let Ok(target) = fs::read_link(&path) else { break };
        let target: PathBuf = path.with_file_name("").join(target).components().collect();
        path = fs::canonicalize(&target).unwrap_or(target);
    }
    path
}

/// Returns a symbolic link or mount point inside `directory`, which renaming the directory would
/// move too.
fn find_link_or_mount(directory: &Path) -> Option<PathBuf> {
    let mut paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    paths.find(|path| path.is_symlink() || is_mount_point(path))
}
