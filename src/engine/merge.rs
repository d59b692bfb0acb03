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

use std::ops::Range;

/// The fewest tables that are merged.
const TABLES_MIN: usize = 16;
/// The most: the flusher waits until their files are deleted.
const TABLES_MAX: usize = 2048;
/// The most bytes in a run.
const BYTES_MAX: u64 = 16 << 20;

/// The free space that a merge needs. RocksDB stops taking writes if a merge fills the disk.
pub(super) const FREE_BYTES_MIN: u64 = 2 * BYTES_MAX;

/// A file of sorted rows.
pub(super) struct Table {
    pub(super) family: String,
    pub(super) level: i32,
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    pub(super) bytes: u64,
}

/// Returns one table that stands for the next run to merge, if there is one.
pub(super) fn next_run(mut tables: Vec<Table>) -> Option<Table> {
    // RocksDB empties level 0 by itself.
    tables.retain(|table| table.level > 0);
    tables.sort_by(|a, b| {
        (&a.family, a.level, &a.first_key).cmp(&(&b.family, b.level, &b.first_key))
    });
    let mut levels = tables.chunk_by(|a, b| a.family == b.family && a.level == b.level);
    levels.find_map(|level| {
        let sizes: Vec<_> = level.iter().map(|table| table.bytes).collect();
        let run = find_run(&sizes)?;
        let (first, last) = (&level[run.start], &level[run.end - 1]);
        Some(Table {
            family: first.family.clone(),
            level: first.level,
            first_key: first.first_key.clone(),
            last_key: last.last_key.clone(),
            bytes: sizes[run].iter().sum(),
        })
    })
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
