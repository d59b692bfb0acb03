//! Opens a [`RaftLog`] in two steps: an inspection that changes no file, and then the repairs.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};

use super::log::{COPYING_MARKER_FILE, LogBackend, RaftLog, remove_unfinished_segments};
use super::stub::{self, ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::durable::{self, SyncedEndFile};
use crate::engine::failure::FirstFailure;
use crate::engine::segments::{self, InspectedSegments};
use crate::engine::{Batch, Damage, Engine, Options, Rocks, rocks_files, wal};

impl RaftLog {
    /// Returns whether a directory has a raft log, or a part of one.
    pub fn exists(path: &Path) -> bool {
        let has = |name| path.join(name).exists();
        has(rocks_files::CURRENT_FILE)
            || has(durable::DURABLE_FILE_NAME)
            || segments::has_segments(path)
    }

    /// Opens the raft log in a directory, and creates it if there is none. `store_row` is the key
    /// of the metadata row that names the current store. A log with skipped damage (a `Gap`) stays
    /// read-only until `make_writable` is called.
    ///
    /// # Errors
    /// Fails with [`Damage`] if the files are locked, corrupt or unreadable.
    pub fn open(
        path: &Path,
        options: Options,
        store_row: &'static [u8],
    ) -> Result<RaftLog, Damage> {
        if !RaftLog::exists(path) {
            let lock = rocks_files::lock_directory(path)?;
            let rocks = Rocks::open_locked(path, options, None)?;
            let log = RaftLog::new(path, lock, options, store_row, LogBackend::Rocks(rocks.into()));
            log.is_resumed.store(true, Ordering::Relaxed);
            return Ok(log);
        }

        let log = RaftLog::inspect(path, options, store_row)?;
        if log.gap().is_none() {
            log.make_writable(Batch::default())?;
        }
        Ok(log)
    }

    /// Opens an existing log for reading, and changes no file before [`Engine::resume`].
    ///
    /// # Errors
    /// Fails with [`Damage`] if the files are locked, corrupt or unreadable, or if the log ends
    /// before the point up to which it was synced.
    pub fn inspect(
        path: &Path,
        options: Options,
        store_row: &'static [u8],
    ) -> Result<RaftLog, Damage> {
        let lock = rocks_files::lock_directory(path)?;
        let SyncedEndFile { sequence, position, stopped, summary } =
            SyncedEndFile::read(path).unwrap_or_default();
        // The log is final if it was shut down cleanly, and not opened for writing since.
        let is_final =
            stopped.is_some() && stopped == rocks_files::manifest_generation_checksum(path);
        let is_copying = path.join(COPYING_MARKER_FILE).exists();
        let is_moved = (position.is_some() || segments::has_segments(path)) && !is_copying;

        // `Ok(None)` means that the log is in segments.
        let rocks = if is_moved { Ok(None) } else { inspect_rocks(path, options, sequence) };
        let backend = match (rocks, summary) {
            (Ok(Some(rocks)), _) => LogBackend::Rocks(rocks.into()),
            (Ok(None), _) => LogBackend::Found(
                InspectedSegments::read(path, position.as_ref(), is_final)?.into(),
            ),
            // The log continues in segments: renaming the first segment replaces it atomically.
            (Err(why), Some(summary)) if is_final && !is_copying && stub::is_data_loss(&why) => {
                LogBackend::Found(
                    InspectedSegments::from_shutdown_summary(path, &summary, &why).into(),
                )
            }
            (Err(why), _) => return Err(why),
        };
        Ok(RaftLog::new(path, lock, options, store_row, backend))
    }

    /// Reads what remains of a damaged raft log, and changes no file. `visit` gets each run of
    /// consecutive valid records as an engine, which may lack the entries before index `from`. For
    /// a log on RocksDB, only the first run is read. Returns the index of the last entry that the
    /// log is known to have had.
    pub fn visit_remains(
        path: &Path,
        options: Options,
        from: u64,
        visit: &mut dyn FnMut(&dyn Engine),
    ) -> Option<u64> {
        if !segments::has_segments(path) || path.join(COPYING_MARKER_FILE).exists() {
            // The log is read as if it ended at its first invalid record, synced or not.
            let flaw = wal::tail_from_first_damage(path);
            if let Ok(rocks) = Rocks::open_without_torn_writes(path, options, flaw.as_slice())
                && rocks.verify_all_rows().is_ok()
            {
                visit(&rocks);
            }
        }

        let position = SyncedEndFile::read(path).and_then(|durable| durable.position);
        segments::visit_intact_runs(path, options, position.as_ref(), &from.to_be_bytes(), visit);
        position.map(|position| position.last_key)
    }

    /// Creates a log on `backend` that accepts no write yet.
    fn new(
        path: &Path,
        lock: File,
        options: Options,
        store_row: &'static [u8],
        backend: LogBackend,
    ) -> RaftLog {
        RaftLog {
            path: path.to_owned(),
            options,
            store_row,
            writing: Mutex::default(),
            stub: Mutex::default(),
            is_new: matches!(&backend, LogBackend::Rocks(rocks) if !has_entries(rocks)),
            backend: RwLock::new(backend),
            is_resumed: AtomicBool::new(false),
            has_failed_to_resume: AtomicBool::new(false),
            failure: FirstFailure::default(),
            lock,
        }
    }

    /// Repairs an inspected log, makes it writable, and writes `batch` with an fsync.
    pub(super) fn make_writable(&self, batch: Batch) -> Result<(), Damage> {
        let path = &*self.path;
        let store = self.get(METADATA_FAMILY, self.store_row);
        let failed = |why: io::Error| Damage::Io(format!("{}: {why}", path.display()));

        let mut backend = self.backend.write();
        *backend = if let LogBackend::Found(found) = &*backend {
            // Segments first: opening RocksDB invalidates the record of a clean shutdown, which
            // skipping the damage may need.
            let segments = found.make_writable(&batch).map_err(failed)?;
            // The stub is the RocksDB database that remains beside the segments.
            stub::mark_and_clear_entries(
                &stub::open_or_recreate(path, self.options)?,
                self.store_row,
                store.as_deref(),
            );
            LogBackend::Segments(segments.into())
        } else {
            // Remove an abandoned copy first: it may use the space that RocksDB needs to open.
            remove_unfinished_segments(path).map_err(failed)?;
            let rocks = Rocks::open_locked(path, self.options, None)?;
            if !batch.is_empty() {
                rocks.write_synced(batch);
            }
            LogBackend::Rocks(rocks.into())
        };
        self.is_resumed.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Inspects a log on RocksDB, which must reach the sequence number `synced`. Returns `None` if the
/// database says that the log has moved to segments.
fn inspect_rocks(path: &Path, options: Options, synced: u64) -> Result<Option<Rocks>, Damage> {
    let rocks = Rocks::open_read_only(path, options)?;
    rocks.verify_all_rows()?;
    if rocks.get(METADATA_FAMILY, stub::MOVED_MARKER_KEY).is_some() {
        return Ok(None);
    }
    if rocks.synced_sequence() < synced {
        let why = format!("it ends at write {}, but {synced} was synced", rocks.synced_sequence());
        return Err(Damage::Corrupt(format!("{}: synced data is damaged: {why}", path.display())));
    }
    Ok(Some(rocks))
}

fn has_entries(rocks: &Rocks) -> bool {
    let mut has_any = false;
    rocks.scan(ENTRIES_FAMILY, &[], None, &mut |_, _| {
        has_any = true;
        ControlFlow::Break(())
    });
    has_any
}
