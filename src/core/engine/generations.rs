//! [`Generations`]: the successive state engines of a member, each in its own directory.
//!
//! A member that lags too far receives a snapshot of another member's store. The snapshot is
//! written into a new engine, the next generation, while the old engine still serves reads. The new
//! engine then replaces the old one. Only the caller knows which generation is current.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::pinned;
use super::rocks_files::{CURRENT_FILE, restore_current_file};
use super::synced::sync_directory;
use super::{Damage, Engine, Memory, Options, Rocks, free_bytes, saved};

/// The directory name for the copy of a store that a snapshot has replaced.
pub const SUPERSEDED: &str = "superseded";

/// An upper bound on the bytes that RocksDB writes at startup before it deletes unfinished files.
const STARTUP_WRITE_BYTES_MAX: u64 = 64 << 20;

/// Returns the free space, in bytes, that is required to keep files of size `bytes` for the
/// operator: enough for a snapshot and a backup, plus a margin.
pub fn room_to_keep(bytes: u64) -> u64 {
    bytes.saturating_mul(2).saturating_add(64 << 20)
}

/// Opens and removes the generations of a member's store. A generation is a numbered storage engine
/// in its own directory, and each installed snapshot becomes a new one.
pub trait Generations: Send + Sync {
    /// Opens the engine of a store generation, and creates it if there is none.
    ///
    /// # Errors
    /// Fails with [`Damage`] if the files are locked, corrupt or unreadable.
    fn open(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage>;

    /// Opens the engine of an existing store generation read-only, and changes no file.
    ///
    /// # Errors
    /// Fails with [`Damage`] if the files are corrupt or unreadable.
    fn inspect(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        self.open(generation)
    }

    /// Returns whether a store with this generation number exists.
    fn exists(&self, generation: u64) -> bool;

    /// Returns the location of a store generation, such as its directory, for messages to the
    /// operator.
    fn place(&self, generation: u64) -> String;

    /// Removes the files of all store generations except `generation`. A generation that is still
    /// open stays until a later call.
    fn retain(&self, generation: u64);

    /// Removes the files of a store generation that was never in use, unless it is still open.
    fn remove(&self, generation: u64);

    /// Removes the files that an interrupted flush or compaction left in a closed store generation.
    /// The generation must have passed its integrity checks.
    fn remove_unfinished(&self, _generation: u64) {}

    /// Copies an open store generation into a data directory called `name`, beside the generations.
    ///
    /// # Errors
    /// Fails on a file system error. An earlier copy is then left in place.
    fn keep_copy(&self, _generation: u64, _name: &str) -> io::Result<()> {
        Ok(())
    }

    /// Creates an unnamed temporary file beside the generations, to buffer a snapshot that must be
    /// complete before it can be read.
    ///
    /// # Errors
    /// Fails on a file system error.
    fn scratch_file(&self) -> io::Result<File> {
        tempfile::tempfile()
    }
}

/// A member's successive stores on RocksDB, in the directories `NAME`, `NAME.1`, `NAME.2` and so
/// on.
pub struct RocksGenerations {
    parent: PathBuf,
    name: &'static str,
    options: Options,
    /// The engines that were opened, as weak references that show whether each is still open.
    opened: Mutex<BTreeMap<u64, Weak<Rocks>>>,
}

impl RocksGenerations {
    /// Creates a handle for the store directories `name`, `name.1` and so on, inside `parent`.
    pub fn new(parent: PathBuf, name: &'static str, options: Options) -> RocksGenerations {
        RocksGenerations { parent, name, options, opened: Mutex::default() }
    }

    fn directory(&self, generation: u64) -> PathBuf {
        match generation {
            0 => self.parent.join(self.name),
            later => self.parent.join(format!("{}.{later}", self.name)),
        }
    }

    /// Checks the open stores for deleted or truncated files. If a file is lost, saves a rescue
    /// copy of the rows for the next startup, and panics.
    pub fn guard(&self) {
        // Opening or removing a large store takes seconds, and the caller has other duties.
        let Some(opened) = self.opened.try_lock() else { return };
        for engine in opened.values().filter_map(Weak::upgrade) {
            engine.check_lost_files();
        }
    }

    /// Opens a generation like [`Generations::open`], in a temporary copy of a damaged member's
    /// directory. First rewrites RocksDB's `CURRENT` file, if there is only one MANIFEST.
    pub fn open_copy(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        // An error is ignored: `open` reports any damage that remains.
        restore_current_file(&self.directory(generation)).ok();
        self.open(generation)
    }

    /// Returns whether a store generation is damaged or missing, and has a rescue copy (`saved.rs`)
    /// to replace it.
    fn needs_rescue_copy(&self, generation: u64) -> bool {
        let directory = self.directory(generation);
        let verified = || Rocks::open_read_only(&directory, self.options)?.verify_all_rows();
        saved::rescue_copy_path(&directory).exists() && verified().is_err()
    }

    /// Returns the numbers of the store generations that have a directory, in ascending order.
    pub fn found(&self) -> Vec<u64> {
        let Ok(entries) = fs::read_dir(&self.parent) else { return Vec::new() };
        let number = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            match name.trim_end_matches(saved::RESCUE_COPY_SUFFIX).strip_prefix(self.name)? {
                "" => Some(0),
                later => later.strip_prefix('.')?.parse().ok(),
            }
        };
        let found: BTreeSet<u64> = entries.flatten().filter_map(number).collect();
        found.into_iter().collect()
    }

    fn remove_closed(&self, is_unused: impl Fn(u64) -> bool) {
        let mut opened = self.opened.lock();
        for old in self.found().into_iter().filter(|found| is_unused(*found)) {
            if opened.get(&old).is_some_and(|engine| engine.strong_count() > 0) {
                continue;
            }
            opened.remove(&old);
            let directory = self.directory(old);
            let removed = saved::remove_directory(&directory);
            if let Err(why) = removed.and_then(|()| saved::remove_rescue_copy(&directory)) {
                let directory = directory.display().to_string();
                tracing::warn!(directory, %why, "an old store could not be removed");
            }
        }
    }
}

impl Generations for RocksGenerations {
    fn open(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        // The lock is held throughout, so that `retain` cannot remove a directory being opened.
        let mut opened = self.opened.lock();
        let directory = self.directory(generation);
        let failed = |why| Damage::Io(format!("{}: {why}", directory.display()));
        // A rescue copy is saved when a running store loses a file. It replaces a damaged store,
        // and is obsolete beside an intact one.
        if self.needs_rescue_copy(generation) {
            saved::restore_rescue_copy(&directory).map_err(failed)?;
        }
        saved::remove_rescue_copy(&directory).map_err(failed)?;

        let engine = Arc::new(Rocks::open(&directory, self.options)?);
        // The raft log will name the generation, so its directory must survive a power cut.
        let synced = sync_directory(&self.parent);
        synced.map_err(|why| Damage::Io(format!("{}: {why}", self.parent.display())))?;

        // The weak reference shows `remove_closed` whether the engine is still open.
        opened.insert(generation, Arc::downgrade(&engine));
        Ok(engine)
    }

    fn inspect(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        let own = self.directory(generation);
        let directory =
            if self.needs_rescue_copy(generation) { saved::rescue_copy_path(&own) } else { own };
        Ok(Arc::new(Rocks::open_read_only(&directory, self.options)?))
    }

    fn exists(&self, generation: u64) -> bool {
        let directory = self.directory(generation);
        directory.join(CURRENT_FILE).exists() || saved::rescue_copy_path(&directory).exists()
    }

    fn place(&self, generation: u64) -> String {
        self.directory(generation).display().to_string()
    }

    fn retain(&self, generation: u64) {
        self.remove_closed(|found| found != generation);
    }

    fn remove(&self, generation: u64) {
        self.remove_closed(|found| found == generation);
    }

    fn remove_unfinished(&self, generation: u64) {
        let directory = self.directory(generation);
        if free_bytes(&directory) < STARTUP_WRITE_BYTES_MAX
            && !saved::rescue_copy_path(&directory).exists()
        {
            // An error is ignored: `open` reports it later.
            Rocks::remove_orphan_sst_files(&directory, self.options).ok();
        }
    }

    fn keep_copy(&self, generation: u64, name: &str) -> io::Result<()> {
        let engine = self.opened.lock().get(&generation).and_then(Weak::upgrade);
        let kept = self.parent.join(name);
        // The copy has the layout of a data directory, so it repeats the parent's name.
        let parent = kept.join(self.parent.file_name().unwrap_or_default());
        let new = parent.join("new");
        let copy = parent.join(self.name);

        // The copy is made under another name, so that a failure leaves the earlier copy in place.
        saved::remove_directory(&new)?;
        pinned::create_dir_all(&parent)?;
        engine.ok_or(io::ErrorKind::NotFound)?.checkpoint_to(&pinned::resolve(&new)?)?;

        saved::remove_directory(&copy)?;
        pinned::rename(new, copy)?;
        // Each of these directories may have a new entry, which must survive a power cut.
        for directory in [&parent, &kept, &self.parent] {
            sync_directory(directory)?;
        }
        Ok(())
    }

    fn scratch_file(&self) -> io::Result<File> {
        let parent = pinned::inside(&self.parent)?;
        tempfile::tempfile_in(&*parent).map_err(|why| parent.explain(why))
    }
}

/// A member's successive stores (generations) in memory, for tests and the simulator.
pub struct MemoryGenerations {
    options: Options,
    engines: Mutex<BTreeMap<u64, Arc<Memory>>>,
}

impl MemoryGenerations {
    /// Creates a set of in-memory stores that has no store yet.
    pub fn new(options: Options) -> MemoryGenerations {
        MemoryGenerations { options, engines: Mutex::default() }
    }

    /// Simulates a power cut: every in-memory store reverts to its last flush.
    pub fn crash(&self) {
        for engine in self.engines.lock().values() {
            engine.crash();
        }
    }

    /// Returns the number of store generations that were opened and not yet removed.
    pub fn count(&self) -> usize {
        self.engines.lock().len()
    }
}

impl Generations for MemoryGenerations {
    fn open(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        let mut engines = self.engines.lock();
        let engine = engines.entry(generation);
        Ok(engine.or_insert_with(|| Arc::new(Memory::new(self.options))).clone())
    }

    fn exists(&self, generation: u64) -> bool {
        self.engines.lock().contains_key(&generation)
    }

    fn place(&self, generation: u64) -> String {
        format!("generation {generation} in memory")
    }

    fn retain(&self, generation: u64) {
        self.engines.lock().retain(|found, engine| *found == generation || is_open(engine));
    }

    fn remove(&self, generation: u64) {
        self.engines.lock().retain(|found, engine| *found != generation || is_open(engine));
    }
}

fn is_open(engine: &Arc<Memory>) -> bool {
    Arc::strong_count(engine) > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Family};

    const OPTIONS: Options = Options { families: &["rows"], wal: false };

    #[test]
    fn an_old_generation_is_removed_once_it_is_closed() {
        let directory = tempfile::tempdir().unwrap();
        let generations = RocksGenerations::new(directory.path().into(), "state", OPTIONS);
        let old = generations.open(0).unwrap();
        let new = generations.open(7).unwrap();
        let mut batch = Batch::default();
        batch.put(Family(0), b"key", b"value");
        old.write(batch);
        generations.retain(7);
        assert_eq!(old.get(Family(0), b"key").as_deref(), Some(&b"value"[..]));
        drop(old);
        generations.retain(7);
        assert_eq!(generations.found(), [7]);
        assert!(new.get(Family(0), b"key").is_none());
        drop((new, generations.open(8).unwrap()));
        generations.remove(8);
        assert_eq!(generations.found(), [7]);
    }
}
