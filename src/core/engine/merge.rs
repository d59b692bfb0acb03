//! Chooses small tables for RocksDB to merge.
//!
//! RocksDB rewrites only tables whose keys overlap. The keys of revisions ascend, so the table of a
//! flush overlaps no other one and stays a file of its own, however small it is. A quiet member
//! flushes twice a minute.
//!
//! - A run of neighbours is merged when it has enough tables, and is small enough to be rewritten
//!   between two flushes. The larger tables of a busy member never form one.
//! - The first table of a run has at most half of its bytes. So a table is rewritten only when that
//!   doubles its size, and not for each few rows that follow it.
//! - A small table with the deletions of a purge may span gigabytes on the levels below. A run that
//!   would bring those in is left to RocksDB.

use std::ops::Range;

/// The fewest tables that are merged.
const TABLES_MIN: usize = 16;
/// The most: the flusher waits until their files are deleted.
const TABLES_MAX: usize = 2048;
/// The most bytes in a run.
const BYTES_MAX: u64 = 16 << 20;

/// The most bytes in a run and in the tables of other levels that RocksDB rewrites with it.
const REWRITTEN_BYTES_MAX: u64 = 128 << 20;

/// The free space that a merge leaves. RocksDB stops taking writes if a merge fills the disk.
pub(super) const FREE_BYTES_MIN: u64 = 32 << 20;

/// A file of sorted rows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Table {
    pub(super) family: String,
    pub(super) level: i32,
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    pub(super) bytes: u64,
    pub(super) deletions: u64,
}

/// Returns one table that stands for the next run to merge, if there is one. Its bytes are all that
/// the merge rewrites.
pub(super) fn next_run(mut tables: Vec<Table>) -> Option<Table> {
    tables.sort_by(|a, b| {
        (&a.family, a.level, &a.first_key).cmp(&(&b.family, b.level, &b.first_key))
    });
    tables.chunk_by(|a, b| a.family == b.family).find_map(|family| {
        let levels: Vec<_> = family.chunk_by(|a, b| a.level == b.level).collect();
        // RocksDB empties level 0 by itself.
        levels.iter().filter(|level| level[0].level > 0).find_map(|level| run_in(level, &levels))
    })
}

/// Finds the first run of one level that is cheap enough, given all levels of its family.
fn run_in(level: &[Table], levels: &[&[Table]]) -> Option<Table> {
    let sizes: Vec<_> = level.iter().map(|table| table.bytes).collect();
    let mut from = 0;
    loop {
        let run = find_run(&sizes[from..])?;
        let (first, last) = (&level[from + run.start], &level[from + run.end - 1]);
        let bytes = rewritten_bytes(levels, &first.first_key, &last.last_key);
        if bytes <= REWRITTEN_BYTES_MAX {
            return Some(Table {
                family: first.family.clone(),
                level: first.level,
                first_key: first.first_key.clone(),
                last_key: last.last_key.clone(),
                bytes,
                deletions: 0,
            });
        }
        from += run.start + run.len() / TABLES_MIN;
    }
}

/// Returns the bytes that a merge of these keys rewrites at most. It goes from the first level to
/// the last, and each table that it meets widens the range for the levels below.
fn rewritten_bytes<'a>(levels: &[&'a [Table]], mut first: &'a [u8], mut last: &'a [u8]) -> u64 {
    let mut bytes = 0;
    for &level in levels {
        // The tables of level 0 overlap one another, so one may bring in all the others.
        let met = if level[0].level == 0 {
            let meets = |it: &Table| *it.first_key <= *last && *first <= *it.last_key;
            if level.iter().any(meets) { level } else { &[] }
        } else {
            let rest = &level[level.partition_point(|it| *it.last_key < *first)..];
            &rest[..rest.partition_point(|it| *it.first_key <= *last)]
        };
        for table in met {
            bytes += table.bytes;
            (first, last) = (first.min(&table.first_key[..]), last.max(&table.last_key[..]));
        }
    }
    bytes
}

/// Finds the first run among the sizes of neighbouring tables.
fn find_run(sizes: &[u64]) -> Option<Range<usize>> {
    for start in 0..(sizes.len() + 1).saturating_sub(TABLES_MIN) {
        let (mut count, mut bytes) = (0, 0);
        for size in sizes[start..].iter().take(TABLES_MAX) {
            if bytes + size > BYTES_MAX {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }
        if count >= TABLES_MIN && 2 * sizes[start] <= bytes {
            return Some(start..start + count);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Engine as _, Family, Options, Rocks};

    /// Returns the tables that flushes of these sizes leave, and how many bytes were rewritten.
    fn flush_all(flushes: impl Iterator<Item = u64>) -> (Vec<u64>, u64) {
        let (mut sizes, mut rewritten) = (Vec::new(), 0);
        for flush in flushes {
            sizes.push(flush);
            // Earlier tables had their turn.
            let from = sizes.len().saturating_sub(64);
            while let Some(run) = find_run(&sizes[from..]) {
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
            let (first_key, last_key) = (vec![first], vec![last]);
            Table {
                family: "revisions".to_owned(),
                level,
                first_key,
                last_key,
                bytes,
                deletions: 0,
            }
        };
        let next = |deletions: Table| {
            let old = (0..50).map(|key| table(6, key, key, 64 << 20));
            let new = (100..120).map(|key| table(5, key, key, 1000));
            let run = next_run(old.chain(new).chain([deletions]).collect());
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
