//! The options with which RocksDB is opened, and the reason for each.
//!
//! Blocks keep RocksDB's default of 4 KiB, because larger ones slow down single reads.
//! Memory-mapped reads are off, because they made no difference in the bench.

use std::path::Path;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, Error,
    LogLevel, ReadOptions,
};
use rustix::fs::{FsWord, statfs};
use rustix::process::{Resource, getrlimit};

use super::Options;
use super::space::overwrites_in_place;
use crate::budget;

/// The bytes that a long scan reads per system call. Other reads fetch one block of 4 KiB.
const READAHEAD_BYTES: usize = 256 << 10;

/// The size of one memtable: more than is written between two flushes. A memory limit scales it
/// down to no less than `SCALED_MEMTABLE_BYTES_MIN`.
const STATE_MEMTABLE_BYTES: usize = 16 << 20;
const SCALED_MEMTABLE_BYTES_MIN: usize = 4 << 20;
/// The size of each column family's block cache. The store has its own cache for live values.
const BLOCK_CACHE_BYTES: usize = 8 << 20;
/// The most SST files kept open, if the descriptor limit allows. A memory limit scales it down to
/// no less than `SCALED_OPEN_FILES_MIN`. A file holds 4 to 64 MiB, and opening it takes several
/// reads.
const OPEN_FILES_MAX: usize = 2048;
const SCALED_OPEN_FILES_MIN: usize = 256;
/// The readahead of a compaction. An fsync of the raft log would queue after RocksDB's default of
/// 2 MiB.
const COMPACTION_READAHEAD_BYTES: usize = 256 << 10;
/// The size of the base level, and roughly of one compaction. One thread runs all compactions, and
/// writes are slowed down if level 0 fills meanwhile. RocksDB's default of 1.6 GiB takes a minute
/// on a network volume.
pub(super) const BASE_LEVEL_BYTES: u64 = 128 << 20;
/// The numbers of level-0 files at which writes are slowed down, and stopped. Each file has only a
/// few MiB.
const LEVEL0_STALL_TRIGGERS: [i32; 2] = [40, 60];
/// The size ratio between adjacent levels in the family of large values. A tombstone counts as two
/// values, so up to a quarter of the values may be deleted ones. With RocksDB's default of 10 it is
/// an eighteenth, and a purge of that many rewrites all values.
const VALUES_LEVEL_MULTIPLIER: f64 = 3.0;
/// The column family that every RocksDB database has. A store keeps its large values there.
const DEFAULT_FAMILY: &str = "default";
/// The size at which RocksDB starts a new MANIFEST, which grows with every flush. RocksDB's default
/// is 1 GiB.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The chunk size in which an SST file, except its last MiB, is written back on ext4 and XFS. A
/// file that is written back at once fills the disk's queue, and delays the raft log's fsyncs.
const EXT4_XFS_WRITEBACK_BYTES: u64 = 256 << 10;
/// The writeback chunk size on file systems other than ext4 and XFS. On some, such as ZFS, RocksDB
/// cannot write a range back, and syncs the whole file for each chunk.
const DEFAULT_WRITEBACK_BYTES: u64 = 1 << 20;
/// The magic numbers of 9p, tmpfs and overlayfs, the file systems of gVisor. Writeback does not
/// wait for the previous chunk there: gVisor rejects that form of `sync_file_range`, and RocksDB
/// stops.
const SANDBOX_FILE_SYSTEMS: [FsWord; 3] = [0x0102_1997, 0x0102_1994, 0x794c_7630];
/// The write buffer of an SST file. RocksDB's default grows to 1 MiB, in new pages for each file.
const SST_WRITE_BUFFER_BYTES: u64 = 128 << 10;

/// Returns the column family descriptors. `compacts` enables RocksDB's automatic compactions.
pub(super) fn family_descriptors(
    options: Options,
    compacts: bool,
) -> impl Iterator<Item = ColumnFamilyDescriptor> {
    // Without a descriptor, the default family's options would depend on the build of RocksDB.
    let families =
        options.families.iter().filter(|name| **name != DEFAULT_FAMILY).chain(&[DEFAULT_FAMILY]);
    families.map(move |family| {
        let mut tuning = family_options(family);
        tuning.set_disable_auto_compactions(!compacts);
        ColumnFamilyDescriptor::new(*family, tuning)
    })
}

/// Returns the database-wide options.
pub(super) fn db_options(directory: &Path) -> Result<rocksdb::Options, Error> {
    // The crate has no setters for these two options. With fallocate, a compaction would allocate
    // as much space as it reads, even if all those rows are deleted.
    let waits = statfs(directory).is_ok_and(|found| !SANDBOX_FILE_SYSTEMS.contains(&found.f_type));
    let text = format!("strict_bytes_per_sync={waits};allow_fallocate=false");
    let mut options = rocksdb::Options::default().get_options_from_string(text)?;
    options.set_bytes_per_sync(if overwrites_in_place(statfs(directory)) {
        EXT4_XFS_WRITEBACK_BYTES
    } else {
        DEFAULT_WRITEBACK_BYTES
    });

    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_use_adaptive_mutex(false);
    // Without a write-ahead log, only a joint flush keeps the families consistent after a crash.
    options.set_atomic_flush(true);

    // Torn writes were already removed by `wal.rs`, which relies on log files not being recycled.
    // Any corruption that remains is an error.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_recycle_log_file_num(0);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    // The default of 4 MiB could take the last free space, which the rest of the opening needs.
    options.set_manifest_preallocation_size(0);

    options.set_max_open_files(open_files_max());
    options.set_writable_file_max_buffer_size(SST_WRITE_BUFFER_BYTES);
    options.set_compaction_readahead_size(COMPACTION_READAHEAD_BYTES);
    options.set_max_background_jobs(2);
    options.set_allow_concurrent_memtable_write(false);

    // These options keep RocksDB's own text log, the file `LOG`, small.
    options.set_stats_dump_period_sec(0);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_log_level(LogLevel::Warn);
    Ok(options)
}

/// Returns one column family's options.
fn family_options(family: &str) -> rocksdb::Options {
    let mut options = rocksdb::Options::default();
    let mut blocks = BlockBasedOptions::default();
    // A store keeps its large values in the default family.
    if family == DEFAULT_FAMILY {
        options.set_max_bytes_for_level_multiplier(VALUES_LEVEL_MULTIPLIER);
        // The tombstones of a purge span all keys, so without a filter a read would try each level.
        blocks.set_bloom_filter(10.0, false);
    }
    blocks.set_block_cache(&Cache::new_lru_cache(budget::scaled(BLOCK_CACHE_BYTES)));
    options.set_block_based_table_factory(&blocks);

    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
    options.set_max_compaction_bytes(BASE_LEVEL_BYTES);
    options.set_level_zero_slowdown_writes_trigger(LEVEL0_STALL_TRIGGERS[0]);
    options.set_level_zero_stop_writes_trigger(LEVEL0_STALL_TRIGGERS[1]);

    // The default depends on the build of RocksDB, and each build must read the other's tables.
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(state_memtable_bytes());
    options.set_max_write_buffer_number(3);
    options.set_arena_block_size(256 << 10);
    options
}

pub(super) fn state_memtable_bytes() -> usize {
    budget::scaled(STATE_MEMTABLE_BYTES).max(SCALED_MEMTABLE_BYTES_MIN)
}

/// Returns an engine's share of the process's file descriptor limit. Most descriptors are for
/// clients (`api/listen/limit.rs`).
fn open_files_max() -> i32 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let wanted = budget::scaled(OPEN_FILES_MAX).max(SCALED_OPEN_FILES_MIN) as u64;
    i32::try_from(wanted.min(limit / 16)).expect("it is a small number")
}

/// Returns the read options for a scan, which does not fill the block cache that point reads need.
pub(super) fn scan_options(to: Option<&[u8]>) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    if let Some(to) = to {
        options.set_iterate_upper_bound(to);
    }
    options
}

/// Returns the read options for a scan of many blocks, with read-ahead.
pub(super) fn long_scan_options(to: Option<&[u8]>) -> ReadOptions {
    let mut options = scan_options(to);
    options.set_readahead_size(READAHEAD_BYTES);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ext4_and_xfs_get_the_small_chunks_of_writeback() {
        for parent in [std::env::temp_dir(), "/dev/shm".into()] {
            let folder = tempfile::tempdir_in(&parent).unwrap();
            drop(rocksdb::DB::open(&db_options(folder.path()).unwrap(), &folder).unwrap());
            let files = folder.path().read_dir().unwrap().map(|it| it.unwrap().path());
            let saved = files.filter(|it| it.to_string_lossy().contains("OPTIONS-")).max();
            let saved = std::fs::read_to_string(saved.unwrap()).unwrap();
            let bytes = if overwrites_in_place(statfs(&parent)) { 262_144 } else { 1_048_576 };
            assert!(saved.contains(&format!(" bytes_per_sync={bytes}\n")), "{saved}");
            let waits = saved.contains(" strict_bytes_per_sync=true\n");
            assert!(waits || !overwrites_in_place(statfs(&parent)), "{saved}");
            assert!(!waits || parent != Path::new("/dev/shm"), "{saved}");
        }
    }
}
