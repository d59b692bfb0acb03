//! The RocksDB database that remains beside the segments, for earlier releases.
//!
//! An earlier release that knows segments deletes them unless it finds the row
//! [`MOVED_MARKER_KEY`]. A release that does not know them reads the row that names the store, sees
//! the format there, and refuses to start. It also deletes the stores that the row does not name,
//! so the row is kept up to date, and is invalid while it changes. The segments hold the same data,
//! so a damaged database is recreated.

use std::ops::ControlFlow;
use std::path::Path;

pub(super) use crate::engine::messages::is_data_loss;
use crate::engine::{Batch, Damage, Engine as _, Family, Options, Rocks, rocks_files};

pub(super) const ENTRIES_FAMILY: Family = Family(0);
pub(super) const METADATA_FAMILY: Family = Family(1);

/// The key of the row that marks the log as moved to segments.
pub(super) const MOVED_MARKER_KEY: &[u8] = b"moved_to_segments";

/// Opens the stub database in a locked directory. A damaged database is replaced by an empty one.
pub(super) fn open_or_recreate(path: &Path, options: Options) -> Result<Rocks, Damage> {
    if let Err(damage) =
        Rocks::open_read_only(path, options).and_then(|rocks| rocks.verify_all_rows())
    {
        if !is_data_loss(&damage) {
            return Err(damage);
        }
        let failed = |why| Damage::Io(format!("{}: {why}", path.display()));
        rocks_files::remove_database_files(path).map_err(failed)?;
        let text = "replaced damaged files beside the raft log; they held no data";
        tracing::warn!(event = "log_damage_skipped", %damage, "{text}");
    }
    Rocks::open_locked(path, options, None)
}

/// Ensures that the database has the `MOVED_MARKER_KEY` row, and that `store_row` has the value
/// `store`.
pub(super) fn mark_as_moved(rocks: &Rocks, store_row: &[u8], store: Option<&[u8]>) {
    if rocks.get(METADATA_FAMILY, MOVED_MARKER_KEY).is_none()
        || rocks.get(METADATA_FAMILY, store_row).as_deref() != store
    {
        let mut batch = Batch::default();
        batch.put(METADATA_FAMILY, MOVED_MARKER_KEY, b"");
        match store {
            Some(store) => batch.put(METADATA_FAMILY, store_row, store),
            None => batch.delete(METADATA_FAMILY, store_row),
        }
        rocks.write_synced(batch);
    }
}

/// Calls [`mark_as_moved`], deletes all entries, and flushes. No rows stay in RocksDB's write-ahead
/// log, where a cleanup job that deletes `*.log` would destroy them.
pub(super) fn mark_and_clear_entries(rocks: &Rocks, store_row: &[u8], store: Option<&[u8]>) {
    mark_as_moved(rocks, store_row, store);
    let mut has_entries = false;
    rocks.scan(ENTRIES_FAMILY, &[], None, &mut |_, _| {
        has_entries = true;
        ControlFlow::Break(())
    });
    if has_entries {
        rocks.clear_family(ENTRIES_FAMILY);
    }
    rocks.flush_memtables();
}
