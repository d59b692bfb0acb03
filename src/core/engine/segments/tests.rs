//! Segments against the engine in memory, and against power cuts and damage.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use tempfile::TempDir;

use super::record::{ENTRIES_FAMILY, PREAMBLE_BYTES};
use super::recovery::read_segment;
use super::{InspectedSegments, SegmentedLog, names};
use crate::engine::{Batch, Damage, Engine, Family, Memory, Options};

pub(super) const SMALL: Family = Family(1);

pub(super) type Rows = Vec<(Vec<u8>, Vec<u8>)>;

pub(super) fn create(segment_bytes: usize) -> (TempDir, SegmentedLog) {
    let folder = tempfile::tempdir().unwrap();
    let mut segments = SegmentedLog::create(folder.path()).unwrap();
    segments.segment_bytes = segment_bytes;
    (folder, segments)
}

/// Opens segments that have no damage.
pub(super) fn open(folder: &Path) -> Result<SegmentedLog, Damage> {
    let found = InspectedSegments::read(folder, None, false)?;
    match found.skipped_damage() {
        Some(gap) => Err(Damage::Corrupt(gap.damage)),
        None => Ok(found.make_writable(&Batch::default()).unwrap()),
    }
}

pub(super) fn entry(index: u64, bytes: usize) -> Batch {
    let mut batch = Batch::default();
    batch.put(ENTRIES_FAMILY, &index.to_be_bytes(), &vec![b'x'; bytes]);
    batch.put(SMALL, b"last", &index.to_be_bytes());
    batch
}

pub(super) fn rows(segments: &SegmentedLog, family: Family) -> Rows {
    let mut rows = Vec::new();
    let scanned = segments.scan(family, &[], None, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    });
    scanned.map(|()| rows).unwrap()
}

pub(super) fn files(folder: &Path) -> Vec<PathBuf> {
    names::list_segments(folder).unwrap().into_iter().map(|(_, path)| path).collect()
}

fn count(folder: &Path) -> Result<usize, Damage> {
    open(folder).map(|segments| rows(&segments, ENTRIES_FAMILY).len())
}

/// The bytes of a segment with `synced` durable entries and then `unsynced` others, and the end
/// of each record after the head.
fn segment(synced: u64, unsynced: u64, bytes: usize) -> (Vec<u8>, Vec<usize>) {
    let (folder, segments) = create(1 << 20);
    for index in 0..synced + unsynced {
        segments.write(&entry(index, bytes), index < synced).unwrap();
    }
    let mut bytes = fs::read(&files(folder.path())[0]).unwrap();
    let mut ends = Vec::new();
    let end = read_segment(&bytes, 1, &mut |record| ends.push(record.end_offset())).unwrap().end;
    bytes.truncate(end + 2000);
    (bytes, ends.split_off(1))
}

fn records(bytes: &[u8]) -> Result<usize, String> {
    let mut count = 0;
    read_segment(bytes, 1, &mut |_| count += 1).map(|_| count - 1)
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(24))]

    #[test]
    fn segments_hold_what_memory_holds_also_after_a_restart(
        batches in prop::collection::vec(
            prop::collection::vec((0..6_u8, 0..2_u8, 0..24_u64, 0..24_u64), 1..6),
            1..24,
        ),
    ) {
        let (folder, mut segments) = create(600);
        let memory = Memory::new(Options { families: &["large", "small"], wal: true });
        for (number, changes) in batches.into_iter().enumerate() {
            let mut batch = Batch::default();
            for (kind, family, first, second) in changes {
                let [from, to] = [first.min(second), first.max(second)].map(u64::to_be_bytes);
                match kind {
                    0 => batch.delete(Family(family), &from),
                    1 => batch.delete_range(Family(family), &from, &to),
                    _ => batch.put(Family(family), &first.to_be_bytes(), &to.repeat(number)),
                }
            }
            segments.write(&batch, number % 2 == 0).unwrap();
            memory.write(batch);
            if number % 5 == 4 {
                segments = open(folder.path()).unwrap();
                segments.segment_bytes = 600;
            }
            for family in [ENTRIES_FAMILY, SMALL] {
                let mut expected = Vec::new();
                memory.scan(family, &[], None, &mut |key, value| {
                    expected.push((key.to_vec(), value.to_vec()));
                    ControlFlow::Continue(())
                });
                prop_assert_eq!(rows(&segments, family), expected);
            }
        }
    }
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(200))]

    #[test]
    fn damage_is_refused_or_leaves_the_small_rows_and_a_true_end_of_the_others(
        indexes in prop::collection::vec(1..4_u64, 4..12),
        (file, at, length) in (0..99_usize, 0..1500_usize, 1..700_usize),
        (way, is_final) in (0..4_u8, any::<bool>()),
    ) {
        let (folder, segments) = create(1500);
        let mut index = 10;
        for (number, step) in indexes.into_iter().enumerate() {
            // A step of 1 replaces the last two entries, as a new leader does.
            index = if step == 1 { index - 1 } else { index + 1 };
            let mut batch = Batch::default();
            batch.delete_range(ENTRIES_FAMILY, &(index + 10_u64).to_be_bytes(), &[0xff; 8]);
            let value = number.to_be_bytes().repeat(40);
            batch.put(ENTRIES_FAMILY, &(index + 10).to_be_bytes(), &value);
            batch.put(SMALL, &[u8::try_from(step).unwrap()], &number.to_be_bytes());
            segments.write(&batch, true).unwrap();
        }
        let large = rows(&segments, ENTRIES_FAMILY);
        let small = rows(&segments, SMALL);
        let position = segments.synced_position();
        let all = files(folder.path());
        let path = &all[file % all.len()];
        let mut bytes = fs::read(path).unwrap();
        let at = at % bytes.len();
        match way {
            0 => bytes[at] ^= 1,
            1 => bytes.truncate(at),
            _ => bytes[at..].iter_mut().take(length).for_each(|byte| *byte = 0),
        }
        if way == 3 { fs::remove_file(path) } else { fs::write(path, bytes) }.unwrap();
        let Ok(found) = InspectedSegments::read(folder.path(), Some(&position), is_final) else {
            prop_assert!(!is_final && Some(path) == all.last());
            return Ok(());
        };
        let gap = found.skipped_damage();
        drop(found.make_writable(&Batch::default()).unwrap());
        let segments = open(folder.path()).unwrap();
        let left = rows(&segments, ENTRIES_FAMILY);
        prop_assert_eq!(rows(&segments, SMALL), small);
        prop_assert!(large.ends_with(&left) && (gap.is_some() || left == large));
        prop_assert!(gap.is_none_or(|gap| gap.last_key == index + 10));
    }
}

#[test]
fn a_power_cut_keeps_all_synced_batches_whichever_sectors_are_lost() {
    let (bytes, ends) = segment(3, 4, 900);
    let sectors: Vec<_> = (ends[2] / 512..ends[6].div_ceil(512)).collect();
    for lost in 0..1_u32 << sectors.len() {
        let mut torn = bytes.clone();
        let mut first_lost = usize::MAX;
        for (_, sector) in sectors.iter().enumerate().filter(|(bit, _)| lost >> bit & 1 == 1) {
            let start = ends[2].max(sector * 512);
            torn[start..(sector + 1) * 512].fill(0);
            first_lost = first_lost.min(start);
        }
        let whole = ends.iter().filter(|end| **end <= first_lost).count();
        assert_eq!(records(&torn), Ok(whole), "{lost:b}");
    }
}

#[test]
fn a_write_that_ends_at_any_byte_is_cut_off() {
    let (bytes, ends) = segment(1, 2, 600);
    for length in ends[0]..=ends[2] {
        let whole = ends.iter().filter(|end| **end <= length).count();
        assert_eq!(records(&bytes[..length]), Ok(whole), "the file ends at {length}");
        let allocated = [&bytes[..length], &[0; 1000]].concat();
        assert_eq!(records(&allocated), Ok(whole), "zeros follow {length}");
    }
}

#[test]
fn every_flipped_bit_is_refused() {
    let (mut bytes, ends) = segment(3, 0, 300);
    for bit in 0..8 * ends[2] {
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(records(&bytes).is_err(), "bit {bit} of {ends:?}");
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

#[test]
fn zeroed_pages_are_refused_if_a_later_record_says_that_they_were_synced() {
    let (bytes, ends) = segment(20, 0, 900);
    for page in 0..ends[18] / 4096 {
        let mut damaged = bytes.clone();
        damaged[PREAMBLE_BYTES.max(page * 4096)..(page + 1) * 4096].fill(0);
        assert!(records(&damaged).is_err_and(|why| why.starts_with("synced data")), "{page}");
    }
}

#[test]
fn writes_continue_after_a_torn_one_was_removed() {
    let (mut bytes, ends) = segment(2, 3, 2000);
    bytes[ends[1]..ends[1].next_multiple_of(512) + 512].fill(0);
    let folder = tempfile::tempdir().unwrap();
    fs::write(names::segment_path(folder.path(), 1, names::OPEN_SEGMENT_EXTENSION), bytes).unwrap();
    // As long as the lost one, so that the next of the old records would follow it.
    open(folder.path()).unwrap().write(&entry(2, 2000), true).unwrap();
    assert_eq!(count(folder.path()).unwrap(), 3);
}

#[test]
fn a_missing_or_shortened_segment_is_refused_and_nothing_is_changed() {
    let (folder, segments) = create(3000);
    (0..8).for_each(|index| segments.write(&entry(index, 1000), true).unwrap());
    let all = files(folder.path());
    assert_eq!(all.len(), 4);
    for path in &all {
        let bytes = fs::read(path).unwrap();
        fs::remove_file(path).unwrap();
        assert!(matches!(count(folder.path()), Err(Damage::Corrupt(_))), "without {path:?}");
        if path != &all[3] {
            fs::write(path, &bytes[..1500]).unwrap();
            assert!(matches!(count(folder.path()), Err(Damage::Corrupt(_))), "half of {path:?}");
        }
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(count(folder.path()).unwrap(), 8);
}

#[test]
fn discarded_segments_are_deleted_and_do_no_harm_if_a_power_cut_brings_one_back() {
    let (folder, segments) = create(3000);
    (0..8).for_each(|index| segments.write(&entry(index, 1000), true).unwrap());
    let first = files(folder.path()).remove(0);
    let bytes = fs::read(&first).unwrap();
    segments.discard_entries_up_to(&4_u64.to_be_bytes()).unwrap();
    assert_eq!((files(folder.path()).len(), rows(&segments, ENTRIES_FAMILY).len()), (2, 3));
    fs::write(&first, bytes).unwrap();
    assert_eq!(count(folder.path()).unwrap(), 4);
    assert!(!first.exists());
    let segments = open(folder.path()).unwrap();
    segments.discard_entries_up_to(&7_u64.to_be_bytes()).unwrap();
    let segments = open(folder.path()).unwrap();
    assert_eq!(rows(&segments, SMALL), [(b"last".to_vec(), 7_u64.to_be_bytes().to_vec())]);
}

#[test]
fn a_row_that_is_damaged_after_the_start_is_not_read() {
    let (folder, segments) = create(1 << 20);
    segments.write(&entry(1, 1000), true).unwrap();
    let path = files(folder.path()).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    bytes[600] ^= 1;
    fs::write(path, bytes).unwrap();
    let scanned = segments.scan(ENTRIES_FAMILY, &[], None, &mut |_, _| panic!("it was visited"));
    assert_eq!(scanned.unwrap_err().kind(), std::io::ErrorKind::InvalidData);
}

#[test]
fn a_restart_uses_the_allocated_space_before_it_takes_more() {
    let (folder, segments) = create(8 << 20);
    (1..=2).for_each(|index| segments.write(&entry(index, 100_000), true).unwrap());
    let length = || files(folder.path())[0].metadata().unwrap().len();
    let before = length();
    open(folder.path()).unwrap().write(&entry(3, 100), true).unwrap();
    assert_eq!((length(), count(folder.path()).unwrap()), (before, 3));
}
