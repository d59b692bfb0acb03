//! `kat-agent snapshot restore` in a pod: gives a snapshot to the first pod, which waits for it.
//!
//! The image has no `tar` for `kubectl cp`, so standard input is the way into a pod.

use std::io;
use std::path::Path;

use super::snapshot_restore::{RESTORE_OVERHEAD_BYTES, RestoreOptions};
use crate::backup::check::{HashPolicy, check_snapshot_file};
use crate::backup::input::SnapshotInput;
use crate::backup::partial::{PartialFile, cannot_write};
use crate::backup::progress::Progress;
use crate::space::total_and_free_bytes;
use kat_core::engine::synced;
use kat_proto::paths::with_suffix;
use kat_proto::units::size;
use kat_server::errors::{Kind, Report};

/// Verifies the snapshot in `options.file`, copies it to `path` on a pod's volume, and returns its
/// revision. The file appears only once it is complete. A dry run only verifies.
///
/// # Errors
/// Fails if the input is not an intact snapshot, or cannot be written to the volume.
pub fn upload_snapshot(
    options: &RestoreOptions,
    path: &Path,
    progress: &Progress,
) -> Result<i64, Report> {
    // `path` takes the place of a data directory: a pipe may be unpacked near it.
    let SnapshotInput { file, .. } = SnapshotInput::open(&options.file, path, progress)?;
    let hash = if options.skip_hash_check { HashPolicy::Optional } else { HashPolicy::Required };
    let revision = check_snapshot_file(&options.file, &file, hash, progress, &mut |_| {})?.revision;

    let write = || {
        progress.begin("Saving", file.metadata()?.len());
        if let Some(parent) = path.parent() {
            synced::create_dir_all(parent)?;
        }
        let partial = PartialFile::create(with_suffix(path, ".part"))?;
        io::copy(&mut progress.counting_reader(&file), &mut partial.file())?;
        partial.publish(path)
    };
    if !options.dry_run {
        check_volume_space(path, file.metadata().map_or(0, |it| it.len()))?;
        write().map_err(|why| progress.or_interrupted(cannot_write(path, &why)))?;
    }
    Ok(revision)
}

/// Refuses a snapshot that does not fit twice on the volume: the restored store needs as much
/// again.
fn check_volume_space(path: &Path, bytes: u64) -> Result<(), Report> {
    let needed = 2 * bytes + RESTORE_OVERHEAD_BYTES;
    let space = path.ancestors().find_map(|it| total_and_free_bytes(it).ok());
    let Some((_, free)) = space else { return Ok(()) };
    if needed <= free {
        return Ok(());
    }

    let fix =
        "nothing was changed: grow the claims, or install again with a larger persistence.size";
    let why = format!("the restore needs {}, and {} are free", size(needed), size(free));
    Err(Kind::NO_SPACE.report("the volume of this pod is too small", fix).because(why))
}
