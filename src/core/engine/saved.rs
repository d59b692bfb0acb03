//! Saves a store whose files another program has deleted, from the files that are still open.
//!
//! The rows go into `NAME.saving`, which is renamed to `NAME.saved` when it is durable. The old
//! engine may write to `NAME` until its process ends, so only the next start puts the copy there.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::pinned;
use super::{Batch, Engine, Family, Options, Rocks, synced};
use kat_proto::paths::with_suffix;

/// The suffix of the directory that holds a complete rescue copy of a store.
pub(super) const RESCUE_COPY_SUFFIX: &str = ".saved";
const UNFINISHED_COPY_SUFFIX: &str = ".saving";

/// Bytes of rows that are copied in one batch.
const COPY_BATCH_BYTES: usize = 1 << 20;

/// Returns the directory for the rescue copy of the engine at `original`.
pub(super) fn rescue_copy_path(original: &Path) -> PathBuf {
    with_suffix(original, RESCUE_COPY_SUFFIX)
}

/// Writes a rescue copy of the engine at `original`, and returns the copy's directory.
pub(super) fn write_rescue_copy(
    engine: &dyn Engine,
    original: &Path,
    options: Options,
) -> io::Result<PathBuf> {
    let saving = with_suffix(original, UNFINISHED_COPY_SUFFIX);
    let saved = rescue_copy_path(original);
    remove_rescue_copy(original)?;

    let copy = Rocks::open(&saving, options).map_err(io::Error::other)?;
    let frozen = engine.freeze();
    let mut batch = Batch::default();
    for family in (0u8..).zip(options.families).map(|(number, _)| Family(number)) {
        frozen.scan(family, &[], None, &mut |key, value| {
            batch.put(family, key, value);
            if batch.bytes() >= COPY_BATCH_BYTES {
                copy.write(std::mem::take(&mut batch));
            }
            ControlFlow::Continue(())
        });
    }

    // The copy gets its final name only when it is durable, because a startup trusts that name.
    copy.write(batch);
    copy.flush();
    drop(copy);
    synced::rename(&saving, &saved)?;
    Ok(saved)
}

/// Replaces the engine at `original` with its rescue copy.
pub(super) fn restore_rescue_copy(original: &Path) -> io::Result<()> {
    remove_directory(original)?;
    pinned::rename(rescue_copy_path(original), original)?;
    let directory = original.display().to_string();
    let text = "continuing with the copy that was saved when files of the store were lost";
    tracing::warn!(event = "store_restored", directory, "{text}");
    Ok(())
}

/// Removes the rescue copy of an engine, complete or not, if there is one.
pub(super) fn remove_rescue_copy(original: &Path) -> io::Result<()> {
    [UNFINISHED_COPY_SUFFIX, RESCUE_COPY_SUFFIX]
        .into_iter()
        .try_for_each(|end| remove_directory(&with_suffix(original, end)))
}

/// Removes a directory with its files, if it exists.
pub(super) fn remove_directory(directory: &Path) -> io::Result<()> {
    if directory.exists() { pinned::remove_dir_all(directory) } else { Ok(()) }
}
