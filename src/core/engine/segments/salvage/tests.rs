//! What is left of a log, for each place of its damage.

use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;

use tempfile::TempDir;

use super::*;
use crate::engine::segments::InspectedSegments;
use crate::engine::segments::tests::{SMALL, create, entry, files, rows};

/// Returns a log with the entries 1 to 9, three in each segment, and its position after `recorded`.
fn log(recorded: u64) -> (TempDir, SyncedPosition) {
    let (folder, segments) = create(3600);
    let mut position = None;
    for index in 1..=9 {
        segments.write(&entry(index, 1000), true).unwrap();
        if index == recorded {
            position = Some(segments.synced_position());
        }
    }
    assert_eq!(files(folder.path()).len(), 3);
    (folder, position.unwrap())
}

/// Overwrites some bytes in the value of an entry.
fn damage(folder: &Path, index: usize) {
    let file = File::options().write(true).open(&files(folder)[(index - 1) / 3]).unwrap();
    file.write_all_at(b"damage", ((index - 1) % 3 * 1100 + 600) as u64).unwrap();
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

/// Opens a damaged log, and returns its remaining entries; `None` if it is refused.
fn remaining(folder: &Path, position: Option<&SyncedPosition>, is_final: bool) -> Option<Vec<u64>> {
    let found = InspectedSegments::read(folder, position, is_final).ok()?;
    assert_eq!(found.skipped_damage().unwrap().last_key, 9);

    let segments = found.make_writable(&Batch::default()).unwrap();
    assert_eq!(number(&rows(&segments, SMALL)[0].1), 9, "the metadata rows are the newest");
    assert_eq!(files(folder), [names::segment_path(folder, 4, "open")]);
    Some(rows(&segments, ENTRIES_FAMILY).iter().map(|(key, _)| number(key)).collect())
}

#[test]
fn only_the_entries_after_the_last_damage_remain() {
    for damaged in 1..=8 {
        let (folder, position) = log(9);
        damage(folder.path(), damaged);
        let expected = (damaged as u64 + 1..=9).collect();
        assert_eq!(remaining(folder.path(), Some(&position), false), Some(expected));
    }
}

#[test]
fn the_last_segment_must_be_intact_after_the_recorded_position() {
    for (damaged, recorded, expected) in [
        (5, None, Some(vec![6, 7, 8, 9])),
        (5, Some(6), Some(vec![6, 7, 8, 9])),
        (7, None, None),
        (7, Some(6), None),
        (7, Some(7), Some(vec![8, 9])),
        (7, Some(8), Some(vec![8, 9])),
        (8, Some(7), None),
    ] {
        let (folder, position) = log(recorded.unwrap_or(1));
        damage(folder.path(), damaged);
        let position = recorded.map(|_| &position);
        assert_eq!(remaining(folder.path(), position, false), expected, "{damaged} {recorded:?}");
    }
}

#[test]
fn a_lost_last_segment_is_skipped_only_after_a_clean_stop() {
    for (is_final, expected) in [(false, None), (true, Some(Vec::new()))] {
        let (folder, position) = log(9);
        fs::remove_file(&files(folder.path())[2]).unwrap();
        assert_eq!(remaining(folder.path(), Some(&position), is_final), expected);
    }
}

#[test]
fn a_sealed_segment_is_never_taken_for_the_last_one() {
    let (folder, position) = log(6);
    fs::remove_file(&files(folder.path())[2]).unwrap();
    for position in [None, Some(&position)] {
        assert!(salvage_segments(folder.path(), position, false).is_none());
    }
}

#[test]
fn a_missing_segment_ends_the_entries_before_it() {
    let (folder, position) = log(9);
    fs::remove_file(&files(folder.path())[1]).unwrap();
    assert_eq!(remaining(folder.path(), Some(&position), false), Some(vec![7, 8, 9]));
}

/// Returns the entries from `from` on in each intact run that has any.
fn runs(folder: &Path, position: Option<&SyncedPosition>, from: u64) -> Vec<Vec<u64>> {
    let options = Options { families: &["entries", "small"], wal: true };
    let mut runs = Vec::new();
    visit_intact_runs(folder, options, position, &from.to_be_bytes(), &mut |run| {
        let mut keys = Vec::new();
        run.scan(ENTRIES_FAMILY, &[], None, &mut |key, _| {
            keys.push(number(key));
            ControlFlow::Continue(())
        });
        if let Some(last) = keys.last() {
            assert_eq!(number(&run.get(SMALL, b"last").unwrap()), *last);
            runs.push(keys);
        }
    });
    runs
}

#[test]
fn each_damage_ends_a_run_of_intact_records() {
    let (folder, position) = log(9);
    assert_eq!(runs(folder.path(), None, 6), [vec![6, 7, 8, 9]]);

    damage(folder.path(), 3);
    damage(folder.path(), 5);
    assert_eq!(runs(folder.path(), None, 2), [vec![2], vec![4], vec![6, 7, 8, 9]]);

    // Without its preamble, only the recorded position has the salt of a segment.
    let last = File::options().write(true).open(&files(folder.path())[2]).unwrap();
    last.write_all_at(b"damage", 0).unwrap();
    assert_eq!(runs(folder.path(), None, 6), [vec![6]]);
    assert_eq!(runs(folder.path(), Some(&position), 6), [vec![6], vec![7, 8, 9]]);
}

#[test]
fn an_unreadable_file_does_not_count_as_empty() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(read_or_empty_on_eio(&folder.path().join("missing")), None);
    // Reading the unmapped first page of a process fails with EIO, like a bad sector.
    assert_eq!(read_or_empty_on_eio(Path::new("/proc/self/mem")), Some(Vec::new()));
}
