//! Writes small files so that they survive a power cut.
//!
//! The name of a new file is durable only after a sync of its directory. A mode applies to a file
//! that is created, less the umask.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The mode that leaves the permissions to the umask.
pub const DEFAULT_MODE: u32 = 0o666;

/// Creates a file that must not exist, and syncs its contents.
pub fn create(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    fill(File::options().create_new(true).mode(mode), path, bytes)
}

/// Creates or overwrites a file, and syncs its contents.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    fill(File::options().create(true).truncate(true).mode(mode), path, bytes)
}

/// Replaces a file by way of a temporary one beside it. A crash leaves the old file or the new one.
pub fn replace(path: &Path, temporary: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write(temporary, bytes, mode)?;
    rename(temporary, path)
}

/// Renames a file or a directory, and makes its new name durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(to.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Makes the names in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn fill(options: &mut OpenOptions, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = options.write(true).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
