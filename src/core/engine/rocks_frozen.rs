//! Point-in-time views of a RocksDB engine, which implement `Frozen`.

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::Snapshot;

use super::rocks_options::{long_scan_options, scan_options};
use super::{Engine as _, Family, Frozen, Rocks, Visit};

/// A RocksDB snapshot: a view of all column families at one sequence number.
pub(super) struct RocksSnapshot<'a> {
    rocks: &'a Rocks,
    snapshot: Snapshot<'a>,
}

impl Rocks {
    pub(super) fn snapshot_view(&self) -> RocksSnapshot<'_> {
        RocksSnapshot { rocks: self, snapshot: self.db.snapshot() }
    }
}

impl Drop for RocksSnapshot<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.rocks.mark_damaged();
        }
    }
}

impl Frozen for RocksSnapshot<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let value = self.snapshot.get_cf(self.rocks.family_handle(family), key);
        self.rocks.unwrap_or_fail(value).map(Bytes::from)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let family = self.rocks.family_handle(family);
        let rows = self.snapshot.raw_iterator_cf_opt(family, scan_options(to));
        self.rocks.visit_rows_from(rows, from, visit);
    }

    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let family = self.rocks.family_handle(family);
        let rows = self.snapshot.raw_iterator_cf_opt(family, long_scan_options(to));
        self.rocks.visit_rows_from(rows, from, visit);
    }

    fn fail(&self, why: &str) -> ! {
        self.rocks.fail(why)
    }
}

self_cell::self_cell!(
    /// A RocksDB snapshot that owns a reference to its engine, and so keeps the engine open.
    pub(super) struct OwnedSnapshot {
        owner: Arc<Rocks>,
        #[covariant]
        dependent: RocksSnapshot,
    }
);

impl Frozen for OwnedSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.borrow_dependent().get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.borrow_dependent().scan(family, from, to, visit);
    }

    fn scan_long(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        self.borrow_dependent().scan_long(family, from, to, visit);
    }

    fn fail(&self, why: &str) -> ! {
        self.borrow_owner().fail(why)
    }
}
