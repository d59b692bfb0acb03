//! Creates the files of a member so that a crash leaves either no member or a whole one.
//!
//! Without a `member` directory, the member is written beside it and renamed. An existing one may
//! be a link or a mount point, and is never replaced: the member is written into a directory below
//! it, and its store and then its log move up. As long as the log is still in the staging
//! directory, the member has served no client, and the next attempt starts over.

use std::path::Path;

use super::data_dir::{LOG, MEMBER, NEW_MEMBER, STAGING_DIR, STATE, is_log_in_staging};
use super::marker;
use crate::errors::{Report, disk};
use kat_core::engine::pinned;
use kat_core::engine::synced::{self, sync_directory};
use kat_proto::paths::unless_missing;

/// Creates a new member in a data directory, so that a crash leaves either no member or a whole
/// one. `write` creates the raft log and the store in the empty directory that it is given.
pub(crate) fn create_member_atomically<T>(
    data_dir: &Path,
    write: impl FnOnce(&Path) -> Result<T, Report>,
) -> Result<T, Report> {
    let member_dir = data_dir.join(MEMBER);
    let beside = data_dir.join(NEW_MEMBER);
    remove_dir_if_exists(&beside)?;

    // An existing directory may be a link or a mount point, so a rename must not replace it.
    if member_dir.is_dir() {
        let staging = member_dir.join(STAGING_DIR);
        let written = create_member_in_place(&member_dir, &staging, write)?;
        marker::ensure_marker(&member_dir);
        remove_dir_if_exists(&staging)?;
        return Ok(written);
    }

    // The marker is written before the rename, so that the member appears together with it.
    let written = write_synced_directory(&beside, write)?;
    marker::ensure_marker(&beside);
    let renamed = synced::rename(&beside, &member_dir);
    renamed.map_err(|why| disk("move into place", &beside, &why))?;
    Ok(written)
}

/// Lets `write` create a member in the directory `staging` below `member_dir`, and then moves the
/// store and the raft log up into `member_dir`. The empty staging directory remains.
pub(crate) fn create_member_in_place<T>(
    member_dir: &Path,
    staging: &Path,
    write: impl FnOnce(&Path) -> Result<T, Report>,
) -> Result<T, Report> {
    // An interrupted attempt may have moved its store up. That store is removed before the staging
    // directory, whose log is the only sign that the store is unused.
    if is_log_in_staging(member_dir, staging) {
        remove_dir_if_exists(&member_dir.join(STATE))?;
        sync_directory(member_dir).map_err(|why| disk("write", member_dir, &why))?;
    }
    remove_dir_if_exists(staging)?;

    // The next attempt also removes what is left after an error.
    let written = write_synced_directory(staging, write)
        .inspect_err(|_report| drop(remove_dir_if_exists(staging)))?;

    // The log moves last, because its move completes the member.
    for part in [STATE, LOG] {
        let moved = synced::rename(&staging.join(part), &member_dir.join(part));
        moved.map_err(|why| disk("move into place", &staging.join(part), &why))?;
    }
    Ok(written)
}

fn write_synced_directory<T>(
    directory: &Path,
    write: impl FnOnce(&Path) -> Result<T, Report>,
) -> Result<T, Report> {
    // The mode is not checked: some file systems have one for all files, and refuse to change it.
    let created = pinned::create_dir_all(directory);
    created.map_err(|why| disk("create", directory, &why))?;
    let written = write(directory)?;
    // No test misses this sync, because opening the new store also syncs the directory.
    sync_directory(directory).map_err(|why| disk("write", directory, &why))?;
    Ok(written)
}

/// Removes a directory with its contents, if it exists.
fn remove_dir_if_exists(directory: &Path) -> Result<(), Report> {
    unless_missing(pinned::remove_dir_all(directory)).map_err(|why| disk("remove", directory, &why))
}
