//! Converts a raft log that a release up to 0.7.0 has kept in RocksDB to segments, at a start.
//!
//! 1. The rows are copied into segments in the directory `converted`. RocksDB is only read.
//! 2. The segments move up, while the file `segment.copying` marks them as incomplete.
//! 3. That marker is deleted. This is the commit point.
//!
//! These are the names and the marker with which 0.7.0 moved a log itself, so either release can
//! continue after a power cut. The result opens like any log of 0.7.0 in segments: the last one
//! is renamed, and RocksDB's files are deleted (`open.rs`).

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use super::log::{ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::segments::{self, SegmentedLog};
use crate::engine::{Batch, Damage, Engine, Options, Rocks, pinned, synced};
use kat_proto::paths::unless_missing;

const COPYING_MARKER_FILE: &str = "segment.copying";
const STAGING_DIR: &str = "converted";

/// The key of the row with which a release up to 0.7.0 marked its log as moved to segments.
const MOVED_MARKER_KEY: &[u8] = b"moved_to_segments";

/// Bytes of rows that are copied in one batch.
const COPY_BATCH_BYTES: usize = 1 << 20;

/// Returns whether the segments in a directory are an unfinished copy of the log.
pub(super) fn is_unfinished(path: &Path) -> bool {
    path.join(COPYING_MARKER_FILE).exists()
}

/// Inspects a log on RocksDB, which must reach the sequence number `synced`. Returns `None` if the
/// database says that the log has moved to segments.
pub(super) fn inspect(path: &Path, options: Options, synced: u64) -> Result<Option<Rocks>, Damage> {
    let rocks = Rocks::open_read_only(path, options)?;
    rocks.verify_all_rows()?;
    if rocks.get(METADATA_FAMILY, MOVED_MARKER_KEY).is_some() {
        return Ok(None);
    }
    if rocks.last_sequence() < synced {
        let why = format!("it ends at write {}, but {synced} was synced", rocks.last_sequence());
        return Err(Damage::Corrupt(format!("{}: synced data is damaged: {why}", path.display())));
    }
    Ok(Some(rocks))
}

/// Copies the log in `rocks` to segments in its directory `path`, and makes them the log.
pub(super) fn convert(path: &Path, rocks: &Rocks) -> io::Result<()> {
    let staging = path.join(STAGING_DIR);
    // The remains of an earlier attempt may use the space that this one needs.
    segments::remove_all_segments(path)?;
    unless_missing(pinned::remove_dir_all(&staging))?;
    copy_rows(rocks, &staging).inspect_err(|_why| drop(pinned::remove_dir_all(&staging)))?;

    let marker = path.join(COPYING_MARKER_FILE);
    synced::write_in_place(&marker, &[])?;
    segments::move_with_former_names(&staging, path)?;
    pinned::remove_dir(&staging)?;
    synced::sync_directory(path)?;
    synced::remove_file(&marker)?;

    tracing::info!(event = "log_upgraded", "converted the raft log to segment files");
    Ok(())
}

/// Writes all rows into synced segments in a new directory.
fn copy_rows(rocks: &Rocks, directory: &Path) -> io::Result<()> {
    let segments = SegmentedLog::create(directory)?;
    let mut batch = Batch::default();
    let mut written = Ok(());
    for family in [METADATA_FAMILY, ENTRIES_FAMILY] {
        rocks.scan_long(family, &[], None, &mut |key, value| {
            batch.put(family, key, value);
            if written.is_ok() && batch.bytes() >= COPY_BATCH_BYTES {
                written = segments.write(&std::mem::take(&mut batch), false);
            }
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
    written.and_then(|()| segments.write(&batch, true))
}
