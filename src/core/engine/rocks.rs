//! [`Rocks`]: the engine on RocksDB. `rocks_*.rs` and `rewrites.rs` use that crate too.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    ColumnFamily, DB, DBRawIterator, Error, ErrorKind, FlushOptions, ReadOptions, WriteBatch,
    WriteOptions,
};

use super::directory::Directory;
use super::failure::{Cause, FirstFailure, Panic};
use super::messages::{is_failed_lock, is_failed_read};
use super::pinned;
use super::prefetch::CacheMissDetector;
use super::rewrites::{CompactionMode, ManualCompactions};
use super::rocks_files::{SUSPECT_MARKER_FILE, lock_directory, open_directory};
use super::rocks_frozen::OwnedSnapshot;
use super::rocks_options::{db_options, family_descriptors, long_scan_options, scan_options};
use super::scratch::ScratchDir;
use super::scrub::{ScrubError, Throttle};
use super::space::free_bytes;
use super::wal::{self, TornWrite};
use super::{
    Batch, Change, Damage, Engine, Family, Frozen, Options, SpanRoom, Visit, VisitValue,
    rocks_files, saved,
};

/// The wording, in errors, for a file that another program has deleted or emptied.
const LOST_FILE_TEXT: &str = "missing or truncated";

/// A storage engine on RocksDB. It holds the store, and reads the raft log of earlier releases.
pub struct Rocks {
    pub(super) db: DB,
    pub(super) options: Options,
    /// The engine's directory. Dropped after `db`, which opens its files through it.
    pub(super) directory: Directory,
    writes: WriteOptions,
    failure: FirstFailure,
    misses: CacheMissDetector,
    pub(super) is_damaged: AtomicBool,
    /// The state of manual compactions (`rewrites.rs`), locked while they run.
    pub(super) steps: Mutex<ManualCompactions>,
    /// The bytes of deleted rows that the last manual compactions could not free.
    pub(super) unreclaimed: AtomicU64,
    /// Held while `check_lost_files` checks for lost files and saves the rows.
    guarding: Mutex<()>,
    /// The directory, locked for as long as the engine is open.
    lock: Option<File>,
    /// A temporary directory without the torn writes, which a read-only engine reads instead.
    preview: Option<ScratchDir>,
}

impl Rocks {
    /// Opens the engine in `path`, making it (with mode 0700) if there is none.
    ///
    /// # Errors
    /// Fails with [`Damage`] if the files are locked, corrupt or unreadable. The only damage that
    /// opening repairs is a torn write from a power cut.
    pub fn open(path: &Path, options: Options) -> Result<Rocks, Damage> {
        assert!(!options.wal, "an engine with a write-ahead log is only read");
        let lock = lock_directory(path)?;

        // Torn writes are removed first, because RocksDB cannot tell them from damage (`wal.rs`).
        for torn in wal::find_torn_writes(path, options.wal)? {
            torn.remove()?;
        }

        let directory = open_directory(path)?;
        let mut compactions = CompactionMode::for_startup(free_bytes(path));
        let families = family_descriptors(options, compactions == CompactionMode::Automatic);
        let db = db_options(path)
            .and_then(|tuning| DB::open_cf_descriptors(&tuning, &directory.stable, families))
            .map_err(|why| to_open_error(&directory, &why))?;
        pinned::remove_file(path.join(SUSPECT_MARKER_FILE)).ok();

        let rocks = Rocks::new(db, directory, options, Some(lock));
        // The size of the tables, which decides the mode, is known only now.
        if compactions == CompactionMode::Suspended {
            rocks.update_compaction_mode(&mut compactions);
        }
        rocks.steps.lock().compactions = compactions;
        Ok(rocks)
    }

    /// Deletes the SST files that an interrupted flush or compaction has left in a closed engine.
    /// RocksDB deletes them only at the end of opening, but opening needs their space.
    pub(super) fn remove_orphan_sst_files(path: &Path, options: Options) -> Result<(), Damage> {
        let _lock = lock_directory(path)?;
        let rocks = Rocks::open_read_only(path, options)?;
        let tables = rocks.db.live_files().map_err(|why| to_open_error(&rocks.directory, &why))?;
        let names = tables.iter().map(|table| table.name.trim_matches('/')).collect();
        rocks_files::remove_orphan_files(path, &names).map_err(|why| Damage::Io(why.to_string()))
    }

    /// Opens an existing engine for reading, as [`Rocks::open`] would find it, and changes no file.
    pub(super) fn open_read_only(path: &Path, options: Options) -> Result<Rocks, Damage> {
        Rocks::open_without_torn_writes(path, options, &wal::find_torn_writes(path, options.wal)?)
    }

    /// Opens an engine read-only like `open_read_only`, as if the `torn` ends of its files were
    /// truncated.
    pub(super) fn open_without_torn_writes(
        path: &Path,
        options: Options,
        torn: &[TornWrite],
    ) -> Result<Rocks, Damage> {
        let lost =
            |file: PathBuf| Damage::Corrupt(format!("{} is {LOST_FILE_TEXT}", file.display()));
        // The list of SST files is empty, so this checks only `CURRENT` and the MANIFEST.
        if let Some(file) = rocks_files::first_lost_file(path, []) {
            return Err(lost(file));
        }

        // No file may change yet, so RocksDB reads a mirror that lacks the torn writes.
        let directory = open_directory(path)?;
        let preview = if torn.is_empty() {
            None
        } else {
            let mirror = wal::mirror_without_torn_writes(path, torn);
            Some(mirror.map_err(|why| Damage::Io(format!("{}: {why}", path.display())))?)
        };
        let files = preview.as_ref().map_or(path, ScratchDir::path);
        let db = db_options(path)
            .and_then(|tuning| {
                let families = family_descriptors(options, false);
                DB::open_cf_descriptors_read_only(&tuning, files, families, false)
            })
            .map_err(|why| to_open_error(&directory, &why))?;
        let mut rocks = Rocks::new(db, directory, options, None);
        rocks.preview = preview;

        // Only the open database knows which SST files it needs.
        match rocks.find_lost_file() {
            Some(file) => Err(lost(file)),
            None => Ok(rocks),
        }
    }

    /// Reads all rows to verify their checksums. Returns damage as an error, where any other read
    /// would panic.
    pub(super) fn verify_all_rows(&self) -> Result<(), Damage> {
        for family in self.family_handles() {
            let mut rows = self.db.raw_iterator_cf_opt(family, scan_options(None));
            rows.seek_to_first();
            while rows.valid() {
                rows.next();
            }
            rows.status().map_err(|why| to_open_error(&self.directory, &why))?;
        }
        Ok(())
    }

    /// Disables RocksDB's deletion of obsolete files if `keeps` is true, and re-enables it
    /// otherwise. Calls come in pairs.
    pub(super) fn set_file_deletions_disabled(&self, keeps: bool) {
        let db = &self.db;
        self.unwrap_or_fail(if keeps {
            db.disable_file_deletions()
        } else {
            db.enable_file_deletions()
        });
    }

    /// Marks the engine as damaged, and stops optional compactions, such as those that follow the
    /// release of a RocksDB snapshot. A compaction that reads damage makes every later write fail.
    pub(super) fn mark_damaged(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
        let delay = [("bottommost_file_compaction_delay", "1000000000")];
        for family in self.family_handles() {
            self.db.set_options_cf(family, &delay).ok();
        }
    }

    /// Flushes the engine, and creates a RocksDB checkpoint (a copy made of hard links) in the new
    /// directory `path`.
    pub(super) fn checkpoint_to(&self, path: &Path) -> std::io::Result<()> {
        let linked = Checkpoint::new(&self.db).and_then(|it| it.create_checkpoint(path));
        linked.map_err(std::io::Error::other)
    }

    /// Returns the sequence number of the last row that was written.
    pub(super) fn last_sequence(&self) -> u64 {
        self.db.latest_sequence_number()
    }

    /// Flushes all memtables to SST files.
    pub(super) fn flush_memtables(&self) {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.unwrap_or_fail(self.db.flush_cfs_opt(&self.family_handles(), &options));
    }

    /// Returns the path of an SST file, MANIFEST or `CURRENT` file that is missing or too
    /// short.
    fn find_lost_file(&self) -> Option<PathBuf> {
        let find = || {
            let tables = self.db.live_files().unwrap_or_default().into_iter();
            rocks_files::first_lost_file(
                &self.directory.stable,
                tables.map(|table| (table.name, table.size as u64)),
            )
        };
        // RocksDB may have replaced the file since it was listed.
        let lost = find()?;
        if find().as_ref() != Some(&lost) {
            return None;
        }
        Some(self.directory.with_configured_path(&lost.to_string_lossy()).into())
    }

    /// Checks for deleted or truncated files. If a file is lost, saves a copy of all rows beside
    /// the engine (`saved.rs`) and panics.
    pub(super) fn check_lost_files(&self) {
        let _guarding = self.guarding.lock();
        if let Err(changed) = self.directory.check() {
            self.failure.record_and_panic(Cause::DirectoryChanged.with(changed));
        }
        let Some(file) = self.find_lost_file() else { return };
        if self.failure.get().is_some() {
            return;
        }

        // RocksDB can still read a deleted file that it has open, so the rows are saved before the
        // member stops.
        let why = format!("{} is {LOST_FILE_TEXT}", file.display());
        tracing::error!(event = "store_saving", "{why}: saving the store; do not stop the member");
        match saved::write_rescue_copy(self, &self.directory.path, self.options) {
            Ok(copy) => {
                let text = format!("file lost: {why}; saved {}", copy.display());
                self.failure.record_and_panic(Cause::FileLost.with(text))
            }
            Err(error) => self.failure.classify_and_panic(
                &self.directory.path,
                &format!("{why}; {error}"),
                true,
            ),
        }
    }

    fn new(db: DB, directory: Directory, options: Options, lock: Option<File>) -> Rocks {
        let mut writes = WriteOptions::default();
        writes.disable_wal(true);
        Rocks {
            db,
            options,
            directory,
            writes,
            failure: FirstFailure::default(),
            misses: CacheMissDetector::default(),
            is_damaged: AtomicBool::new(false),
            steps: Mutex::default(),
            unreclaimed: AtomicU64::new(0),
            guarding: Mutex::default(),
            lock,
            preview: None,
        }
    }

    pub(super) fn family_handle(&self, family: Family) -> &ColumnFamily {
        let name = self.options.families[usize::from(family.0)];
        self.db.cf_handle(name).expect("every family was opened with the engine")
    }

    pub(super) fn family_handles(&self) -> Vec<&ColumnFamily> {
        (0u8..)
            .zip(self.options.families)
            .map(|(number, _)| self.family_handle(Family(number)))
            .collect()
    }

    pub(super) fn unwrap_or_fail<T>(&self, outcome: Result<T, Error>) -> T {
        outcome.unwrap_or_else(|why| {
            let text = self.directory.with_configured_path(why.as_ref());
            self.panic_on_disk_error(&text, why.kind() == ErrorKind::Corruption)
        })
    }

    fn panic_on_disk_error(&self, why: &str, is_damage: bool) -> ! {
        if (is_damage || is_failed_read(why)) && self.lock.is_some() {
            pinned::write(&self.directory.path.join(SUSPECT_MARKER_FILE), "").ok();
        }
        self.failure.classify_and_panic(&self.directory.path, &why, is_damage)
    }

    pub(super) fn visit_rows_from(
        &self,
        mut rows: DBRawIterator<'_>,
        from: &[u8],
        visit: &mut Visit<'_>,
    ) {
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if visit(key, value) == ControlFlow::Break(()) {
                return;
            }
            rows.next();
        }
        self.unwrap_or_fail(rows.status());
    }

    pub(super) fn sum_property(&self, property: &str) -> u64 {
        let of = |family| self.db.property_int_value_cf(family, property).ok().flatten();
        self.family_handles().into_iter().filter_map(of).sum()
    }
}

impl Engine for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let (value, _) =
            self.misses.time_read(|| self.db.get_pinned_cf(self.family_handle(family), key));
        self.unwrap_or_fail(value).map(|value| Bytes::copy_from_slice(&value))
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        let mut values = Vec::with_capacity(keys.len());
        self.visit_many(family, keys, &mut |value| values.push(value.map(Bytes::copy_from_slice)));
        values
    }

    fn visit_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) {
        let mut options = ReadOptions::default();
        // A multi-key read would only evict the blocks of point reads from the cache.
        options.fill_cache(keys.len() == 1);
        let read =
            || self.db.batched_multi_get_cf_opt(self.family_handle(family), keys, false, &options);
        let (values, _) = self.misses.time_read(read);

        for value in values {
            visit(self.unwrap_or_fail(value).as_deref());
        }
    }

    fn is_cold(&self) -> bool {
        self.misses.is_cold()
    }

    fn prefetch(&self, family: Family, keys: &[&[u8]]) {
        self.misses
            .prefetch(keys, &|key| drop(self.db.get_pinned_cf(self.family_handle(family), key)));
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let rows = self.db.raw_iterator_cf_opt(self.family_handle(family), scan_options(to));
        self.visit_rows_from(rows, from, visit);
    }

    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let rows = self.db.raw_iterator_cf_opt(self.family_handle(family), long_scan_options(to));
        self.visit_rows_from(rows, from, visit);
    }

    fn scan_unverified(&self, family: Family, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        let mut options = scan_options(Some(to));
        options.set_verify_checksums(false);
        self.visit_rows_from(
            self.db.raw_iterator_cf_opt(self.family_handle(family), options),
            from,
            visit,
        );
    }

    fn write(&self, batch: Batch) {
        let families = self.family_handles();
        let mut rows = WriteBatch::with_capacity_bytes(batch.bytes() + 8 * batch.len() + 64);
        for (family, change) in batch.changes() {
            let family = families[usize::from(family.0)];
            match change {
                Change::Put(key, value) => rows.put_cf(family, key, value),
                Change::Delete(key) => rows.delete_cf(family, key),
                Change::DeleteRange(from, to) => rows.delete_range_cf(family, from, to),
            }
        }

        // Freed before the memtable makes a third copy.
        drop(batch);
        self.unwrap_or_fail(self.db.write_opt(rows, &self.writes));
    }

    fn write_synced(&self, _batch: Batch) {
        unreachable!("an engine without a write-ahead log is flushed");
    }

    fn flush(&self) {
        // The raft log is truncated after a flush, so a flush must fail if files were lost.
        self.check_lost_files();
        self.flush_memtables();
    }

    fn compact(&self) {
        // A rewrite of a damaged table would fail all writes, so the tables are read first.
        let scrubbed = self.scrub(&mut |_| true);
        if let Err(ScrubError::Damaged(why)) = &scrubbed {
            let event = "defragmentation_refused";
            tracing::error!(event, "the store is damaged, and is not defragmented: {why}");
            return;
        }

        // A rewrite while a frozen view was open leaves deleted rows on the last level.
        let includes_last_level = scrubbed.is_ok();
        for family in self.options.families {
            self.compact_range(family, None, includes_last_level);
        }
    }

    fn span_room(&self, family: Family) -> SpanRoom {
        self.space_for_span_rewrite(family)
    }

    fn compact_span(&self, family: Family, first: &[u8], last: &[u8]) {
        self.flush_and_compact_span(family, (first, last));
    }

    fn merge_tables(&self) -> bool {
        self.merge_small_sst_files()
    }

    fn reclaim(&self, live_bytes: u64) -> bool {
        self.reclaim_space(live_bytes)
    }

    fn awaits_reclaim(&self, live_bytes: u64) -> bool {
        self.is_reclaim_urgent(live_bytes)
    }

    fn frozen_count(&self) -> u64 {
        self.db.property_int_value("rocksdb.num-snapshots").ok().flatten().unwrap_or(0)
    }

    fn freeze(&self) -> Box<dyn Frozen + '_> {
        Box::new(self.snapshot_view())
    }

    fn freeze_owned(self: Arc<Self>) -> Option<Box<dyn Frozen + Send + Sync>> {
        Some(Box::new(OwnedSnapshot::new(self, |rocks| rocks.snapshot_view())))
    }

    fn disk_bytes(&self) -> u64 {
        self.sum_property("rocksdb.total-sst-files-size")
            + self.sum_property("rocksdb.cur-size-all-mem-tables")
    }

    fn scrub(&self, throttle: &mut Throttle<'_>) -> Result<(), ScrubError> {
        self.set_file_deletions_disabled(true);
        let scrubbed = Rocks::scrub_files(&self.directory.path, self.options, throttle);
        self.set_file_deletions_disabled(false);
        if matches!(scrubbed, Err(ScrubError::Damaged(_))) {
            self.mark_damaged();
        }
        scrubbed
    }

    fn fail(&self, why: &str) -> ! {
        self.panic_on_disk_error(why, true)
    }

    fn has_read_damage(&self) -> bool {
        self.directory.stable.join(SUSPECT_MARKER_FILE).exists()
    }

    fn has_damaged_table(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    fn panic(&self) -> Option<Panic> {
        self.failure.get()
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.directory.path)
    }
}

pub(super) fn to_open_error(directory: &Directory, why: &Error) -> Damage {
    let path = directory.path.display();
    let text = format!("{path}: {}", directory.with_configured_path(why.as_ref()));
    match why.kind() {
        ErrorKind::IOError if is_failed_lock(&text) => Damage::Locked(path.to_string()),
        ErrorKind::IOError => Damage::Io(text),
        _ => Damage::Corrupt(text),
    }
}
