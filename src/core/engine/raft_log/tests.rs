//! The move of a log from RocksDB to segments, and what an earlier release finds afterwards.

use std::ops::ControlFlow;
use std::path::Path;
use std::{fs, io};

use super::log::{LogBackend, RaftLog};
use super::stub::{self, ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::segments::{self, SegmentedLog};
use crate::engine::{Batch, Damage, Engine as _, Options, Rocks, rocks_files};

const LOG: Options = Options { families: &["entries", "meta"], wal: true };
const STORE: &[u8] = b"state";

fn open(path: &Path) -> RaftLog {
    RaftLog::open(path, LOG, STORE).unwrap()
}

fn put_synced(rocks: &Rocks, key: &[u8], value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(METADATA_FAMILY, key, value);
    rocks.write_synced(batch);
}

fn append(log: &RaftLog, indexes: std::ops::Range<u64>) {
    for index in indexes {
        let mut batch = Batch::default();
        batch.put(ENTRIES_FAMILY, &index.to_be_bytes(), &[b'x'; 100_000]);
        batch.put(METADATA_FAMILY, b"last", &index.to_be_bytes());
        log.write_synced(batch);
    }
}

fn assert_holds(log: &RaftLog, end: u64) {
    let mut keys = Vec::new();
    log.freeze().scan(ENTRIES_FAMILY, &[], None, &mut |key, value| {
        assert_eq!(value, [b'x'; 100_000]);
        keys.push(u64::from_be_bytes(key.try_into().unwrap()));
        ControlFlow::Continue(())
    });
    assert_eq!(keys, (0..end).collect::<Vec<_>>());
    assert_eq!(log.get(METADATA_FAMILY, b"last").unwrap(), (end - 1).to_be_bytes()[..]);
}

fn copy(log: &RaftLog) -> io::Result<SegmentedLog> {
    let LogBackend::Rocks(rocks) = &*log.backend.read() else { panic!("it was upgraded") };
    log.copy_to_segments(rocks)
}

#[test]
fn writes_during_the_move_are_kept() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..100);
    let copied = copy(&log);
    append(&log, 100..110);
    let replaced = log.switch_to_segments(copied).unwrap();
    append(&log, 110..120);
    // As after a crash before RocksDB was emptied.
    drop(replaced);
    assert_holds(&log, 120);
    assert!(matches!(RaftLog::open(folder.path(), LOG, STORE), Err(Damage::Locked(_))));
    drop(log);
    let log = open(folder.path());
    assert!(!log.can_upgrade());
    assert_holds(&log, 120);
    drop(log);
    assert!(Rocks::open(folder.path(), LOG).unwrap().disk_bytes() < 1 << 20);
}

#[test]
fn the_copy_and_the_writes_during_it_are_synced_by_the_move() {
    let is_synced = |segments: &SegmentedLog| {
        let end = segments.synced_position().end;
        segments.sync().unwrap();
        segments.synced_position().end == end
    };
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..2);
    let copied = copy(&log).unwrap();
    assert!(is_synced(&copied));

    append(&log, 2..4);
    drop(log.switch_to_segments(Ok(copied)).unwrap());
    let LogBackend::Segments(segments) = &*log.backend.read() else { panic!("it was not moved") };
    assert!(is_synced(segments));
}

#[test]
fn a_move_leaves_no_entries_in_rocksdb() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..100);
    log.upgrade();
    drop(log);
    assert!(Rocks::open(folder.path(), LOG).unwrap().disk_bytes() < 1 << 20);
}

#[test]
fn a_copy_that_was_not_committed_is_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..5);
    drop(copy(&log).unwrap());
    append(&log, 5..9);
    drop(log);
    let log = open(folder.path());
    assert_holds(&log, 9);
    assert!(log.can_upgrade() && !segments::has_segments(folder.path()));
    log.upgrade();
    assert_holds(&log, 9);
}

#[test]
fn a_second_copy_keeps_no_segment_of_the_first() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..5);
    fs::write(folder.path().join("segment-0000000003.log"), "abandoned").unwrap();
    log.upgrade();
    drop(log);
    assert_holds(&open(folder.path()), 5);
}

#[test]
fn an_abandoned_copy_is_deleted_if_rocksdb_cannot_write() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    append(&log, 0..5);
    drop((copy(&log), log));
    // In place of a full disk: RocksDB cannot create its lock file.
    let obstacle = folder.path().join("LOCK");
    fs::remove_file(&obstacle).and_then(|()| fs::create_dir(&obstacle)).unwrap();
    assert!(matches!(RaftLog::open(folder.path(), LOG, STORE), Err(Damage::Io(_))));
    assert!(!segments::has_segments(folder.path()));
    fs::remove_dir(obstacle).unwrap();
    assert_holds(&open(folder.path()), 5);
}

#[test]
fn a_log_whose_segments_are_lost_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    open(folder.path()).upgrade();
    segments::remove_all_segments(folder.path()).unwrap();
    assert!(matches!(RaftLog::open(folder.path(), LOG, STORE), Err(Damage::Corrupt(_))));
}

#[test]
fn an_earlier_release_finds_the_current_store() {
    let folder = tempfile::tempdir().unwrap();
    let earlier = || Rocks::open(folder.path(), LOG).unwrap();
    open(folder.path()).upgrade();
    // As after a crash before the first store was named.
    put_synced(&earlier(), STORE, b"");
    drop(open(folder.path()));
    assert_eq!(earlier().get(METADATA_FAMILY, STORE), None);
    let log = open(folder.path());
    let mut batch = Batch::default();
    batch.put(METADATA_FAMILY, STORE, b"second");
    log.write_synced(batch);
    drop(log);
    assert_eq!(earlier().get(METADATA_FAMILY, STORE).unwrap(), "second");
    // As after a crash before the last step of that write.
    put_synced(&earlier(), STORE, b"");
    drop(open(folder.path()));
    assert_eq!(earlier().get(METADATA_FAMILY, STORE).unwrap(), "second");
}

const SEGMENT: &str = "segment-0000000001.log";

fn inspect(path: &Path) -> Result<RaftLog, Damage> {
    RaftLog::inspect(path, LOG, STORE)
}

#[test]
fn a_lost_row_of_rocksdb_costs_no_segment_and_is_written_again() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    log.upgrade();
    append(&log, 0..5);
    drop(log);
    rocks_files::remove_database_files(folder.path()).unwrap();
    assert_holds(&open(folder.path()), 5);
    assert!(
        Rocks::open(folder.path(), LOG)
            .unwrap()
            .get(METADATA_FAMILY, stub::MOVED_MARKER_KEY)
            .is_some()
    );
}

#[test]
fn the_stub_is_recreated_after_data_loss_and_not_after_another_error() {
    let folder = tempfile::tempdir().unwrap();
    put_synced(&Rocks::open(folder.path(), LOG).unwrap(), STORE, b"first");
    let read_row = || {
        stub::open_or_recreate(folder.path(), LOG).map(|rocks| rocks.get(METADATA_FAMILY, STORE))
    };

    // In place of a missing permission, which does not stop root: a link to itself.
    let obstacle = folder.path().join("999999.log");
    std::os::unix::fs::symlink(&obstacle, &obstacle).unwrap();
    let refused = read_row();
    assert!(matches!(&refused, Err(Damage::Io(why)) if why.contains("999999.log")), "{refused:?}");
    fs::remove_file(obstacle).unwrap();
    assert_eq!(read_row().unwrap().unwrap(), "first");

    fs::remove_file(folder.path().join(rocks_files::CURRENT_FILE)).unwrap();
    assert_eq!(read_row().unwrap(), None);
}

/// An earlier release appends, truncates and moves the log, and leaves the record as it is.
#[test]
fn the_record_stays_true_while_an_earlier_release_runs() {
    for upgrades_first in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let log = open(folder.path());
        if upgrades_first {
            log.upgrade();
        }
        append(&log, 0..5);
        log.record_stop().unwrap();
        drop(log);
        let earlier = open(folder.path());
        earlier.upgrade();
        append(&earlier, 5..100);
        earlier.discard(ENTRIES_FAMILY, &95_u64.to_be_bytes());
        assert!(!folder.path().join(SEGMENT).exists());
        drop(earlier);
        assert!(inspect(folder.path()).unwrap().gap().is_none());
    }
}

#[test]
fn a_clean_stop_vouches_for_the_end_of_the_log_only_until_the_next_start() {
    for starts_again in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let log = open(folder.path());
        log.upgrade();
        append(&log, 0..5);
        log.record_stop().unwrap();
        drop(log);
        if starts_again {
            // As an earlier release does. It may vote afterwards.
            drop(Rocks::open(folder.path(), LOG).unwrap());
        }
        fs::remove_file(folder.path().join(SEGMENT)).unwrap();
        let last = inspect(folder.path()).ok().map(|log| log.gap().unwrap().last_key);
        assert_eq!(last, (!starts_again).then_some(4));
    }
}

#[test]
fn a_record_that_is_lost_while_the_log_runs_is_a_gap_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    log.upgrade();
    append(&log, 0..5);
    log.record().unwrap();
    let mut bytes = fs::read(folder.path().join(SEGMENT)).unwrap();
    bytes[50_000] ^= 1;
    fs::write(folder.path().join(SEGMENT), bytes).unwrap();
    let read = std::panic::AssertUnwindSafe(|| log.get(ENTRIES_FAMILY, &0_u64.to_be_bytes()));
    assert!(std::panic::catch_unwind(read).is_err());
    assert!(log.panic().is_some_and(|it| it.cause == crate::engine::Cause::RecordLost));
    drop(log);
    let log = inspect(folder.path()).unwrap();
    assert!(log.gap().is_some() && log.get(ENTRIES_FAMILY, &1_u64.to_be_bytes()).is_some());
}
