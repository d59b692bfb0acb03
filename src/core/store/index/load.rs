//! [`load_keyspace`]: builds the index from the rows of a store that is opened.
//!
//! Rows are in the order of their revisions, and each search in a large index has several CPU cache
//! misses. So no key is searched: the rows are sorted in chunks, and the chunks are merged.
//!
//! ```text
//!  revisions ─┬─ part ── chunks, each sorted ── runs ─┬─ merge ── tree
//!             └─ part ── …                            ┘
//! ```
//!
//! The caller may run several workers, which take parts in turn. The keys and versions of the
//! result do not depend on how many there are.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::chunk::{RowSortBuffer, SortedChunk};
use super::key::KeyIndex;
use super::keyspace::Keyspace;
use super::newest::CacheWarmupTracker;
use super::tree::SortedRun;
use crate::budget;
use crate::engine::Engine;
use crate::store::lease::Leases;
use crate::store::outcome::StoreDamage;
use crate::store::rows::reading::WholeRowReader;
use crate::store::rows::stored::{SplitRowBytes, StoredRow};
use crate::store::schema::{REVISIONS_FAMILY, ROW_OVERHEAD_BYTES, Version, revision_start_key};

/// A function that runs a closure on one or more threads at once, and returns when all are done.
pub(crate) type RunOnWorkers = fn(&(dyn Fn() + Sync));

/// The sizes of the units into which the loading of the index is divided.
#[derive(Clone, Copy)]
struct LoadBatchSizes {
    /// The bytes on disk for each part, a range of revisions that one worker reads.
    part_bytes: u64,
    /// The most rows that are sorted at once.
    chunk_rows: usize,
    /// The bytes of duplicate keys at which the sorted runs are first merged. A key is in every run
    /// that has one of its versions, so without early merges a long history would multiply the
    /// memory.
    merge_at: usize,
    /// The number of entries in each key range of the final, parallel merge.
    range_entries: usize,
}

const DEFAULT_LOAD_SIZES: LoadBatchSizes = LoadBatchSizes {
    part_bytes: 4 << 20,
    chunk_rows: 1 << 17,
    merge_at: 128 << 20,
    range_entries: 1 << 18,
};
/// The most revision ranges into which the rows are divided for parallel loading. There are more
/// ranges than threads, because revisions differ in their number of rows.
const REVISION_PARTITIONS_MAX: u64 = 32;
/// One key is sampled per this many leaves, to divide the final merge into ranges.
const LEAVES_PER_SAMPLE: usize = 64;

/// Builds the key index from all rows of the column family `revisions`, and attaches the keys to
/// `leases`.
///
/// # Errors
/// Fails if a row cannot be parsed, or is newer than `revision`.
pub(crate) fn load_keyspace(
    engine: &dyn Engine,
    revision: i64,
    cache_bytes: usize,
    leases: &mut Leases,
    workers: RunOnWorkers,
) -> Result<Keyspace, StoreDamage> {
    let sizes = LoadBatchSizes {
        merge_at: budget::scaled(DEFAULT_LOAD_SIZES.merge_at),
        ..DEFAULT_LOAD_SIZES
    };
    IndexLoader { engine, revision, cache_bytes, sizes }.run(leases, workers)
}

struct IndexLoader<'a> {
    engine: &'a dyn Engine,
    revision: i64,
    cache_bytes: usize,
    sizes: LoadBatchSizes,
}

/// The sorted runs of index entries that wait for a merge, each with its first revision.
struct PendingRuns {
    waiting: Vec<(i64, SortedRun<KeyIndex>)>,
    /// The estimated bytes of the waiting entries whose key may be in another run too.
    repeats: usize,
    merge_at: usize,
}

impl PendingRuns {
    /// Takes all runs, the oldest first.
    fn take_oldest_first(&mut self) -> Vec<SortedRun<KeyIndex>> {
        self.repeats = 0;
        self.waiting.sort_by_key(|(first, _)| *first);
        self.waiting.drain(..).map(|(_, run)| run).collect()
    }
}

/// The sizes and other totals of the rows in one revision range, which one worker has read.
struct PartitionTotals {
    bytes: usize,
    split: SplitRowBytes,
    has_leases: bool,
    newest: CacheWarmupTracker,
}

impl IndexLoader<'_> {
    /// Builds the index from all rows, attaches the keys to their leases, and warms up the cache.
    fn run(&self, leases: &mut Leases, workers: RunOnWorkers) -> Result<Keyspace, StoreDamage> {
        // Each worker takes the next unread range of revisions, and sorts its rows into runs.
        let starts = self.partition_start_keys();
        let next = AtomicUsize::new(0);
        let runs = Mutex::new(PendingRuns {
            waiting: Vec::new(),
            repeats: 0,
            merge_at: self.sizes.merge_at,
        });
        let parts = Mutex::new(Vec::new());
        let worker = || {
            let mut chunk = RowSortBuffer::default();
            loop {
                let at = next.fetch_add(1, Ordering::Relaxed);
                let Some(from) = starts.get(at) else { return };
                let to = starts.get(at + 1).map(Vec::as_slice);
                let part = self.read_partition(from, to, &mut chunk, &runs);
                parts.lock().push((at, part));
            }
        };
        if starts.len() == 1 {
            worker();
        } else {
            workers(&worker);
        }

        // The workers end in any order, but the cache's warm-up needs the rows in revision order.
        let mut parts = parts.into_inner();
        parts.sort_by_key(|(at, _)| *at);
        let mut all = self.empty_totals();
        for (_, part) in parts {
            let PartitionTotals { bytes, split, has_leases, newest } = part?;
            all.bytes += bytes;
            all.split += split;
            all.has_leases |= has_leases;
            all.newest.append(newest);
        }

        let runs = runs.into_inner().take_oldest_first();
        let tree = merge_runs_in_parallel(runs, self.sizes.range_entries, workers).into_tree();

        // Only a key's newest version says which lease it has, so this follows the merge.
        if all.has_leases {
            for (key, index) in tree.range(&[], None).filter(|(_, index)| index.lease() != 0) {
                leases.move_key(&key.to_vec(), 0, index.lease());
            }
        }

        // The warm-up comes last: the cache's size depends on the size of all rows, and the index
        // says which of them are current.
        let mut keyspace = Keyspace::new(self.revision, self.cache_bytes);
        keyspace.install_tree(tree, all.bytes);
        keyspace.split = all.split;
        if let Some(from) = all.newest.first_fitting_revision(keyspace.cache_bytes_max()) {
            self.warm_cache(from, &mut keyspace)?;
        }
        Ok(keyspace)
    }

    fn empty_totals(&self) -> PartitionTotals {
        let newest = CacheWarmupTracker::new(self.cache_bytes);
        PartitionTotals { bytes: 0, split: SplitRowBytes::default(), has_leases: false, newest }
    }

    /// Divides the rows into revision ranges for the workers, and returns each range's first row
    /// key.
    fn partition_start_keys(&self) -> Vec<Vec<u8>> {
        let parts = (self.engine.disk_bytes() / self.sizes.part_bytes)
            .min(REVISION_PARTITIONS_MAX)
            .cast_signed();

        // The empty key sorts before all rows, so the first range misses none.
        let mut starts = vec![Vec::new()];
        if parts <= 1 {
            return starts;
        }

        // After a compaction, the rows may begin far above revision 1.
        let mut first = 0;
        self.engine.scan(REVISIONS_FAMILY, &[], None, &mut |key, _| {
            first = Version::parse(key).map_or(0, |version| version.main.max(0));
            ControlFlow::Break(())
        });

        let step = self.revision.saturating_sub(first) / parts;
        if step > 0 {
            starts.extend((1..parts).map(|part| revision_start_key(first + part * step).to_vec()));
        }
        starts
    }

    /// Reads the rows of one revision range into sorted `runs`, and returns the range's totals.
    fn read_partition(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        chunk: &mut RowSortBuffer,
        runs: &Mutex<PendingRuns>,
    ) -> Result<PartitionTotals, StoreDamage> {
        let mut part = self.empty_totals();
        let mut failure = None;
        self.engine.scan_long(REVISIONS_FAMILY, from, to, &mut |key, row| {
            // Later reads panic on a row that cannot be parsed, so such a store is refused here.
            let (Some(version), Some(row)) = (Version::parse(key), StoredRow::parse(row)) else {
                failure = Some(format!("bad row of a revision: {key:?}"));
                return ControlFlow::Break(());
            };
            if version.main > self.revision {
                let main = version.main;
                let revision = self.revision;
                failure = Some(format!("revision {main} is after the current one, {revision}"));
                return ControlFlow::Break(());
            }

            if chunk.is_full(self.sizes.chunk_rows) {
                flush_chunk_to_runs(chunk, runs);
            }
            chunk.push(version, &row);

            part.bytes += ROW_OVERHEAD_BYTES + row.uncompressed_len();
            part.split += row.split_row_bytes();
            part.has_leases |= row.body.lease != 0;
            part.newest.count_row(version.main, row.uncompressed_len());
            ControlFlow::Continue(())
        });

        flush_chunk_to_runs(chunk, runs);
        match failure {
            Some(why) => Err(StoreDamage(why)),
            None => Ok(part),
        }
    }

    /// Fills the row cache with the rows from revision `from` on. Fails if one of their large
    /// values is damaged.
    fn warm_cache(&self, from: i64, keyspace: &mut Keyspace) -> Result<(), StoreDamage> {
        WholeRowReader::Live(self.engine).try_scan(
            (&revision_start_key(from), None),
            None,
            &mut |key, row| {
                let (version, stored) = StoredRow::parse_with_version(key, row);
                if !version.deleted {
                    keyspace.cache_row(stored.body.key, version, &Bytes::copy_from_slice(row));
                }
                ControlFlow::Continue(())
            },
        )
    }
}

/// Sorts a chunk of rows into a new run, and merges all runs if duplicate keys may take too much
/// memory.
fn flush_chunk_to_runs(chunk: &mut RowSortBuffer, runs: &Mutex<PendingRuns>) {
    let Some(SortedChunk { first, run, repeats, entry_bytes }) = chunk.take_sorted() else {
        return;
    };

    let mut locked = runs.lock();
    locked.waiting.push((first, run));

    // `repeats` estimates how many of the chunk's keys are in other chunks too.
    locked.repeats += repeats * entry_bytes;

    // The merge runs without the lock, so that the other workers continue.
    if locked.repeats >= locked.merge_at {
        let waiting = locked.take_oldest_first();
        drop(locked);
        let merged = merge_runs(waiting);

        // The threshold grows with the merged run, so that a large run is not merged again and
        // again.
        let mut locked = runs.lock();
        locked.merge_at = locked.merge_at.max(2 * merged.len() * entry_bytes);

        // The position 0 sorts the merged run before all others, as the oldest.
        locked.waiting.push((0, merged));
    }
}

fn merge_runs(runs: Vec<SortedRun<KeyIndex>>) -> SortedRun<KeyIndex> {
    SortedRun::merge(runs, |index, other| {
        index.merge(other);
        index.is_alive()
    })
}

/// Merges runs in key ranges of about `entries` entries each, which the workers take in turn.
fn merge_runs_in_parallel(
    mut runs: Vec<SortedRun<KeyIndex>>,
    entries: usize,
    workers: RunOnWorkers,
) -> SortedRun<KeyIndex> {
    let count = runs.iter().map(SortedRun::len).sum::<usize>() / entries;
    if count < 2 {
        return merge_runs(runs);
    }

    // A sample of the keys yields ranges of similar size. They are split off from the end of each
    // run.
    let mut sample: Vec<_> =
        runs.iter().flat_map(|run| run.sample_keys(LEAVES_PER_SAMPLE)).collect();
    sample.sort_unstable();
    let starts = (1..count).rev().map(|range| &sample[range * sample.len() / count]);
    let split = |start: &Vec<u8>| runs.iter_mut().map(|run| run.split_off(start)).collect();
    let mut ranges: Vec<Vec<_>> = starts.map(split).collect();
    ranges.push(runs);

    let ranges = Mutex::new(ranges);
    let merged = Mutex::new(Vec::new());
    workers(&|| {
        loop {
            let Some(range) = ranges.lock().pop() else { return };
            let run = merge_runs(range);
            merged.lock().push(run);
        }
    });

    // The merged ranges do not overlap, so this merge moves whole leaves.
    merge_runs(merged.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Memory};
    use crate::store::key_range::KeyRange;
    use crate::store::{ENGINE, body};
    use kat_proto::mvccpb::KeyValue;

    /// Keys of all lengths, each a prefix of the longer ones.
    const KEY: &[u8] = b"a long key, all of which counts, and is longer than a leaf has entries";

    /// Writes a history to an engine, and to an index one change at a time.
    fn history() -> (Memory, Keyspace) {
        let mut batch = Batch::default();
        let mut keyspace = Keyspace::new(1000, 0);
        for (main, number) in (2..1000).zip(2_usize..) {
            let key = Bytes::from_static(&KEY[..=number * number % 67]);
            let deleted = main % 7 == 0 && keyspace.get(&key).is_some_and(KeyIndex::is_alive);
            let version = Version { main, sub: 0, deleted };
            let row = if deleted {
                keyspace.delete(version, &key);
                body::encode_key_value(&mut KeyValue::default(), &key)
            } else {
                keyspace.put(version, &key, "value".into(), main % 5).body
            };
            batch.put(REVISIONS_FAMILY, &version.row_key(), &row);
        }
        let engine = Memory::new(ENGINE);
        engine.write(batch);
        (engine, keyspace)
    }

    fn contents(keyspace: &Keyspace) -> String {
        let all = KeyRange::new(&Bytes::new(), &Bytes::from_static(&[0]));
        let describe = |index: &KeyIndex| {
            let versions: Vec<_> = index.versions_since(0).collect();
            (versions, index.lease(), index.create_revision, index.version)
        };
        let keys = (1..KEY.len()).map(|len| keyspace.get(&KEY[..len]).map(describe));
        let keys: Vec<_> = keys.collect();
        format!("{} {} {keys:?}", keyspace.count_live_keys(&all, 1000), keyspace.quota_bytes())
    }

    #[test]
    fn the_index_is_that_of_the_changes_however_the_rows_are_divided() {
        let (engine, written) = history();
        let small = |part_bytes, chunk_rows, merge_at| LoadBatchSizes {
            part_bytes,
            chunk_rows,
            merge_at,
            range_entries: 7,
        };
        for sizes in
            [DEFAULT_LOAD_SIZES, small(1, 1, 1), small(9000, 10, 9000), small(1, 100, usize::MAX)]
        {
            let load = IndexLoader { engine: &engine, revision: 1000, cache_bytes: 0, sizes };
            let loaded = load.run(&mut Leases::default(), |worker| worker()).unwrap();
            assert_eq!(contents(&loaded), contents(&written));
        }
    }

    #[test]
    fn the_versions_of_a_long_key_do_not_each_keep_a_copy_of_it() {
        let runs = Mutex::new(PendingRuns { waiting: Vec::new(), repeats: 0, merge_at: 1 << 20 });
        let mut keyspace = Keyspace::new(1, 0);
        let key = Bytes::from(vec![b'k'; 256 << 10]);
        let mut chunk = RowSortBuffer::default();
        for main in 2..40 {
            let version = Version { main, sub: 0, deleted: false };
            let row = keyspace.put(version, &key, Bytes::new(), 0).body;
            chunk.push(version, &StoredRow::parse(&row).unwrap());
            flush_chunk_to_runs(&mut chunk, &runs);
            assert!(runs.lock().waiting.len() <= 5, "revision {main}");
        }
    }

    #[test]
    fn versions_merge_in_any_order() {
        let index = |mains: [i64; 2]| {
            let [first, second] = mains.map(|main| Version { main, sub: 0, deleted: false });
            let mut index = KeyIndex::new(first);
            index.push_version(second);
            index.set_lease(second.main);
            index
        };
        let mut merged = index([3, 8]);
        merged.merge(index([2, 5]));
        merged.merge(index([4, 9]));
        let mains: Vec<_> = merged.versions_since(0).map(|version| version.main).collect();
        assert_eq!((mains, merged.lease()), (vec![2, 3, 4, 5, 8, 9], 9));
    }
}
