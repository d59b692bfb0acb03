//! [`Memory`]: an engine without a disk, for tests and the simulator.
//!
//! The engine keeps durable rows apart from unsynced writes, so that [`Memory::crash`] loses
//! exactly what a power cut would lose.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::{Batch, Change, Engine, Family, Frozen, Options, Visit};

type RowsByFamily = Vec<BTreeMap<Vec<u8>, Bytes>>;

/// A storage engine that keeps its rows in memory and can simulate a power cut, for tests and the
/// simulator.
pub struct Memory {
    wal: bool,
    inner: Mutex<MemoryState>,
    /// If set, `is_cold` is true, and each prefetch sends its number of keys to this channel.
    #[cfg(test)]
    pub(crate) prefetches: std::sync::OnceLock<std::sync::mpsc::SyncSender<usize>>,
}

struct MemoryState {
    rows: RowsByFamily,
    /// The rows that survive a crash.
    durable: RowsByFamily,
    /// The batches written since the last sync or flush, in order.
    unsynced: Vec<Batch>,
}

impl Memory {
    /// Creates an empty engine.
    pub fn new(options: Options) -> Memory {
        let rows: RowsByFamily = options.families.iter().map(|_| BTreeMap::new()).collect();
        let inner = MemoryState { durable: rows.clone(), rows, unsynced: Vec::new() };
        Memory {
            wal: options.wal,
            inner: Mutex::new(inner),
            #[cfg(test)]
            prefetches: <_>::default(),
        }
    }

    /// Simulates a power cut: all writes that were not synced or flushed are lost.
    pub fn crash(&self) {
        self.tear(0);
    }

    /// Simulates a power cut during a write: the first `whole` unsynced batches survive, and the
    /// later ones are lost.
    pub fn tear(&self, whole: usize) {
        assert!(self.wal || whole == 0, "without a write-ahead log only a flush is durable");
        let mut inner = self.lock();
        inner.unsynced.truncate(whole);
        inner.sync();
        inner.rows = inner.durable.clone();
    }

    fn lock(&self) -> MutexGuard<'_, MemoryState> {
        self.inner.lock().expect("no engine method panics while it holds the lock")
    }
}

impl MemoryState {
    fn write_unsynced(&mut self, batch: Batch) {
        apply_batch(&mut self.rows, &batch);
        self.unsynced.push(batch);
    }

    fn sync(&mut self) {
        for batch in self.unsynced.drain(..) {
            apply_batch(&mut self.durable, &batch);
        }
    }
}

/// Applies the changes of a batch to `rows`, in order.
fn apply_batch(rows: &mut RowsByFamily, batch: &Batch) {
    for (family, change) in batch.changes() {
        let rows = &mut rows[usize::from(family.0)];
        match change {
            Change::Put(key, value) => {
                rows.insert(key.to_vec(), Bytes::copy_from_slice(value));
            }
            Change::Delete(key) => {
                rows.remove(key);
            }
            Change::DeleteRange(from, to) => {
                let within = rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
                let keys: Vec<_> = within.map(|(key, _)| key.clone()).collect();
                for key in keys {
                    rows.remove(&key);
                }
            }
        }
    }
}

impl Engine for Memory {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.lock().rows[usize::from(family.0)].get(key).cloned()
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        let inner = self.lock();
        let rows = &inner.rows[usize::from(family.0)];
        keys.iter().map(|key| rows.get(*key).cloned()).collect()
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        // The rows are copied so that `visit` can call the engine without a deadlock.
        let rows: Vec<(Vec<u8>, Bytes)> = {
            let inner = self.lock();
            let within = rows_in_range(&inner.rows[usize::from(family.0)], from, to);
            within.map(|(key, value)| (key.clone(), value.clone())).collect()
        };
        for (key, value) in rows {
            if visit(&key, &value) == ControlFlow::Break(()) {
                return;
            }
        }
    }

    fn write(&self, batch: Batch) {
        self.lock().write_unsynced(batch);
    }

    fn write_synced(&self, batch: Batch) {
        assert!(self.wal, "an engine without a write-ahead log is flushed");
        let mut inner = self.lock();
        inner.write_unsynced(batch);
        inner.sync();
    }

    fn flush(&self) {
        self.lock().sync();
    }

    fn compact(&self) {}

    #[cfg(test)]
    fn is_cold(&self) -> bool {
        self.prefetches.get().is_some()
    }

    #[cfg(test)]
    fn prefetch(&self, _: Family, keys: &[&[u8]]) {
        if !keys.is_empty()
            && let Some(prefetches) = self.prefetches.get()
        {
            prefetches.send(keys.len()).ok();
        }
    }

    fn freeze(&self) -> Box<dyn Frozen + '_> {
        Box::new(FrozenCopy(self.lock().rows.clone()))
    }

    fn freeze_owned(self: Arc<Self>) -> Option<Box<dyn Frozen + Send + Sync>> {
        Some(Box::new(FrozenCopy(self.lock().rows.clone())))
    }

    fn disk_bytes(&self) -> u64 {
        let inner = self.lock();
        let sizes = inner.rows.iter().flatten().map(|(key, value)| key.len() + value.len());
        sizes.sum::<usize>() as u64
    }

    fn free_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// Copies `families` into memory. They must be the engine's first families, in order, and the
/// engine must not be written meanwhile.
pub(super) fn copy_into_memory(engine: &dyn Engine, families: &[Family]) -> Box<dyn Frozen> {
    let rows = |family: &Family| {
        let mut rows = BTreeMap::new();
        engine.scan(*family, &[], None, &mut |key, value| {
            rows.insert(key.to_vec(), Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        });
        rows
    };
    Box::new(FrozenCopy(families.iter().map(rows).collect()))
}

/// A point-in-time copy of all rows, in memory.
struct FrozenCopy(RowsByFamily);

impl Frozen for FrozenCopy {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.0[usize::from(family.0)].get(key).cloned()
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        for (key, value) in rows_in_range(&self.0[usize::from(family.0)], from, to) {
            if visit(key, value) == ControlFlow::Break(()) {
                return;
            }
        }
    }
}

fn rows_in_range<'a>(
    rows: &'a BTreeMap<Vec<u8>, Bytes>,
    from: &[u8],
    to: Option<&[u8]>,
) -> impl Iterator<Item = (&'a Vec<u8>, &'a Bytes)> {
    let to = to.map_or(Bound::Unbounded, Bound::Excluded);
    rows.range::<[u8], _>((Bound::Included(from), to))
}
