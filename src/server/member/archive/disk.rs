//! Keeps an archive in a directory on its disk: no upload round runs while that is not mounted.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use crate::data_dir::{DataDir, MemberFile};
use crate::member::mounts::{SeenMount, check_backup_dir, separate_mount_point};
use kat_archive::{Error, Fault, Location};
use kat_core::engine::pinned;

/// Refuses an archive directory that lacks its disk, or that the service's sandbox withholds.
/// Records the mount point of a usable one, because `fstab` need not list it.
pub(super) fn check_archive_disk(location: &Location, data_dir: &DataDir) -> Result<(), Error> {
    let Location::Directory(directory) = location else { return Ok(()) };
    if directory.starts_with(data_dir) {
        return Ok(());
    }

    // The file is not synced, so a crash can leave it empty.
    let record = data_dir.member().file(MemberFile::ArchiveMount);
    let known = fs::read_to_string(&record).ok().map(PathBuf::from).filter(|it| it.is_absolute());
    let seen = known.clone().map(|path| SeenMount { path, record: "archive-disk" });
    check_backup_dir("the archive", directory, data_dir, seen).map_err(|report| {
        // The status shows this fault at once.
        let why = report.why.unwrap_or_default();
        Fault::Unsafe.error(format!("{}: {why}", report.what), report.fix)
    })?;

    // The first upload creates the directory.
    let existing = directory.ancestors().find(|at| at.exists()).unwrap_or(directory);
    if let Some(mount_point) = separate_mount_point(existing, data_dir)
        && known.as_ref() != Some(&mount_point)
    {
        pinned::write(&record, mount_point.as_os_str().as_bytes()).ok();
    }
    Ok(())
}
