//! [`Directory`]: an open directory, which stays the same whatever happens to its path.
//!
//! Linux resolves `/proc/self/fd/N` to the directory of that descriptor, also after a mount over
//! it, an unmount, a rename or a changed link. So code that only takes paths, such as RocksDB,
//! cannot reach another directory. Without `/proc`, the path itself is used.

use std::fs::{self, DirBuilder, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use parking_lot::RwLock;
use rustix::fs::{Mode, OFlags, fstat};
use rustix::io::{DupFlags, dup3};

/// The error for a path that no longer names the directory that was opened.
#[derive(Debug, thiserror::Error)]
#[error("directory changed: {} is not the directory that this process opened", .0.display())]
pub struct DirectoryChanged(pub(super) PathBuf);

impl From<DirectoryChanged> for io::Error {
    fn from(changed: DirectoryChanged) -> io::Error {
        io::Error::other(changed)
    }
}

/// An open directory descriptor, which keeps referring to the same directory even if its path is
/// renamed or mounted over.
#[derive(Debug)]
pub struct Directory {
    /// The configured path, which is shown to the operator.
    pub(super) path: PathBuf,
    /// A path that always resolves to this directory: `/proc/self/fd/N`, or `path` without `/proc`.
    pub(super) stable: PathBuf,
    descriptor: RwLock<OwnedFd>,
}

impl Directory {
    /// Opens a directory through the path `via`. `path` is its configured path, which messages show
    /// and `check` verifies.
    pub(super) fn open(path: &Path, via: &Path) -> io::Result<Directory> {
        let descriptor = open_descriptor(via)?;
        let stable = PathBuf::from(format!("/proc/self/fd/{}", descriptor.as_raw_fd()));
        let works = fs::metadata(&stable).is_ok_and(|found| is_same_inode(&found, &descriptor));
        let stable = if works { stable } else { path.to_owned() };
        Ok(Directory { path: path.to_owned(), stable, descriptor: descriptor.into() })
    }

    /// Checks that the path still names this directory. A directory that was deleted and not
    /// replaced passes: that case is handled as a loss of files.
    pub fn check(&self) -> Result<(), DirectoryChanged> {
        let descriptor = self.descriptor.read();
        let has_changed = match fs::metadata(&self.path) {
            Ok(found) => !is_same_inode(&found, &descriptor),
            Err(why) if why.kind() == ErrorKind::NotFound => !self.is_deleted(&descriptor),
            Err(why) => why.kind() == ErrorKind::NotADirectory,
        };
        if has_changed { Err(DirectoryChanged(self.path.clone())) } else { Ok(()) }
    }

    /// Recreates the directory at the path `via` if it was deleted. Fails if another program has
    /// created it first.
    pub(super) fn recreate_if_deleted(&self, via: &Path) -> io::Result<()> {
        let mut descriptor = self.descriptor.write();
        if self.is_deleted(&descriptor) {
            DirBuilder::new().mode(0o700).create(via)?;
            dup3(open_descriptor(via)?, &mut descriptor, DupFlags::CLOEXEC)?;
        }
        Ok(())
    }

    fn is_deleted(&self, descriptor: &OwnedFd) -> bool {
        // overlayfs keeps one link for a directory of a lower layer.
        let target = fs::read_link(&self.stable).unwrap_or_default();
        target.to_string_lossy().ends_with(" (deleted)")
            || !fstat(descriptor).is_ok_and(|own| own.st_nlink > 0)
    }

    /// Replaces the `/proc/self/fd/N` path in a message with the configured path.
    pub(super) fn with_configured_path(&self, text: &str) -> String {
        text.replace(&*self.stable.to_string_lossy(), &self.path.to_string_lossy())
    }
}

fn open_descriptor(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Returns whether `found` and the descriptor are the same inode. True also if `fstat` fails, so
/// that a failed file system is not reported as a changed directory.
fn is_same_inode(found: &Metadata, descriptor: &OwnedFd) -> bool {
    let own = fstat(descriptor).ok();
    own.is_none_or(|own| (own.st_dev, own.st_ino) == (found.dev(), found.ino()))
}
