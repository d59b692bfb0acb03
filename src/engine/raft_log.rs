//! [`RaftLog`]: the engine of the raft log, which begins on RocksDB and moves to segments.
//!
//! Releases before storage format 3 know only RocksDB. So the log stays there until
//! [`Engine::upgrade`], which the replica calls when all members know that format.
//!
//! 1. The rows are copied into segments, while writes continue. Then those writes are copied.
//! 2. The row [`MOVED`] is synced to RocksDB. This is the commit point: a start that does not find
//!    it deletes the segments.
//! 3. The entries in RocksDB are deleted, and it is closed.
//!
//! The RocksDB database remains. An earlier release reads one of its rows to find the store, sees
//! the format there, and refuses to start. It also deletes the stores that the row does not name,
//! so the row is kept up to date, and is invalid while it changes.

use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::failure::{Failure, free_bytes};
use super::segments::{self, Segments};
use super::{Batch, Change, Damage, Engine, Family, Frozen, Options, Rocks, Visit, memory, rocks};

const ENTRIES: Family = Family(0);
const META: Family = Family(1);

/// The row of RocksDB which says that the log is in segments.
const MOVED: &[u8] = b"moved_to_segments";
/// A file that exists only while the segments are an unfinished copy.
const COPYING: &str = "segment.copying";

/// Bytes of rows that are copied in one batch.
const COPIED_BYTES: usize = 1 << 20;
/// The free space that the move needs, beside twice the size of the log.
const SPARE_BYTES: u64 = 16 << 20;

/// The raft log of a member. It has two families: the entries, and a few small rows.
pub(crate) struct RaftLog {
    path: PathBuf,
    options: Options,
    /// The small row that names the store.
    store_row: &'static [u8],
    /// Held during each write. While the log is copied, it collects the batches.
    writing: Mutex<Option<Vec<Batch>>>,
    /// Locked for writing only to replace it, after `writing`.
    backend: RwLock<Backend>,
    failure: Failure,
    _lock: File,
}

enum Backend {
    Rocks(Box<Rocks>),
    Segments(Box<Segments>),
}

impl RaftLog {
    /// Opens the log in a directory, and creates it if there is none.
    ///
    /// # Errors
    /// [`Damage`]; only a write that a power cut left unfinished is removed.
    pub(crate) fn open(
        path: &Path,
        options: Options,
        store_row: &'static [u8],
    ) -> Result<RaftLog, Damage> {
        let lock = rocks::lock(path)?;
        let rocks = match Rocks::open_locked(path, options, None) {
            // An abandoned copy may hold the space that RocksDB needs to open.
            Err(Damage::Io(_)) if path.join(COPYING).exists() && remove_copy(path).is_ok() => {
                Rocks::open_locked(path, options, None)
            }
            opened => opened,
        }?;
        let backend = if rocks.get(META, MOVED).is_some() {
            let segments = Segments::open(path)?;
            let store = get(&segments, META, store_row).map_err(|why| unreadable(path, &why))?;
            if rocks.get(META, store_row) != store {
                let mut batch = Batch::default();
                match store {
                    Some(store) => batch.put(META, store_row, &store),
                    None => batch.delete(META, store_row),
                }
                rocks.write_synced(batch);
            }
            delete_entries(&rocks);
            Backend::Segments(Box::new(segments))
        } else {
            remove_copy(path).map_err(|why| unreadable(path, &why))?;
            Backend::Rocks(Box::new(rocks))
        };
        Ok(RaftLog {
            path: path.to_owned(),
            options,
            store_row,
            writing: Mutex::default(),
            backend: RwLock::new(backend),
            failure: Failure::default(),
            _lock: lock,
        })
    }

    fn survive<T>(&self, outcome: io::Result<T>) -> T {
        outcome.unwrap_or_else(|why| {
            self.failure.raise(&self.path, &why, why.kind() == io::ErrorKind::InvalidData)
        })
    }

    /// Runs one of two functions. A scan may be under way on the same thread.
    fn with<T>(&self, work: impl FnOnce(&Backend) -> io::Result<T>) -> T {
        self.survive(work(&self.backend.read_recursive()))
    }

    /// Does the same for a write. None may follow a failed one, which may have left a part.
    fn change(&self, work: impl FnOnce(&Backend, &mut Option<Vec<Batch>>) -> io::Result<()>) {
        let mut writing = self.writing.lock();
        if let Some(text) = self.failure.get() {
            panic!("{text}");
        }
        self.with(|backend| work(backend, &mut writing));
    }

    fn take(&self, batch: Batch, sync: bool) {
        self.change(|backend, collected| match backend {
            Backend::Rocks(rocks) => {
                collected.iter_mut().for_each(|collected| collected.push(batch.clone()));
                if sync {
                    rocks.write_synced(batch);
                } else {
                    rocks.write(batch);
                }
                Ok(())
            }
            Backend::Segments(segments) => self.append(segments, &batch, sync),
        });
    }

    fn append(&self, segments: &Segments, batch: &Batch, sync: bool) -> io::Result<()> {
        let stores = batch.changes().filter_map(|change| match change {
            (META, Change::Put(key, store)) if key == self.store_row => Some(store),
            _ => None,
        });
        let Some(store) = stores.last() else { return segments.write(batch, sync) };
        let rocks = Rocks::open_locked(&self.path, self.options, None).map_err(io::Error::other)?;
        put_synced(&rocks, self.store_row, b"");
        segments.write(batch, true)?;
        put_synced(&rocks, self.store_row, store);
        Ok(())
    }

    /// Copies all rows into new segments, and starts to collect the batches that follow.
    fn copy(&self, rocks: &Rocks) -> io::Result<Segments> {
        let frozen = {
            let mut writing = self.writing.lock();
            *writing = Some(Vec::new());
            rocks.freeze()
        };
        remove_copy(&self.path)?;
        File::create(self.path.join(COPYING))?;
        let segments = Segments::create(&self.path)?;
        let (mut batch, mut written) = (Batch::default(), Ok(()));
        for family in [META, ENTRIES] {
            frozen.scan(family, &[], None, &mut |key, value| {
                batch.put(family, key, value);
                if written.is_ok() && batch.bytes() >= COPIED_BYTES {
                    written = segments.write(&std::mem::take(&mut batch), false);
                }
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        }
        written.and_then(|()| segments.write(&batch, true)).map(|()| segments)
    }

    /// Adds the collected batches to a copy, and makes it the log. Writes wait meanwhile.
    fn switch(&self, copy: io::Result<Segments>) -> io::Result<()> {
        let mut writing = self.writing.lock();
        let (collected, segments) = (writing.take().unwrap_or_default(), copy?);
        collected.iter().try_for_each(|batch| segments.write(batch, false))?;
        segments.sync()?;
        fs::remove_file(self.path.join(COPYING))?;
        File::open(&self.path)?.sync_all()?;
        if let Backend::Rocks(rocks) = &*self.backend.read_recursive() {
            put_synced(rocks, MOVED, b"");
        }
        let old = std::mem::replace(&mut *self.backend.write(), Backend::Segments(segments.into()));
        // It is closed before the next write, which may open it again.
        if let Backend::Rocks(rocks) = old {
            delete_entries(&rocks);
        }
        Ok(())
    }
}

impl Engine for RaftLog {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.with(|backend| match backend {
            Backend::Rocks(rocks) => Ok(rocks.get(family, key)),
            Backend::Segments(segments) => get(segments, family, key),
        })
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.with(|backend| match backend {
            Backend::Rocks(rocks) => {
                rocks.scan(family, from, to, visit);
                Ok(())
            }
            Backend::Segments(segments) => segments.scan(family, (from, to), visit),
        });
    }

    fn write(&self, batch: Batch) {
        self.take(batch, false);
    }

    fn write_synced(&self, batch: Batch) {
        self.take(batch, true);
    }

    fn flush(&self) {
        self.change(|backend, _| match backend {
            Backend::Rocks(rocks) => {
                rocks.flush();
                Ok(())
            }
            Backend::Segments(segments) => segments.sync(),
        });
    }

    fn compact(&self) {
        if let Backend::Rocks(rocks) = &*self.backend.read_recursive() {
            rocks.compact();
        }
    }

    fn discard(&self, family: Family, last: &[u8]) {
        assert_eq!(family, ENTRIES, "only entries are discarded");
        self.change(|backend, collected| {
            match backend {
                // Deleting files would take rows from under the copy.
                Backend::Rocks(_) if collected.is_some() => {}
                Backend::Rocks(rocks) => rocks.discard(family, last),
                Backend::Segments(segments) => segments.discard(last)?,
            }
            Ok(())
        });
    }

    fn freeze(&self) -> Box<dyn Frozen + '_> {
        let _writing = self.writing.lock();
        memory::copy_of(self, &[ENTRIES, META])
    }

    fn disk_bytes(&self) -> u64 {
        match &*self.backend.read_recursive() {
            Backend::Rocks(rocks) => rocks.disk_bytes(),
            Backend::Segments(segments) => segments.disk_bytes(),
        }
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.path)
    }

    fn failure(&self) -> Option<String> {
        match &*self.backend.read_recursive() {
            Backend::Rocks(rocks) => rocks.failure(),
            Backend::Segments(_) => self.failure.get(),
        }
    }

    fn can_upgrade(&self) -> bool {
        let backend = self.backend.read_recursive();
        let Backend::Rocks(rocks) = &*backend else { return false };
        self.free_bytes() >= 2 * rocks.disk_bytes() + SPARE_BYTES
    }

    fn upgrade(&self) {
        let copy = match &*self.backend.read_recursive() {
            Backend::Rocks(rocks) => self.copy(rocks),
            Backend::Segments(_) => return,
        };
        match self.switch(copy) {
            Ok(()) => tracing::info!(event = "log_upgraded", "moved the raft log to segment files"),
            Err(error) => {
                remove_copy(&self.path).ok();
                let text = "cannot move the raft log to segment files; it will be tried again";
                tracing::warn!(event = "log_upgrade_failed", %error, "{text}");
            }
        }
    }
}

fn get(segments: &Segments, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
    let mut found = None;
    segments.scan(family, (key, Some(&[key, &[0]].concat())), &mut |_, value| {
        found = Some(Bytes::copy_from_slice(value));
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// Deletes segments that have not become the log.
fn remove_copy(path: &Path) -> io::Result<()> {
    segments::remove_all(path)?;
    fs::remove_file(path.join(COPYING)).ok();
    Ok(())
}

fn put_synced(rocks: &Rocks, key: &[u8], value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(META, key, value);
    rocks.write_synced(batch);
}

/// Gives back the space of the entries in RocksDB, if it has any.
fn delete_entries(rocks: &Rocks) {
    let mut has_entries = false;
    rocks.scan(ENTRIES, &[], None, &mut |_, _| {
        has_entries = true;
        ControlFlow::Break(())
    });
    if has_entries {
        rocks.clear(ENTRIES);
    }
}

fn unreadable(path: &Path, why: &io::Error) -> Damage {
    Damage::Io(format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests;
