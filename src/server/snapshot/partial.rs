//! [`PartialFile`]: a file that is renamed to its final name when it is complete.
//!
//! Until then it has a temporary name, and is locked. After a crash the lock is free, which
//! distinguishes an abandoned file from one that a process is still writing.
//!
//! Several processes may use one temporary name. So a process renames or removes it only if it has
//! locked the file, and has seen afterwards that the name still belongs to that file.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};
use rustix::io::Errno;

use super::names::BackupOwner;
use crate::data_dir::FileOwner;
use crate::errors::{Kind, Report};
use kat_core::engine::synced::{sync_all, sync_parent};
use kat_core::engine::{pinned, planted};

/// On a file system without locks, a partial file that is unmodified for this long counts as
/// abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// How many times a backup tries to get an unused file name, waiting `FILE_NAME_RETRY_DELAY` in
/// between.
const FILE_NAME_ATTEMPTS_MAX: usize = 50;
const FILE_NAME_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A file that is being written under a temporary name. Dropping it before `publish` deletes it.
pub struct PartialFile {
    file: File,
    path: PathBuf,
}

impl PartialFile {
    /// Creates and locks a file with mode 0600, replacing a partial file that a crash has left.
    pub fn create(path: PathBuf) -> io::Result<PartialFile> {
        planted::check_links(path.parent().unwrap_or(&path))?;
        remove_abandoned(&path)?;
        let file = pinned::open(&path, |it| it.read(true).create_new(true).mode(0o600))?;
        let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        // Until it is locked, the file looks abandoned, and another process may remove it.
        if locked == Err(Errno::WOULDBLOCK) || !has_name(&file, &path)? {
            return Err(Errno::EXIST.into());
        }

        let partial = PartialFile { file, path };
        match locked {
            Err(why) if !is_unsupported(why) => Err(why.into()),
            _ => Ok(partial),
        }
    }

    /// Creates the partial file for a new backup, and returns it with the timestamp in its name.
    /// Names have whole seconds, so this blocks until the next second if another backup has used
    /// the current one.
    pub fn create_for_backup(
        directory: &Path,
        owner: &BackupOwner,
    ) -> io::Result<(PartialFile, Timestamp)> {
        for _ in 0..FILE_NAME_ATTEMPTS_MAX {
            let time = Timestamp::now();
            match PartialFile::create(directory.join(owner.partial_file_name(time))) {
                Ok(partial) => {
                    let backups = owner.list_backups(directory, time)?;
                    if backups.iter().all(|backup| backup.time.as_second() != time.as_second()) {
                        return Ok((partial, time));
                    }
                }
                Err(why) if why.kind() == io::ErrorKind::AlreadyExists => {}
                Err(why) => return Err(why),
            }
            thread::sleep(FILE_NAME_RETRY_DELAY);
        }
        Err(Errno::EXIST.into())
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the file to a user, if the file system allows it. `publish` makes that durable.
    pub fn give_to(&self, user: FileOwner) {
        // A network share may refuse this, and the file is good all the same.
        user.chown_open_file(&self.file).ok();
    }

    /// Syncs the file, and renames it to `path`, which must not exist.
    pub fn publish(self, path: &Path) -> io::Result<()> {
        sync_all(&self.file)?;
        rename_no_replace(&self.path, path)?;
        sync_parent(path)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // Once the file is published, another writer may have its temporary name.
        if has_name(&self.file, &self.path).unwrap_or(false) {
            pinned::remove_file(&self.path).ok();
        }
    }
}

/// Returns whether `path` still names an open file.
fn has_name(file: &File, path: &Path) -> io::Result<bool> {
    let open = file.metadata()?;
    match path.symlink_metadata() {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(false),
        named => named.map(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())),
    }
}

/// Removes an unfinished file, unless a process is still writing it.
pub fn remove_abandoned(path: &Path) -> io::Result<()> {
    // Another user may have put a link or a pipe there, and opening a pipe blocks.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return pinned::remove_file(path);
    }

    // NFS gives an exclusive lock only for a file that is open for writing.
    let file = match pinned::open(path, |it| it) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };

    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) if has_name(&file, path)? => pinned::remove_file(path),
        Ok(()) | Err(Errno::WOULDBLOCK) => Ok(()),
        Err(why) if is_unsupported(why) => {
            let idle = file.metadata()?.modified()?.elapsed().unwrap_or_default();
            if idle > ABANDONED_AFTER { pinned::remove_file(path) } else { Ok(()) }
        }
        Err(why) => Err(why.into()),
    }
}

/// Returns whether an error means that the file system lacks an operation, as network shares and
/// FUSE mounts often do.
fn is_unsupported(why: Errno) -> bool {
    matches!(why, Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::NOLCK | Errno::PERM)
}

/// Renames a file or a directory, unless the new name exists.
fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(
        CWD,
        &*pinned::resolve(from)?,
        CWD,
        &*pinned::resolve(to)?,
        RenameFlags::NOREPLACE,
    ) {
        // Some file systems cannot check and rename atomically.
        Err(why) if is_unsupported(why) => {
            if to.try_exists()? {
                return Err(Errno::EXIST.into());
            }
            pinned::rename(from, to)
        }
        renamed => Ok(renamed?),
    }
}

/// Returns the error for a snapshot file that cannot be written, with a fix that suits the I/O
/// error.
pub fn cannot_write(path: &Path, why: &io::Error) -> Report {
    let (kind, fix) = match why.kind() {
        io::ErrorKind::AlreadyExists if path.is_dir() => {
            (Kind::FILE_EXISTS, "name a file in that directory; snapshot save also takes --keep N")
        }
        io::ErrorKind::AlreadyExists => (Kind::FILE_EXISTS, "name another file, or remove it"),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            (Kind::NO_ACCESS, "give this user write permission there, or name another file")
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            (Kind::NO_SPACE, "free space on that file system, or name a file on another one")
        }
        io::ErrorKind::NotFound => (Kind::IO, "create the directory, or name another file"),
        _ => (Kind::IO, "check the file system, or name another file"),
    };
    kind.report(format!("cannot write {}", path.display()), fix).because(why)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_file_appears_when_it_is_complete() {
        let folder = tempfile::tempdir().unwrap();
        let [part, name] = ["a.part", "a"].map(|name| folder.path().join(name));
        fs::write(&part, "left by a crash").unwrap();
        let partial = PartialFile::create(part.clone()).unwrap();
        partial.file().write_all(b"new").unwrap();
        remove_abandoned(&part).unwrap();
        assert!(part.exists(), "it is being written");
        assert!(PartialFile::create(part.clone()).is_err(), "one process at a time writes it");
        partial.publish(&name).unwrap();
        assert_eq!(fs::read(&name).unwrap(), b"new");
        assert!(!part.exists());

        let partial = PartialFile::create(part.clone()).unwrap();
        let refused = partial.publish(&name).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&name).unwrap(), b"new", "an existing file stays");
        assert!(!part.exists(), "what is not published is removed");
    }

    #[test]
    fn writers_that_race_for_a_name_publish_only_their_own_files() {
        let folder = tempfile::tempdir().unwrap();
        let write = |writer: usize| {
            let path = folder.path().join(writer.to_string());
            for _ in 0..3000 {
                let partial = match PartialFile::create(folder.path().join("part")) {
                    Err(why) if why.kind() == io::ErrorKind::AlreadyExists => continue,
                    created => created.unwrap(),
                };
                write!(partial.file(), "{writer}").unwrap();
                // This is `publish` without its syncs, which would make races rare.
                rename_no_replace(partial.path(), &path).unwrap();
                assert_eq!(fs::read_to_string(&path).unwrap(), writer.to_string());
                fs::remove_file(&path).unwrap();
            }
        };
        thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || write(writer));
            }
        });
    }

    #[test]
    fn a_renamed_file_leaves_its_temporary_name_to_the_next_writer() {
        let folder = tempfile::tempdir().unwrap();
        let part = folder.path().join("part");
        let first = PartialFile::create(part.clone()).unwrap();
        rename_no_replace(&part, &folder.path().join("first")).unwrap();
        let second = PartialFile::create(part).unwrap();
        drop(first);
        second.publish(&folder.path().join("second")).unwrap();
    }
}
