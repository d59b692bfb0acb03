//! [`ScratchDir`]: a private temporary directory for copies of an engine's files.
//!
//! The copies hold users' values, and may be in memory. A killed process cannot remove them, so the
//! next one does. A lock on the directory shows that its process still runs.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use crc32c::crc32c;
use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;
use rustix::system::uname;
use tempfile::TempDir;

use super::pinned;

/// A temporary directory that is removed when it is dropped, or after its process has died.
pub struct ScratchDir {
    directory: TempDir,
    /// The locked directory. It is the last field, so the lock is held until the removal ends.
    _lock: File,
}

impl ScratchDir {
    /// Creates a directory in `parent`, and removes those that dead processes have left there.
    pub fn create_in(parent: &Path) -> io::Result<ScratchDir> {
        let prefix = name_prefix(uname().nodename().to_bytes());
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().as_bytes().starts_with(prefix.as_bytes()) {
                remove_if_abandoned(&entry.path()).ok();
            }
        }

        let directory = tempfile::Builder::new()
            .prefix(&prefix)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let lock = File::open(directory.path())?;
        // On a file system without locks, no other process gets one either.
        lock.try_lock().ok();
        Ok(ScratchDir { directory, _lock: lock })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Returns the start of the names of a host's directories. It differs between hosts, because those
/// that share a directory do not see each other's locks. Earlier releases take no lock, and their
/// names lack the last hyphen.
fn name_prefix(host: &[u8]) -> String {
    format!("kat-agent-{:08x}-", crc32c(host))
}

fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    // Anyone can create such a name in `/tmp`, also for a link or a pipe.
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let is_own = directory.metadata()?.uid() == geteuid().as_raw();

    // An empty directory may be so new that its process has not locked it yet.
    let has_files = fs::read_dir(path)?.next().is_some();
    if is_own && has_files && directory.try_lock().is_ok() {
        pinned::remove_dir_all(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_directory_of_a_dead_process_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let prefix = name_prefix(uname().nodename().to_bytes());
        let named = |end: &str| folder.path().join(format!("{prefix}{end}"));
        let in_use = ScratchDir::create_in(folder.path()).unwrap();
        let of_earlier_release = folder.path().join("kat-agent-earlier");
        let of_other_host = folder.path().join(name_prefix(b"another host"));
        for directory in [in_use.path(), &named("dead"), &of_earlier_release, &of_other_host] {
            fs::create_dir_all(directory.join("log")).unwrap();
        }
        fs::create_dir(named("new")).unwrap();
        symlink(&of_earlier_release, named("link")).unwrap();

        let next = ScratchDir::create_in(folder.path()).unwrap();
        assert_eq!(next.path().metadata().unwrap().mode() & 0o777, 0o700);
        assert!(!named("dead").exists());
        assert!(in_use.path().join("log").exists());
        assert!(named("link/log").exists());
        assert!(of_other_host.exists());
        assert!(named("new").exists());
    }
}
