//! The RocksDB database that remains beside the segments, for earlier releases.
//!
//! An earlier release that knows segments deletes them unless it finds the row
//! [`MOVED_MARKER_KEY`]. A release that does not know them reads the row that names the store, sees
//! the format there, and refuses to start. It also deletes the stores that the row does not name,
//! so the row is kept up to date, and is invalid while it changes. The segments hold the same data,
//! so a damaged database is recreated.

use std::ops::ControlFlow;
use std::path::Path;

pub(super) use crate::engine::scrub::is_data_loss;
use crate::engine::{Batch, Damage, Engine as _, Family, Options, Rocks, rocks_files};

pub(super) const ENTRIES: Family = Family(0);
pub(super) const META: Family = Family(1);

/// The key of the row that marks the log as moved to segments.
pub(super) const MOVED_MARKER_KEY: &[u8] = b"moved_to_segments";

/// Opens the stub database in a locked directory. A damaged database is replaced by an empty one.
pub(super) fn open(path: &Path, options: Options) -> Result<Rocks, Damage> {
    if let Err(damage) = Rocks::inspect(path, options).and_then(|rocks| rocks.verify()) {
        if !is_data_loss(&damage) {
            return Err(damage);
        }
        let failed = |why| Damage::Io(format!("{}: {why}", path.display()));
        rocks_files::remove_all(path).map_err(failed)?;
        let text = "replaced damaged files beside the raft log; they held no data";
        tracing::warn!(event = "log_damage_skipped", %damage, "{text}");
    }
    Rocks::open_locked(path, options, None)
}

/// Ensures that the database has the `MOVED_MARKER_KEY` row, and that `store_row` has the value
/// `store`.
pub(super) fn mark(rocks: &Rocks, store_row: &[u8], store: Option<&[u8]>) {
    if rocks.get(META, MOVED_MARKER_KEY).is_none() || rocks.get(META, store_row).as_deref() != store
    {
        let mut batch = Batch::default();
        batch.put(META, MOVED_MARKER_KEY, b"");
        match store {
            Some(store) => batch.put(META, store_row, store),
            None => batch.delete(META, store_row),
        }
        rocks.write_synced(batch);
    }
}

/// Calls [`mark`], deletes all entries, and flushes. No rows stay in RocksDB's write-ahead log,
/// where a cleanup job that deletes `*.log` would destroy them.
pub(super) fn write(rocks: &Rocks, store_row: &[u8], store: Option<&[u8]>) {
    mark(rocks, store_row, store);
    let mut has_entries = false;
    rocks.scan(ENTRIES, &[], None, &mut |_, _| {
        has_entries = true;
        ControlFlow::Break(())
    });
    if has_entries {
        rocks.clear(ENTRIES);
    }
    rocks.flush_memtables();
}
