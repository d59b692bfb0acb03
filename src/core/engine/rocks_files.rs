//! The files of a RocksDB database, as the file system shows them.
//!
//! RocksDB continues to use an open file that was deleted or emptied, and reports no error. The
//! loss would show only at the next start.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use super::directory::Directory;
use super::{Damage, pinned};

/// The file that names the MANIFEST. Every database has it.
pub(super) const CURRENT_FILE: &str = "CURRENT";
/// A marker file, written when the store reads damage. It makes the next startup verify all values.
pub(super) const SUSPECT_MARKER_FILE: &str = "suspect";
const IDENTITY_FILE: &str = "IDENTITY";

/// Locks a directory, and creates it (with mode 0700) if there is none. RocksDB takes a lock of its
/// own, but only when it reads the files.
pub(super) fn lock_directory(path: &Path) -> Result<File, Damage> {
    let name = path.display().to_string();
    let failed = |why| Damage::Io(format!("{name}: {why}"));
    pinned::create_dir_all(path).map_err(failed)?;
    let folder = File::open(path).map_err(failed)?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => Err(Damage::Locked(name.clone())),
        Err(TryLockError::Error(why)) => Err(failed(why)),
    }
}

/// Opens the directory of a database.
pub(super) fn open_directory(path: &Path) -> Result<Directory, Damage> {
    let opened = pinned::inside(path).and_then(|via| Directory::open(path, &via));
    opened.map_err(|why| Damage::Io(format!("{}: {why}", path.display())))
}

/// Returns the first file that is missing or too short, among `CURRENT`, the MANIFEST and
/// `tables` (names with expected sizes). Other file system errors do not count as a lost file.
pub(super) fn first_lost_file(
    directory: &Path,
    tables: impl IntoIterator<Item = (String, u64)>,
) -> Option<PathBuf> {
    let current = directory.join(CURRENT_FILE);
    if is_missing_or_shorter(&current, 1) {
        return Some(current);
    }

    if let Ok(name) = fs::read_to_string(current) {
        let manifest = directory.join(name.trim_end());
        // A file that was emptied while open starts with zeros after RocksDB's next write.
        if is_missing_or_shorter(&manifest, 1) || starts_with_zeros(&manifest) {
            return Some(manifest);
        }
    }

    for (name, size) in tables {
        let table = directory.join(name.trim_matches('/'));
        if is_missing_or_shorter(&table, size) {
            return Some(table);
        }
    }
    None
}

/// Lists the files of the write-ahead log, the oldest first.
pub(super) fn wal_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".log"));
        if let Some(number) = name.and_then(|name| name.parse::<u64>().ok()) {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// Returns whether a file is missing, or is shorter than `bytes`.
pub(super) fn is_missing_or_shorter(path: &Path, bytes: u64) -> bool {
    match path.metadata() {
        Ok(found) => found.len() < bytes,
        Err(why) => why.kind() == io::ErrorKind::NotFound,
    }
}

/// Returns whether a file starts with zeros: it was emptied, and its writer kept the old offset.
fn starts_with_zeros(path: &Path) -> bool {
    let mut header = [0; 7];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok() && header == [0; 7]
}

/// Returns a number that changes whenever a database is opened for writing, which begins a new
/// MANIFEST. It also differs between databases, and is 0 without one.
pub(super) fn manifest_generation_checksum(directory: &Path) -> u32 {
    let read = |name| fs::read(directory.join(name)).unwrap_or_default();
    crc32c::crc32c(&[read(IDENTITY_FILE), read(CURRENT_FILE)].concat())
}

/// Rewrites the `CURRENT` file, if the database has exactly one MANIFEST for it to name.
pub(super) fn restore_current_file(directory: &Path) -> io::Result<()> {
    let names = fs::read_dir(directory)?.flatten().flat_map(|it| it.file_name().into_string());
    match &names.filter(|name| name.starts_with("MANIFEST-")).collect::<Vec<_>>()[..] {
        [only] => pinned::write(&directory.join(CURRENT_FILE), format!("{only}\n")),
        _ => Ok(()),
    }
}

/// Deletes the temporary files of a closed database, and all SST files that are not in `tables`.
pub(super) fn remove_orphan_files(directory: &Path, tables: &BTreeSet<&str>) -> io::Result<()> {
    let names =
        fs::read_dir(directory)?.flatten().flat_map(|entry| entry.file_name().into_string());
    for name in names {
        let is_orphan_table = name.ends_with(".sst") && !tables.contains(name.as_str());
        if is_orphan_table || name.ends_with(".dbtmp") {
            pinned::remove_file(directory.join(name))?;
        }
    }
    Ok(())
}

/// Deletes the database, if there is one, from a directory that also has other files.
pub(super) fn remove_database_files(directory: &Path) -> io::Result<()> {
    let mut files = wal_files(directory)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let starts = [CURRENT_FILE, IDENTITY_FILE, "MANIFEST-", "OPTIONS-", "LOCK", "LOG"];
        let is_table = name.ends_with(".sst") || name.ends_with(".dbtmp");
        if is_table || starts.iter().any(|start| name.starts_with(start)) {
            files.push(entry.path());
        }
    }
    files.into_iter().try_for_each(pinned::remove_file)
}
