//! [`OldLog`]: writes a raft log on RocksDB as releases up to 0.7.0 did, for tests.

use std::path::Path;

use rocksdb::{DB, WriteBatch, WriteOptions};

use super::durable::SyncedEndFile;
use super::{Batch, Change, Options};

pub(super) const OPTIONS: Options = Options { families: &["entries", "meta"], wal: true };

/// The number with which this log's sync marks begin.
const MARK_KEY: u32 = 0x5eed_0001;

pub(super) struct OldLog {
    db: DB,
    synced: u64,
}

/// Encodes the mark with which each batch begins (`wal.rs`).
pub(super) fn sync_mark(key: u32, synced: u64) -> Vec<u8> {
    [&key.to_le_bytes()[..], &synced.to_le_bytes()].concat()
}

impl OldLog {
    pub(super) fn create(path: &Path) -> OldLog {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_compression_type(rocksdb::DBCompressionType::None);
        options.set_write_buffer_size(4 << 20);
        let families = OPTIONS.families.iter().map(|name| (name, options.clone()));
        OldLog { db: DB::open_cf_with_opts(&options, path, families).unwrap(), synced: 0 }
    }

    /// Writes a batch of puts.
    pub(super) fn write(&mut self, batch: &Batch, is_synced: bool) {
        let mut rows = WriteBatch::default();
        rows.put_log_data(sync_mark(MARK_KEY, self.synced));
        for (family, change) in batch.changes() {
            let Change::Put(key, value) = change else { panic!("only puts are written") };
            let family = self.db.cf_handle(OPTIONS.families[usize::from(family.0)]).unwrap();
            rows.put_cf(family, key, value);
        }

        let mut options = WriteOptions::default();
        options.set_sync(is_synced);
        self.db.write_opt(rows, &options).unwrap();
        if is_synced {
            self.synced = self.db.latest_sequence_number();
        }
    }

    /// Records how far the log is synced.
    pub(super) fn record(&self) {
        let record = SyncedEndFile { sequence: self.synced, ..SyncedEndFile::default() };
        record.write(self.db.path()).unwrap();
    }
}
