//! Chooses small tables (SST files) for RocksDB to merge.
//!
//! RocksDB rewrites only tables whose keys overlap. The keys of revisions ascend, so the table of a
//! flush overlaps no other one and stays a file of its own, however small it is. A quiet member
//! flushes twice a minute.
//!
//! - A run of adjacent tables is merged when it has enough tables, and is small enough to be
//!   rewritten between two flushes. The larger tables of a busy member never form such a run.
//! - The first table of a run holds at most half of the run's bytes. So a table is rewritten only
//!   when that doubles its size, and not whenever a few rows follow it.
//! - A small table with the tombstones of a purge may overlap gigabytes on the levels below. A run
//!   whose merge would rewrite those is left to RocksDB.

use std::ops::Range;

/// The minimum number of SST files in one merge.
const MERGE_FILES_MIN: usize = 16;
/// The maximum number of SST files in one merge. The flusher waits until they are deleted.
const MERGE_FILES_MAX: usize = 2048;
/// The maximum total size, in bytes, of a run: the adjacent SST files that one merge combines.
const MERGE_RUN_BYTES_MAX: u64 = 16 << 20;

/// The most bytes that one merge may rewrite: the run, and the tables it overlaps on other levels.
const MERGE_REWRITE_BYTES_MAX: u64 = 128 << 20;

/// The free bytes that a merge must leave. RocksDB rejects all writes once a merge fills the disk.
pub(super) const MERGE_FREE_BYTES_MIN: u64 = 32 << 20;

/// The metadata of an SST file: one of RocksDB's files of sorted rows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SstFile {
    pub(super) family: String,
    pub(super) level: i32,
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    pub(super) bytes: u64,
    pub(super) deletions: u64,
}

/// Returns the next run of small, adjacent SST files to merge, if any. The run is described as one
/// `SstFile` with the run's key range, whose `bytes` are the total that the merge rewrites.
pub(super) fn next_run_to_merge(mut tables: Vec<SstFile>) -> Option<SstFile> {
    tables.sort_by(|a, b| {
        (&a.family, a.level, &a.first_key).cmp(&(&b.family, b.level, &b.first_key))
    });
    tables.chunk_by(|a, b| a.family == b.family).find_map(|family| {
        let levels: Vec<_> = family.chunk_by(|a, b| a.level == b.level).collect();
        // RocksDB empties level 0 by itself.
        levels
            .iter()
            .filter(|level| level[0].level > 0)
            .find_map(|level| find_run_in_level(level, &levels))
    })
}

/// Finds the first run of adjacent SST files in `level` that is cheap enough to merge. `levels` are
/// all levels of the same column family.
fn find_run_in_level(level: &[SstFile], levels: &[&[SstFile]]) -> Option<SstFile> {
    let sizes: Vec<_> = level.iter().map(|table| table.bytes).collect();
    let mut from = 0;
    loop {
        let run = find_mergeable_run(&sizes[from..])?;
        let first = &level[from + run.start];
        let last = &level[from + run.end - 1];
        let bytes = estimate_rewritten_bytes(levels, &first.first_key, &last.last_key);

        if bytes <= MERGE_REWRITE_BYTES_MAX {
            return Some(SstFile {
                family: first.family.clone(),
                level: first.level,
                first_key: first.first_key.clone(),
                last_key: last.last_key.clone(),
                bytes,
                deletions: 0,
            });
        }
        // The run overlaps too much. The search skips a sixteenth of it, at least one file.
        from += run.start + run.len() / MERGE_FILES_MIN;
    }
}

/// Returns an upper bound on the bytes that a merge of the key range rewrites. The merge goes from
/// the first level to the last, and each table that it overlaps widens the range for lower levels.
fn estimate_rewritten_bytes<'a>(
    levels: &[&'a [SstFile]],
    mut first: &'a [u8],
    mut last: &'a [u8],
) -> u64 {
    let mut bytes = 0;
    for &level in levels {
        // The tables of level 0 overlap one another, so one may bring in all the others.
        let met = if level[0].level == 0 {
            let meets = |table: &SstFile| *table.first_key <= *last && *first <= *table.last_key;
            if level.iter().any(meets) { level } else { &[] }
        } else {
            let rest = &level[level.partition_point(|table| *table.last_key < *first)..];
            &rest[..rest.partition_point(|table| *table.first_key <= *last)]
        };
        for table in met {
            bytes += table.bytes;
            first = first.min(&table.first_key[..]);
            last = last.max(&table.last_key[..]);
        }
    }
    bytes
}

/// Returns the index range of the first mergeable run, given the sizes of adjacent tables.
fn find_mergeable_run(sizes: &[u64]) -> Option<Range<usize>> {
    for start in 0..(sizes.len() + 1).saturating_sub(MERGE_FILES_MIN) {
        let mut count = 0;
        let mut bytes = 0;
        for size in sizes[start..].iter().take(MERGE_FILES_MAX) {
            if bytes + size > MERGE_RUN_BYTES_MAX {
                break;
            }
            count += 1;
            bytes += size;
        }
        if count >= MERGE_FILES_MIN && 2 * sizes[start] <= bytes {
            return Some(start..start + count);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Engine as _, Family, Options, Rocks};

    /// Simulates flushes of these sizes. Returns the final table sizes and the total bytes
    /// rewritten.
    fn flush_all(flushes: impl Iterator<Item = u64>) -> (Vec<u64>, u64) {
        let mut sizes = Vec::new();
        let mut rewritten = 0;
        for flush in flushes {
            sizes.push(flush);
            // Earlier tables were already considered.
            let from = sizes.len().saturating_sub(64);
            while let Some(run) = find_mergeable_run(&sizes[from..]) {
                let bytes = sizes.drain(from + run.start..from + run.end).sum();
                sizes.insert(from + run.start, bytes);
                rewritten += bytes;
            }
        }
        (sizes, rewritten)
    }

    #[test]
    fn tables_follow_the_size_of_the_store_and_not_the_number_of_flushes() {
        let patterns: [&[u64]; 4] =
            [&[1200], &[300 << 10], &[900, 900, 900, 900, 3 << 20], &[100, 50_000, 7, 1 << 20]];
        for pattern in patterns {
            let (sizes, rewritten) = flush_all(pattern.iter().copied().cycle().take(10_000));
            let bytes: u64 = sizes.iter().sum();
            assert!(sizes.len() as u64 <= 32 + (bytes >> 20), "{pattern:?}: {}", sizes.len());
            assert!(rewritten <= 12 * bytes, "{pattern:?}: {rewritten} for {bytes}");
        }
    }

    #[test]
    fn the_tables_of_a_busy_member_are_not_rewritten() {
        assert_eq!(flush_all(std::iter::repeat_n(2 << 20, 500)).1, 0);
    }

    #[test]
    fn a_run_that_would_rewrite_a_large_store_is_passed_over() {
        let table = |level, first: u8, last: u8, bytes| {
            let first_key = vec![first];
            let last_key = vec![last];
            SstFile {
                family: "revisions".to_owned(),
                level,
                first_key,
                last_key,
                bytes,
                deletions: 0,
            }
        };
        let next = |deletions: SstFile| {
            let old = (0..50).map(|key| table(6, key, key, 64 << 20));
            let new = (100..120).map(|key| table(5, key, key, 1000));
            let run = next_run_to_merge(old.chain(new).chain([deletions]).collect());
            run.map(|run| (run.first_key[0], run.last_key[0], run.bytes))
        };
        assert_eq!(next(table(5, 3, 99, 1000)), Some((100, 119, 20_000)));
        assert_eq!(next(table(5, 49, 99, 1000)), Some((49, 119, 21_000 + (64 << 20))));
        assert_eq!(next(table(0, 3, 130, 1000)), None);
        assert_eq!(next(table(0, 125, 130, 1000)), Some((100, 119, 20_000)));
    }

    #[test]
    fn tables_that_an_earlier_release_left_are_merged_with_all_their_rows() {
        const STATE: Options = Options { families: &["revisions", "leases"], wal: false };
        let folder = tempfile::tempdir().unwrap();
        let tables = || {
            let files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
            files.filter(|path| path.extension().is_some_and(|it| it == "sst")).count()
        };
        let rocks = Rocks::open(folder.path(), STATE).unwrap();
        let rows = || (0..60_u64).flat_map(|key| [0, 1].map(|it| (Family(it), key.to_be_bytes())));
        for (family, key) in rows() {
            let mut batch = Batch::default();
            batch.put(family, &key, &key);
            rocks.write(batch);
            rocks.flush();
        }
        drop(rocks);
        assert!(tables() > 60, "RocksDB has merged them by itself");
        let rocks = Rocks::open(folder.path(), STATE).unwrap();
        // A merge is skipped while RocksDB moves tables itself, so it is repeated.
        assert!((0..100_000).any(|_| !rocks.merge_tables() && tables() <= 20), "{}", tables());
        assert!(rows().all(|(family, key)| rocks.get(family, &key).unwrap() == key[..]));
    }
}
