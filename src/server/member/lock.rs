//! [`Lock`]: lets one process at a time use a data directory.
//!
//! It is a lock of the kernel (`flock`), which a crash releases. The file holds the
//! number of the process, for the error message of a second process. Beside an existing member,
//! that number is written only when the member has opened: a refused start changes no file.
//!
//! Several commands can read the directory of a stopped node at the same time: they share the
//! lock. A node that starts meanwhile waits for them. If it ended, the service manager would not
//! start it again.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use super::data_dir::{LOCK, MEMBER};
use crate::errors::{Kind, Report, disk};
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// How often a waiting process tries to take the lock.
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// The lock of a data directory; released when it is dropped.
#[derive(Debug)]
pub struct Lock {
    file: File,
}

impl Lock {
    /// Takes the lock, or reports the process that holds it.
    pub fn take(data_dir: &Path) -> Result<Lock, Report> {
        let path = data_dir.join(LOCK);
        let Lock { file } = Lock::hold(data_dir)?;
        write_process(file, &path)
    }

    /// Takes the lock of an existing member, and leaves the content of its file alone: a command
    /// that fails later has changed nothing.
    pub fn hold(data_dir: &Path) -> Result<Lock, Report> {
        let path = data_dir.join(LOCK);
        let file = open(&path)?;
        match lock(&file, &path, FlockOperation::NonBlockingLockExclusive)? {
            true => Ok(Lock { file }),
            false => Err(held(data_dir, &holder(&path))),
        }
    }

    /// Shares the lock with other commands that read the data directory. Nothing is written: the
    /// disk may be read-only.
    pub fn share(data_dir: &Path) -> Result<Lock, Report> {
        let path = data_dir.join(LOCK);
        let file = File::open(&path).or_else(|_missing| open(&path))?;
        match lock(&file, &path, FlockOperation::NonBlockingLockShared)? {
            true => Ok(Lock { file }),
            false => Err(held(data_dir, &holder(&path))),
        }
    }

    /// Waits until the lock is free, and takes it.
    pub(crate) async fn wait(data_dir: &Path) -> Result<Lock, Report> {
        Lock::wait_while(data_dir, || Ok(())).await
    }

    /// Waits for commands that read the data directory, and takes the lock. Any other process that
    /// holds it is reported.
    pub async fn wait_for_readers(data_dir: &Path) -> Result<Lock, Report> {
        Lock::wait_while(data_dir, || Lock::check_free(data_dir)).await
    }

    async fn wait_while(
        data_dir: &Path,
        may_wait: impl Fn() -> Result<(), Report>,
    ) -> Result<Lock, Report> {
        let path = data_dir.join(LOCK);
        let file = open(&path)?;
        let mut is_logged = false;
        loop {
            if lock(&file, &path, FlockOperation::NonBlockingLockExclusive)? {
                return write_process(file, &path);
            }
            may_wait()?;
            if !is_logged {
                is_logged = true;
                let path = path.display().to_string();
                tracing::warn!(path, "another process holds the data directory; waiting for it");
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    /// Writes the number of this process, which holds the lock, into the file.
    pub(super) fn sign(data_dir: &Path) {
        // The number only improves a message.
        if let Ok(mut file) = File::options().write(true).open(data_dir.join(LOCK)) {
            write_number(&mut file).ok();
        }
    }

    /// Fails if another process holds the lock, and does not just read. Changes nothing.
    pub fn check_free(data_dir: &Path) -> Result<(), Report> {
        let path = data_dir.join(LOCK);
        let Ok(file) = File::open(&path) else { return Ok(()) };
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Err(rustix::io::Errno::WOULDBLOCK) => Err(held(data_dir, &holder(&path))),
            _ => Ok(()),
        }
    }
}

fn open(path: &PathBuf) -> Result<File, Report> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options.open(path).map_err(|why| disk("open the lock", path, &why))
}

/// Returns whether the lock was free.
fn lock(file: &File, path: &Path, operation: FlockOperation) -> Result<bool, Report> {
    match flock(file, operation) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(why) => Err(disk("lock", path, &why.into())),
    }
}

fn write_process(mut file: File, path: &Path) -> Result<Lock, Report> {
    if !path.with_file_name(MEMBER).exists() {
        write_number(&mut file).map_err(|why| disk("write the lock", path, &why))?;
    }
    Ok(Lock { file })
}

fn write_number(file: &mut File) -> io::Result<()> {
    file.set_len(0).and_then(|()| write!(file, "{}", std::process::id()))
}

fn holder(path: &Path) -> String {
    let text = small_file::read_text(path, CONFIG_BYTES_MAX);
    let number = text.ok().and_then(|text| text.trim().parse::<u32>().ok());
    // The file may have the number of an earlier process, which another program has now.
    match number.filter(|number| may_have_open(*number, path)) {
        Some(process) => format!("process {process}"),
        None => "another process".to_owned(),
    }
}

/// Tells whether a process has a file open. The files of another user's process are hidden.
fn may_have_open(process: u32, path: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let own = id(path);
    match fs::read_dir(format!("/proc/{process}/fd")) {
        Ok(files) => files.flatten().any(|file| id(&file.path()) == own),
        Err(why) => why.kind() != io::ErrorKind::NotFound,
    }
}

fn held(data_dir: &Path, holder: &str) -> Report {
    let what = format!("data directory {} is in use by {holder}", data_dir.display());
    Kind::LOCKED.report(what, "stop that process, or name another --data-dir")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_process_is_refused_with_the_number_of_the_first() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Lock::check_free(folder.path()), Ok(()));
        let lock = Lock::take(folder.path()).unwrap();
        let refused = Lock::take(folder.path()).unwrap_err();
        assert_eq!(refused.exit, 8);
        assert!(refused.what.contains(&std::process::id().to_string()), "{}", refused.what);
        assert!(Lock::check_free(folder.path()).is_err());
        drop(lock);
        assert_eq!(Lock::check_free(folder.path()), Ok(()));
        Lock::take(folder.path()).unwrap();
    }

    #[tokio::test]
    async fn a_node_waits_for_commands_that_read_and_not_for_another_node() {
        let folder = tempfile::tempdir().unwrap();
        let readers = [0; 2].map(|_| Lock::share(folder.path()).unwrap());
        assert_eq!(Lock::check_free(folder.path()), Ok(()));
        let mut node = std::pin::pin!(Lock::wait_for_readers(folder.path()));
        let waited = tokio::time::timeout(2 * RETRY_EVERY, &mut node).await;
        assert!(waited.is_err(), "{waited:?}");
        drop(readers);
        let _lock = node.await.unwrap();
        assert_eq!(Lock::share(folder.path()).unwrap_err().exit, 8);
        let second = Lock::wait_for_readers(folder.path()).await.unwrap_err();
        assert!(second.what.contains(&std::process::id().to_string()), "{}", second.what);
    }
}
