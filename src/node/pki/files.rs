//! Writes certificates and keys, so that a crash leaves the old file or the new one.

use std::io;
use std::path::{Path, PathBuf};

use kat_core::engine::pinned;
use kat_core::engine::synced;
use kat_proto::paths::{unless_missing, with_suffix};
use kat_proto::small_file;
use kat_server::process::may_block;

/// The maximum size of a file in `pki/`, in bytes.
const PKI_FILE_BYTES_MAX: u64 = 16 << 20;

/// The permission bits of a certificate file.
pub(super) const PUBLIC_FILE_MODE: u32 = 0o644;
/// The permission bits of a private key file.
pub(super) const SECRET_FILE_MODE: u32 = 0o600;

/// Replaces files of one directory in the given order; each tuple is a path, a text and a mode. All
/// are written before the first is renamed, so a full disk changes none, and a reader rarely sees a
/// mix of old and new files.
pub(super) fn replace_files(files: &[(&Path, &str, u32)]) -> io::Result<()> {
    let directory = files.first().and_then(|(path, ..)| path.parent()).unwrap_or(Path::new("."));
    may_block(|| synced::create_dir_all(directory))?;
    for (path, text, mode) in files {
        let new = staging_path(path);
        // A file that a crash has left may have another mode.
        unless_missing(pinned::remove_file(&new))?;
        may_block(|| synced::create(&new, text.as_bytes(), *mode))?;
    }

    for (path, ..) in files {
        pinned::rename(staging_path(path), path)?;
    }
    may_block(|| synced::sync_directory(directory))
}

/// Returns the temporary path at which a file is written before it is renamed.
pub(super) fn staging_path(path: &Path) -> PathBuf {
    with_suffix(path, ".new")
}

/// Reads a file; `None` if it does not exist.
pub(super) fn read_if_exists(path: &Path) -> io::Result<Option<String>> {
    unless_missing(small_file::read_text(path, PKI_FILE_BYTES_MAX).map(Some))
}
