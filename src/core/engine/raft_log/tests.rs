//! The files of a log: their names, the conversion from RocksDB, and the record of a clean stop.

use std::fs;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use super::log::RaftLog;
use super::log::{ENTRIES_FAMILY, METADATA_FAMILY};
use crate::engine::old_log::{OPTIONS, OldLog};
use crate::engine::{Batch, Damage, Engine as _, rocks_files, segments};

const SEGMENT: &str = "segment-0000000001.open";
const FORMER_SEGMENT: &str = "segment-0000000001.log";

fn open(path: &Path) -> RaftLog {
    RaftLog::open(path, OPTIONS).unwrap()
}

fn inspect(path: &Path) -> Result<RaftLog, Damage> {
    RaftLog::inspect(path, OPTIONS)
}

fn entry(index: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(ENTRIES_FAMILY, &index.to_be_bytes(), &vec![b'x'; 100_000]);
    batch.put(METADATA_FAMILY, b"last", &index.to_be_bytes());
    batch
}

fn append(log: &RaftLog, indexes: Range<u64>) {
    indexes.for_each(|index| log.write_synced(entry(index)));
}

/// Writes a log on RocksDB with the entries before `end`.
fn write_old_log(path: &Path, end: u64) {
    let mut old = OldLog::create(path);
    (0..end).for_each(|index| old.write(&entry(index), true));
    old.record();
}

fn names(path: &Path) -> Vec<String> {
    let names = path.read_dir().unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let mut names = Vec::from_iter(names);
    names.sort();
    names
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

#[test]
fn a_new_log_has_only_segments() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
    assert_eq!(names(folder.path()), [SEGMENT]);
    append(&log, 0..100);
    assert_eq!(names(folder.path()), ["segment-0000000001.sealed", "segment-0000000002.open"]);
    assert!(matches!(RaftLog::open(folder.path(), OPTIONS), Err(Damage::Locked(_))));
}

#[test]
fn a_log_on_rocksdb_is_read_unchanged_and_converted_when_it_is_resumed() {
    let folder = tempfile::tempdir().unwrap();
    write_old_log(folder.path(), 100);
    let before = names(folder.path());
    let log = inspect(folder.path()).unwrap();
    assert_holds(&log, 100);
    assert_eq!(names(folder.path()), before);

    log.resume(Batch::default()).unwrap();
    append(&log, 100..110);
    let converted = ["durable", "segment-0000000001.sealed", "segment-0000000002.open"];
    assert_eq!(names(folder.path()), converted);
    drop(log);
    assert_holds(&open(folder.path()), 110);
}

#[test]
fn a_conversion_keeps_nothing_of_an_unfinished_one() {
    let folder = tempfile::tempdir().unwrap();
    write_old_log(folder.path(), 5);
    fs::create_dir(folder.path().join("converted")).unwrap();
    for name in ["segment.copying", "segment-0000000003.log", "converted/segment-0000000004.open"] {
        fs::write(folder.path().join(name), "abandoned").unwrap();
    }
    assert_holds(&open(folder.path()), 5);
    assert_eq!(names(folder.path()), ["durable", SEGMENT]);
}

#[test]
fn a_log_on_rocksdb_that_has_lost_synced_writes_is_not_converted() {
    let folder = tempfile::tempdir().unwrap();
    write_old_log(folder.path(), 5);
    rocks_files::wal_files(folder.path()).unwrap().iter().try_for_each(fs::remove_file).unwrap();
    let before = names(folder.path());
    assert!(matches!(RaftLog::open(folder.path(), OPTIONS), Err(Damage::Corrupt(_))));
    assert_eq!(names(folder.path()), before);
}

/// Gives a log in segments the files that a start of 0.7.0 leaves.
fn run_as_release_0_7(path: &Path) {
    fs::rename(path.join(SEGMENT), path.join(FORMER_SEGMENT)).unwrap();
    let mut moved = Batch::default();
    moved.put(METADATA_FAMILY, b"moved_to_segments", b"");
    OldLog::create(path).write(&moved, true);
}

#[test]
fn segments_of_release_0_7_are_renamed_and_its_database_is_deleted() {
    let folder = tempfile::tempdir().unwrap();
    append(&open(folder.path()), 0..5);
    run_as_release_0_7(folder.path());
    assert_holds(&inspect(folder.path()).unwrap(), 5);
    assert!(folder.path().join(FORMER_SEGMENT).exists());

    assert_holds(&open(folder.path()), 5);
    assert_eq!(names(folder.path()), [SEGMENT]);
}

#[test]
fn a_log_whose_segments_are_lost_is_refused() {
    for is_of_release in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let log = open(folder.path());
        if is_of_release {
            run_as_release_0_7(folder.path());
        } else {
            log.record().unwrap();
        }
        drop(log);
        segments::remove_all_segments(folder.path()).unwrap();
        assert!(matches!(RaftLog::open(folder.path(), OPTIONS), Err(Damage::Corrupt(_))));
    }
}

#[test]
fn a_clean_stop_vouches_for_the_end_of_the_log_only_until_the_next_start() {
    let starts: [fn(&Path); 3] = [|_| (), |path| drop(open(path)), run_as_release_0_7];
    for (number, start) in starts.into_iter().enumerate() {
        let folder = tempfile::tempdir().unwrap();
        let log = open(folder.path());
        append(&log, 0..5);
        log.record_stop().unwrap();
        drop(log);
        // The member may vote after a start.
        start(folder.path());
        segments::remove_all_segments(folder.path()).unwrap();
        let last = inspect(folder.path()).ok().map(|log| log.gap().unwrap().last_key);
        assert_eq!(last, (number == 0).then_some(4), "{number}");
    }
}

#[test]
fn a_record_that_is_lost_while_the_log_runs_is_a_gap_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let log = open(folder.path());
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
