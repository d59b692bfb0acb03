//! [`RaftLog`]: reads and writes the raft log on either backend, and moves it to segments.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::stub::{self, ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::failure::{Cause, FirstFailure, Panic};
use crate::engine::pinned;
use crate::engine::segments::{self, InspectedSegments, SegmentedLog};
use crate::engine::space::free_bytes;
use crate::engine::synced::{sync_all, sync_directory};
use crate::engine::{
    Batch, Change, Damage, Engine, Family, Frozen, Gap, Options, Rocks, ScrubError, Throttle,
    Visit, memory,
};

/// The name of a marker file that exists only while the raft log is being copied from RocksDB to
/// segment files. Segments beside it are incomplete.
pub(super) const COPYING_MARKER_FILE: &str = "segment.copying";

/// The errors of a read from a segment that is damaged, deleted or truncated.
const LOST_RECORD_ERRORS: [io::ErrorKind; 3] =
    [io::ErrorKind::InvalidData, io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof];

/// Bytes of rows that are copied in one batch.
const COPY_BATCH_BYTES: usize = 1 << 20;
/// The free bytes that the move to segments needs, in addition to twice the size of the log.
const UPGRADE_SPARE_BYTES: u64 = 16 << 20;

/// The raft log of a member. It has two column families: the entries, and a few metadata rows.
pub struct RaftLog {
    pub(super) path: PathBuf,
    pub(super) options: Options,
    /// The key of the metadata row that names the current store.
    pub(super) store_row: &'static [u8],
    /// Held during each write. While the log is copied to segments, it collects the new batches.
    pub(super) writing: Mutex<Option<Vec<Batch>>>,
    /// The current storage. Write-locked only to replace it, and only after `writing` is locked.
    pub(super) backend: RwLock<LogBackend>,
    /// Held while the stub database (the RocksDB that remains beside the segments) is open. Locked
    /// after `writing`.
    pub(super) stub: Mutex<()>,
    /// False while the log is open read-only for the checks at startup, and so accepts no write.
    pub(super) is_resumed: AtomicBool,
    /// Whether the log has passed the checks at startup, and then could not be made writable.
    pub(super) has_failed_to_resume: AtomicBool,
    /// Whether the log was opened without entries. Its move to segments is then not reported.
    pub(super) is_new: bool,
    pub(super) failure: FirstFailure,
    /// The log's directory, which is locked for as long as the log is open.
    pub(super) lock: File,
}

pub(super) enum LogBackend {
    Rocks(Box<Rocks>),
    Segments(Box<SegmentedLog>),
    /// Segment files that were read at startup, and are not yet writable.
    Found(Box<InspectedSegments>),
}

/// The RocksDB backend after the move to segments. It is closed before the `stub` lock is released.
pub(super) struct ReplacedBackend<'a> {
    backend: LogBackend,
    store: Option<Bytes>,
    _stub: MutexGuard<'a, ()>,
}

impl RaftLog {
    /// Returns whether [`Engine::resume`] has failed. The error of the startup is then the log's.
    #[doc(hidden)]
    pub fn has_failed_to_resume(&self) -> bool {
        self.has_failed_to_resume.load(Ordering::Relaxed)
    }

    fn unwrap_or_fail<T>(&self, outcome: io::Result<T>) -> T {
        outcome.unwrap_or_else(|why| {
            self.failure.classify_and_panic(
                &self.path,
                &why,
                why.kind() == io::ErrorKind::InvalidData,
            )
        })
    }

    /// Runs `work` on the current backend, and panics on an I/O error. The read lock is recursive,
    /// because a scan may be in progress on the same thread.
    pub(super) fn with_backend<T>(&self, work: impl FnOnce(&LogBackend) -> io::Result<T>) -> T {
        self.unwrap_or_fail(work(&self.backend.read_recursive()))
    }

    /// Runs a write on the backend, under the write lock. Panics after any earlier failure, because
    /// a failed write may have left a partial record.
    fn write_with_backend(
        &self,
        work: impl FnOnce(&LogBackend, &mut Option<Vec<Batch>>) -> io::Result<()>,
    ) {
        let mut writing = self.writing.lock();
        assert!(self.is_resumed.load(Ordering::Relaxed), "an inspected log takes no write");
        if let Some(panic) = self.failure.get() {
            panic.raise();
        }
        self.with_backend(|backend| work(backend, &mut writing));
    }

    fn write_batch(&self, batch: Batch, sync: bool) {
        self.write_with_backend(|backend, collected| match backend {
            LogBackend::Rocks(rocks) => {
                if let Some(collected) = collected {
                    collected.push(batch.clone());
                }
                if sync {
                    rocks.write_synced(batch);
                } else {
                    rocks.write(batch);
                }
                Ok(())
            }
            LogBackend::Segments(segments) => self.append_to_segments(segments, &batch, sync),
            LogBackend::Found(_) => Err(io::ErrorKind::Unsupported.into()),
        });
    }

    /// Appends a batch to the segments. If the batch names another store, also records that name in
    /// the stub, the RocksDB database that remains beside the segments.
    fn append_to_segments(
        &self,
        segments: &SegmentedLog,
        batch: &Batch,
        sync: bool,
    ) -> io::Result<()> {
        let stores = batch.changes().filter_map(|change| match change {
            (METADATA_FAMILY, Change::Put(key, store)) if key == self.store_row => Some(store),
            _ => None,
        });
        let Some(store) = stores.last() else { return segments.write(batch, sync) };

        // The batch names another store. Earlier releases read that name from the stub, and delete
        // all other stores. So the stub's row is invalid until the segments have the batch.
        let _stub = self.stub.lock();
        let rocks = stub::open_or_recreate(&self.path, self.options).map_err(io::Error::other)?;
        stub::mark_as_moved(&rocks, self.store_row, Some(b""));
        segments.write(batch, true)?;
        stub::mark_and_clear_entries(&rocks, self.store_row, Some(store));
        Ok(())
    }

    /// Copies all rows from RocksDB into new segment files. Batches that are written meanwhile are
    /// collected for `switch_to_segments`.
    pub(super) fn copy_to_segments(&self, rocks: &Rocks) -> io::Result<SegmentedLog> {
        // Under the write lock, each batch is either in the frozen view or collected.
        let frozen = {
            let mut writing = self.writing.lock();
            *writing = Some(Vec::new());
            rocks.freeze()
        };

        // The marker is durable before the first segment exists. Without it, a startup would take
        // the incomplete segments for the log.
        remove_unfinished_segments(&self.path)?;
        pinned::write(&self.path.join(COPYING_MARKER_FILE), [])?;
        sync_all(&self.lock)?;
        let segments = SegmentedLog::create(&self.path)?;

        let mut batch = Batch::default();
        let mut written = Ok(());
        for family in [METADATA_FAMILY, ENTRIES_FAMILY] {
            frozen.scan(family, &[], None, &mut |key, value| {
                batch.put(family, key, value);
                if written.is_ok() && batch.bytes() >= COPY_BATCH_BYTES {
                    written = segments.write(&std::mem::take(&mut batch), false);
                }
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        }
        written?;

        // Writes are not blocked yet, so this sync shortens the one in `switch_to_segments`.
        segments.write(&batch, true)?;
        Ok(segments)
    }

    /// Appends the batches that were written during the copy to the new segments, and makes the
    /// segments the log's backend. Blocks writes meanwhile.
    pub(super) fn switch_to_segments(
        &self,
        copy: io::Result<SegmentedLog>,
    ) -> io::Result<ReplacedBackend<'_>> {
        let mut writing = self.writing.lock();
        // This ends the collecting of batches, so it comes before a failed copy returns.
        let collected = writing.take().unwrap_or_default();
        let segments = copy?;
        for batch in &collected {
            segments.write(batch, false)?;
        }
        segments.sync()?;

        // Removing the marker is the commit point, so the segments were synced first.
        pinned::remove_file(self.path.join(COPYING_MARKER_FILE))?;
        // No write may reach RocksDB from here on.
        self.unwrap_or_fail(sync_all(&self.lock));

        let store = self.get(METADATA_FAMILY, self.store_row);
        if let LogBackend::Rocks(rocks) = &*self.backend.read_recursive() {
            stub::mark_as_moved(rocks, self.store_row, store.as_deref());
        }
        let old =
            std::mem::replace(&mut *self.backend.write(), LogBackend::Segments(segments.into()));
        Ok(ReplacedBackend { backend: old, store, _stub: self.stub.lock() })
    }

    /// Deletes the entries from the replaced RocksDB database. Writes are not blocked, because this
    /// takes many syncs, and its compaction waits for the store's compactions.
    fn clear_old_backend(&self, replaced: &ReplacedBackend<'_>) {
        if let LogBackend::Rocks(rocks) = &replaced.backend {
            stub::mark_and_clear_entries(rocks, self.store_row, replaced.store.as_deref());
        }
    }
}

impl Engine for RaftLog {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        if let LogBackend::Rocks(rocks) = &*self.backend.read_recursive() {
            return rocks.get(family, key);
        }
        let mut found = None;
        self.scan(family, key, Some(&[key, &[0]].concat()), &mut |_, value| {
            found = Some(Bytes::copy_from_slice(value));
            ControlFlow::Break(())
        });
        found
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.with_backend(|backend| match backend {
            LogBackend::Rocks(rocks) => {
                rocks.scan(family, from, to, visit);
                Ok(())
            }
            LogBackend::Segments(segments) => match segments.scan(family, from, to, visit) {
                // The next start skips the record if the store holds its entries.
                Err(why) if LOST_RECORD_ERRORS.contains(&why.kind()) => {
                    pinned::check(&self.path)?;
                    let text = format!("record lost in {}: {why}", self.path.display());
                    self.failure.record_and_panic(Cause::RecordLost.with(text))
                }
                scanned => scanned,
            },
            LogBackend::Found(found) => found.scan(family, from, to, visit),
        });
    }

    fn write(&self, batch: Batch) {
        self.write_batch(batch, false);
    }

    fn write_synced(&self, batch: Batch) {
        self.write_batch(batch, true);
    }

    fn flush(&self) {
        self.write_with_backend(|backend, _| match backend {
            LogBackend::Rocks(rocks) => {
                rocks.flush();
                Ok(())
            }
            LogBackend::Segments(segments) => segments.sync(),
            LogBackend::Found(_) => Ok(()),
        });
    }

    fn compact(&self) {
        if let LogBackend::Rocks(rocks) = &*self.backend.read_recursive() {
            rocks.compact();
        }
    }

    fn discard(&self, family: Family, last: &[u8]) {
        assert_eq!(family, ENTRIES_FAMILY, "only entries are discarded");
        self.write_with_backend(|backend, collected| {
            match backend {
                // Deleting files now would remove rows that are still being copied.
                LogBackend::Rocks(_) if collected.is_some() => {}
                LogBackend::Found(_) => return Err(io::ErrorKind::Unsupported.into()),
                LogBackend::Rocks(rocks) => rocks.discard(family, last),
                LogBackend::Segments(segments) => segments.discard_entries_up_to(last)?,
            }
            Ok(())
        });
    }

    fn freeze(&self) -> Box<dyn Frozen + '_> {
        let _writing = self.writing.lock();
        memory::copy_into_memory(self, &[ENTRIES_FAMILY, METADATA_FAMILY])
    }

    fn disk_bytes(&self) -> u64 {
        match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => rocks.disk_bytes(),
            LogBackend::Segments(segments) => segments.disk_bytes(),
            LogBackend::Found(_) => 0,
        }
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.path)
    }

    fn panic(&self) -> Option<Panic> {
        match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => rocks.panic().or_else(|| self.failure.get()),
            LogBackend::Segments(_) | LogBackend::Found(_) => self.failure.get(),
        }
    }

    fn was_torn(&self) -> bool {
        matches!(&*self.backend.read_recursive(), LogBackend::Segments(it) if it.had_torn_write())
    }

    fn scrub(&self, throttle: &mut Throttle<'_>) -> Result<(), ScrubError> {
        match &*self.backend.read_recursive() {
            LogBackend::Segments(segments) => return segments.scrub(throttle),
            LogBackend::Found(_) => return Ok(()),
            LogBackend::Rocks(rocks) => rocks.set_file_deletions_disabled(true),
        }

        // Without the lock: the move to segments waits for it, and writes wait for the move.
        let scrubbed = Rocks::scrub_files(&self.path, self.options, throttle);
        match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => {
                rocks.set_file_deletions_disabled(false);
                scrubbed
            }
            LogBackend::Segments(segments) => segments.scrub(throttle),
            LogBackend::Found(_) => Ok(()),
        }
    }

    fn gap(&self) -> Option<Gap> {
        match &*self.backend.read_recursive() {
            LogBackend::Found(found) => found.skipped_damage(),
            LogBackend::Rocks(_) | LogBackend::Segments(_) => None,
        }
    }

    fn resume(&self, batch: Batch) -> Result<(), Damage> {
        if self.is_resumed.load(Ordering::Relaxed) {
            self.write_synced(batch);
            return Ok(());
        }

        let resumed = self.make_writable(batch);
        self.has_failed_to_resume.store(resumed.is_err(), Ordering::Relaxed);
        resumed
    }

    fn can_upgrade(&self) -> bool {
        let backend = self.backend.read_recursive();
        let LogBackend::Rocks(rocks) = &*backend else { return false };
        self.free_bytes() >= 2 * rocks.disk_bytes() + UPGRADE_SPARE_BYTES
    }

    fn upgrade(&self) {
        let copy = match &*self.backend.read_recursive() {
            LogBackend::Rocks(rocks) => self.copy_to_segments(rocks),
            LogBackend::Segments(_) | LogBackend::Found(_) => return,
        };

        // A failed copy goes to the switch too, which ends the collecting of batches.
        match self.switch_to_segments(copy) {
            Ok(replaced) => {
                self.clear_old_backend(&replaced);
                let text = "the raft log is kept in segment files";
                if self.is_new {
                    tracing::debug!("{text}");
                } else {
                    tracing::info!(event = "log_upgraded", "{text}");
                }
            }
            Err(error) => {
                remove_unfinished_segments(&self.path).ok();
                let text = "cannot move the raft log to segment files; it will be tried again";
                tracing::warn!(event = "log_upgrade_failed", %error, "{text}");
            }
        }
    }
}

/// Deletes the segments of an unfinished move from RocksDB, and their marker file.
pub(super) fn remove_unfinished_segments(path: &Path) -> io::Result<()> {
    let had_segments = segments::has_segments(path);
    segments::remove_all_segments(path)?;
    if had_segments {
        // Segments without the file that marks a copy would count as the log.
        sync_directory(path)?;
    }
    pinned::remove_file(path.join(COPYING_MARKER_FILE)).ok();
    Ok(())
}
