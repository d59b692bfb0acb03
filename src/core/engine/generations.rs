//! [`Generations`]: the engines that a member's state had, one after another.
//!
//! A member that has fallen too far behind receives the whole store of another member. It
//! is written into an engine of its own, the next generation, while the old one still
//! serves reads; then it takes the place of the old one. Which generation is in use is
//! known to the caller: here is no order between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::pinned;
use super::rocks_files::{CURRENT, restore_current};
use super::synced::sync_directory;
use super::{Damage, Engine, Memory, Options, Rocks, free_bytes, saved};

/// The name of the copy of a store that a snapshot has replaced.
pub const SUPERSEDED: &str = "superseded";

/// More than a start writes before RocksDB removes its unfinished files by itself.
const OPENING_BYTES: u64 = 64 << 20;

/// Returns the free space without which no files of this size are kept for the operator: that for a
/// snapshot and a backup, and a margin.
pub fn room_to_keep(bytes: u64) -> u64 {
    bytes.saturating_mul(2).saturating_add(64 << 20)
}

/// Opens and removes the generations of an engine.
pub trait Generations: Send + Sync {
    /// Opens a generation, and creates it if there is none.
    ///
    /// # Errors
    /// [`Damage`], as for any engine.
    fn open(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage>;

    /// Opens an existing generation for reading, and changes no file.
    ///
    /// # Errors
    /// [`Damage`], as for any engine.
    fn inspect(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        self.open(generation)
    }

    /// Whether there is a generation.
    fn exists(&self, generation: u64) -> bool;

    /// Where a generation is, for the operator.
    fn place(&self, generation: u64) -> String;

    /// Removes the files of all other generations. Those that are still open stay until
    /// the next call.
    fn retain(&self, generation: u64);

    /// Removes the files of a generation that was never in use, unless it is still open.
    fn remove(&self, generation: u64);

    /// Removes the unfinished files of a closed generation that has passed its checks.
    fn remove_unfinished(&self, _generation: u64) {}

    /// Copies an open generation into a data directory with this name, beside the generations.
    ///
    /// # Errors
    /// Those of the file system. An earlier copy stays then.
    fn keep_copy(&self, _generation: u64, _name: &str) -> io::Result<()> {
        Ok(())
    }

    /// Creates a file without a name beside the generations, for a snapshot that must be complete
    /// before it can be read.
    ///
    /// # Errors
    /// Those of the file system.
    fn scratch_file(&self) -> io::Result<File> {
        tempfile::tempfile()
    }
}

/// Generations on RocksDB: the directories `NAME`, `NAME.1`, `NAME.2` and so on.
pub struct RocksGenerations {
    parent: PathBuf,
    name: &'static str,
    options: Options,
    /// Those that were opened, to tell whether they still are.
    opened: Mutex<BTreeMap<u64, Weak<Rocks>>>,
}

impl RocksGenerations {
    /// The generations in a directory.
    pub fn new(parent: PathBuf, name: &'static str, options: Options) -> RocksGenerations {
        RocksGenerations { parent, name, options, opened: Mutex::default() }
    }

    fn directory(&self, generation: u64) -> PathBuf {
        match generation {
            0 => self.parent.join(self.name),
            later => self.parent.join(format!("{}.{later}", self.name)),
        }
    }

    /// Looks for lost files of the open generations. If there is one, this saves the rows for the
    /// next start, and panics.
    #[doc(hidden)]
    pub fn guard(&self) {
        // Opening or removing a large store takes seconds, and the caller has other duties.
        let Some(opened) = self.opened.try_lock() else { return };
        opened.values().filter_map(Weak::upgrade).for_each(|engine| engine.guard());
    }

    /// Does the same as [`Generations::open`] in a temporary copy of a damaged member, and first
    /// restores what follows from the other files.
    #[doc(hidden)]
    pub fn open_copy(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        // Opening reports what is still wrong.
        restore_current(&self.directory(generation)).ok();
        self.open(generation)
    }

    /// Tells whether a saved copy has to take the place of a generation.
    fn needs_copy(&self, generation: u64) -> bool {
        let directory = self.directory(generation);
        let verified = || Rocks::inspect(&directory, self.options)?.verify();
        saved::path(&directory).exists() && verified().is_err()
    }

    /// The generations that have a directory, in ascending order.
    #[doc(hidden)]
    pub fn found(&self) -> Vec<u64> {
        let Ok(entries) = fs::read_dir(&self.parent) else { return Vec::new() };
        let number = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            match name.trim_end_matches(saved::SAVED).strip_prefix(self.name)? {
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
            if let Err(why) = removed.and_then(|()| saved::remove(&directory)) {
                let directory = directory.display().to_string();
                tracing::warn!(directory, %why, "an old store could not be removed");
            }
        }
    }
}

impl Generations for RocksGenerations {
    fn open(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        // Locked for so long that `retain` does not meet a directory without an owner.
        let mut opened = self.opened.lock();
        let directory = self.directory(generation);
        let adopted = if self.needs_copy(generation) { saved::adopt(&directory) } else { Ok(()) };
        let cleared = adopted.and_then(|()| saved::remove(&directory));
        cleared.map_err(|why| Damage::Io(format!("{}: {why}", directory.display())))?;
        let engine = Arc::new(Rocks::open(&directory, self.options)?);
        // The raft log will name the generation, so a power cut may not take its directory.
        let synced = sync_directory(&self.parent);
        synced.map_err(|why| Damage::Io(format!("{}: {why}", self.parent.display())))?;
        opened.insert(generation, Arc::downgrade(&engine));
        Ok(engine)
    }

    fn inspect(&self, generation: u64) -> Result<Arc<dyn Engine>, Damage> {
        let own = self.directory(generation);
        let directory = if self.needs_copy(generation) { saved::path(&own) } else { own };
        Ok(Arc::new(Rocks::inspect(&directory, self.options)?))
    }

    fn exists(&self, generation: u64) -> bool {
        let directory = self.directory(generation);
        directory.join(CURRENT).exists() || saved::path(&directory).exists()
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
        if free_bytes(&directory) < OPENING_BYTES && !saved::path(&directory).exists() {
            // Opening reports what is wrong.
            Rocks::remove_unlisted(&directory, self.options).ok();
        }
    }

    fn keep_copy(&self, generation: u64, name: &str) -> io::Result<()> {
        let engine = self.opened.lock().get(&generation).and_then(Weak::upgrade);
        let kept = self.parent.join(name);
        let parent = kept.join(self.parent.file_name().unwrap_or_default());
        let (new, copy) = (parent.join("new"), parent.join(self.name));
        saved::remove_directory(&new).and_then(|()| pinned::create_dir_all(&parent))?;
        engine.ok_or(io::ErrorKind::NotFound)?.link_to(&pinned::resolve(&new)?)?;
        saved::remove_directory(&copy).and_then(|()| pinned::rename(new, copy))?;
        [&parent, &kept, &self.parent].into_iter().try_for_each(|it| sync_directory(it))
    }

    fn scratch_file(&self) -> io::Result<File> {
        let parent = pinned::inside(&self.parent)?;
        tempfile::tempfile_in(&*parent).map_err(|why| parent.explain(why))
    }
}

/// Generations in memory, for tests and the simulator.
pub struct MemoryGenerations {
    options: Options,
    engines: Mutex<BTreeMap<u64, Arc<Memory>>>,
}

impl MemoryGenerations {
    /// None yet.
    pub fn new(options: Options) -> MemoryGenerations {
        MemoryGenerations { options, engines: Mutex::default() }
    }

    /// A power cut: every generation is as it was when it was flushed last.
    pub fn crash(&self) {
        self.engines.lock().values().for_each(|engine| engine.crash());
    }

    /// How many there are.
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
