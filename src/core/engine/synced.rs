//! Writes small files so that they survive a power cut.
//!
//! The name of a new file is durable only after a sync of its directory. A mode applies to a file
//! that is created, less the umask.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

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

/// Atomically replaces a file via `temporary`, beside it. A crash leaves the old file or the new.
pub fn replace(path: &Path, temporary: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write(temporary, bytes, mode)?;
    rename(temporary, path)
}

/// Renames a file or a directory, and makes its new name durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    pinned::rename(from, to)?;
    sync_directory(to.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Fsyncs a directory, which makes the names of its files durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(&*pinned::inside(directory)?)?.sync_all()
}

fn write_and_sync(mut file: File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    file.sync_all()
}
