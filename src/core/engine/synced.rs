//! Makes files and their names survive a power cut. Every sync outside RocksDB is made here.
//!
//! The name of a new file or directory is durable only after a sync of the directory that holds it,
//! and so is a removal. A mode applies to a file that is created, less the umask.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, fchown, lchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::pinned;

/// The file mode that leaves the permissions to the umask.
pub const DEFAULT_MODE: u32 = 0o666;

/// Creates a file that must not exist, and syncs its contents.
pub fn create(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_sync(pinned::open(path, |it| it.create_new(true).mode(mode))?, bytes)
}

/// Creates or overwrites a file, and syncs its contents.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_sync(pinned::open(path, |it| it.create(true).truncate(true).mode(mode))?, bytes)
}

/// Creates or overwrites a file with the default mode, and makes its contents and its name durable.
/// A crash before the return can leave it empty.
pub fn write_in_place(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write(path, bytes, DEFAULT_MODE)?;
    sync_parent(path)
}

/// Atomically replaces a file via `temporary`, beside it. A crash leaves the old file or the new.
pub fn replace(path: &Path, temporary: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write(temporary, bytes, mode)?;
    rename(temporary, path)
}

/// Renames a file or a directory, and makes its new name durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    pinned::rename(from, to)?;
    sync_directory(parent(to))
}

/// Removes a file if it exists, and makes the removal durable.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match pinned::remove_file(path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

/// Gives a file or a directory to a user and a group, and makes that durable. Follows no link.
pub fn chown(path: &Path, user: u32, group: u32) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if !found.is_file() && !found.is_dir() {
        return lchown(path, Some(user), Some(group));
    }

    // The owner is part of the inode, so a sync of the directory above does not cover it.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    fchown(&file, Some(user), Some(group))?;
    sync_all(&file).or_else(ignore_unsupported)
}

/// Creates a directory and its missing ancestors with mode 0700, and makes their names durable.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    create_dir_all_with(path, pinned::create_dir_all)
}

/// Works like [`create_dir_all`], with another function that creates the directories.
pub fn create_dir_all_with(
    path: &Path,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let is_missing = |at: &&Path| !at.as_os_str().is_empty() && at.symlink_metadata().is_err();
    let missing: Vec<_> = path.ancestors().take_while(is_missing).collect();
    create(path)?;

    // The operator or a killed process may have just made an empty directory, without a sync. Its
    // parent may be on a file system that is read-only or refuses syncs, so errors are ignored.
    if missing.is_empty() && path.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
        sync_parent(path).ok();
    }
    missing.into_iter().try_for_each(sync_parent)
}

/// Fsyncs a directory, which makes the names of its files durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    sync_all(&File::open(&*pinned::inside(directory)?)?)
}

/// Syncs the directory that holds `path`, where that is possible. The operator's directories may be
/// unreadable for this user, or lie on a network share or a FUSE mount that lacks the operation.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(parent(path)).or_else(ignore_unsupported)
}

/// Passes over the error of a sync that the file system or the permissions do not allow.
fn ignore_unsupported(why: io::Error) -> io::Result<()> {
    match Errno::from_io_error(&why) {
        Some(Errno::ACCESS | Errno::PERM | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            Ok(())
        }
        _ => Err(why),
    }
}

/// Fsyncs an open file or directory.
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Fdatasyncs a file: its contents and its length become durable, but not its times.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

fn write_and_sync(mut file: File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    sync_all(&file)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
