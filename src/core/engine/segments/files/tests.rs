//! A running log: its files, what it notices about them, and what a scrub finds in them.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;

use tempfile::TempDir;

use super::*;
use crate::engine::segments::record::ENTRIES_FAMILY;
use crate::engine::segments::tests::{SMALL, create, entry, files, open, rows};

/// Returns a log whose three segments hold the entries 1 and 2, 3 and 4, and 5 and 6.
fn three_segments() -> (TempDir, SegmentedLog) {
    let (folder, segments) = create(2600);
    (1..=6).for_each(|index| segments.write(&entry(index, 1000), true).unwrap());
    assert_eq!(files(folder.path()).len(), 3);
    (folder, segments)
}

fn overwrite(path: &Path, at: u64) {
    File::options().write(true).open(path).unwrap().write_all_at(b"damage", at).unwrap();
}

fn scrub(segments: &SegmentedLog) -> Result<(), ScrubError> {
    segments.scrub(&mut |_| true)
}

#[test]
fn a_segment_is_filled_exactly_and_its_successor_is_preallocated() {
    let (folder, mut segments) = create(1 << 20);
    let first_end = segments.last.lock().end + record::record_bytes(&entry(1, 5000));
    segments.segment_bytes = first_end;
    segments.write(&entry(1, 5000), true).unwrap();
    assert_eq!(segments.disk_bytes(), first_end as u64);

    segments.segment_bytes = 1 << 20;
    segments.start_next_segment(&mut segments.last.lock()).unwrap();
    assert_eq!(files(folder.path()).len(), 2);
    assert_eq!(segments.disk_bytes(), first_end as u64 + (256 << 10));
}

#[test]
fn the_synced_position_excludes_a_write_until_its_sync() {
    let (_folder, segments) = three_segments();
    let before = segments.synced_position();
    assert_eq!((before.segment, before.last_key, before.small.len()), (3, 6, 1));

    segments.write(&entry(7, 10), false).unwrap();
    assert_eq!(segments.synced_position().end, before.end);
    segments.sync().unwrap();
    let written = segments.synced_position().end - before.end;
    assert_eq!(written as usize, record::record_bytes(&entry(7, 10)));
}

#[test]
fn a_lost_sealed_segment_is_reported_once() {
    let (folder, segments) = three_segments();
    let paths = files(folder.path());
    assert!(!segments.check_lost_files().unwrap());

    fs::remove_file(&paths[0]).unwrap();
    assert_eq!([(); 2].map(|()| segments.check_lost_files().unwrap()), [true, false]);
    fs::write(&paths[1], "").unwrap();
    assert_eq!([(); 2].map(|()| segments.check_lost_files().unwrap()), [true, false]);
}

#[test]
fn the_open_segment_is_written_again_if_it_is_deleted_or_replaced() {
    for is_replaced in [false, true] {
        let (folder, segments) = three_segments();
        let path = files(folder.path()).remove(2);
        fs::remove_file(&path).unwrap();
        if is_replaced {
            fs::write(&path, "").unwrap();
        }

        assert!(!segments.check_lost_files().unwrap(), "nothing is lost");
        segments.write(&entry(7, 10), true).unwrap();
        assert_eq!(rows(&open(folder.path()).unwrap(), ENTRIES_FAMILY).len(), 7);
    }
}

#[test]
fn a_truncated_open_segment_is_noticed_even_after_later_writes() {
    for (length, is_written) in [(0, false), (0, true), (500, false), (500, true)] {
        let (folder, segments) = three_segments();
        assert!(!segments.check_lost_files().unwrap());
        let file = File::options().write(true).open(&files(folder.path())[2]).unwrap();
        file.set_len(length).unwrap();
        if is_written {
            segments.write(&entry(7, 10), true).unwrap();
        }

        assert_eq!([(); 2].map(|()| segments.check_lost_files().unwrap()), [true, false]);
        assert_eq!(segments.intact_from.load(Ordering::Relaxed), 4);
        assert_eq!(segments.synced_position().segment, 4, "the log continues in a new segment");
    }
}

#[test]
fn a_scrub_names_the_last_entry_of_the_newest_damaged_segment() {
    for (damaged, last_entry, open_segment) in [(0, 2, 3), (1, 4, 3), (2, 6, 4)] {
        let (folder, segments) = three_segments();
        assert_eq!(scrub(&segments), Ok(()));
        let paths = files(folder.path());
        overwrite(&paths[0], 500);
        overwrite(&paths[damaged], 1500);

        let Err(ScrubError::Segment(why, key)) = scrub(&segments) else { panic!("no damage") };
        assert!(why.starts_with(paths[damaged].to_str().unwrap()), "{why}");
        assert_eq!((key, segments.synced_position().segment), (last_entry, open_segment));

        segments.discard_entries_up_to(&key.to_be_bytes()).unwrap();
        assert_eq!(scrub(&segments), Ok(()));
    }
}

#[test]
fn a_scrub_finds_a_sealed_segment_that_is_missing_short_or_long() {
    let changes: [fn(&Path); 3] = [
        |path| fs::remove_file(path).unwrap(),
        |path| File::options().write(true).open(path).unwrap().set_len(1500).unwrap(),
        |path| overwrite(path, 2590),
    ];
    for change in changes {
        let (folder, segments) = three_segments();
        change(&files(folder.path())[1]);
        assert!(matches!(scrub(&segments), Err(ScrubError::Segment(_, 4))));
    }
}

#[test]
fn a_scrub_reads_a_large_segment_in_steps_and_may_be_stopped() {
    let (folder, segments) = create(1 << 20);
    segments.write(&entry(1, 600 << 10), true).unwrap();
    segments.write(&entry(2, 100), false).unwrap();

    let mut read = 0;
    let mut count = |bytes| {
        read += bytes;
        true
    };
    assert_eq!(segments.scrub(&mut count), Ok(()));
    assert_eq!(read, segments.disk_bytes());
    assert_eq!(segments.scrub(&mut |_| false), Err(ScrubError::stopped()));

    // A volume that is gone proves nothing about its files.
    fs::remove_dir_all(folder.path()).unwrap();
    assert!(matches!(scrub(&segments), Err(ScrubError::Unread(_))));
}

#[test]
fn a_scan_ends_when_its_visitor_breaks_or_entries_are_replaced() {
    let (_folder, segments) = three_segments();
    let visited = |family, at_each: &dyn Fn() -> ControlFlow<()>| {
        let mut count = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            at_each()
        };
        segments.scan(family, &[], None, &mut visit).unwrap();
        count
    };
    let write = |index| {
        segments.write(&entry(index, 10), false).unwrap();
        ControlFlow::Continue(())
    };
    let mut second_row = Batch::default();
    second_row.put(SMALL, b"other", b"");
    segments.write(&second_row, false).unwrap();

    assert_eq!(visited(SMALL, &|| ControlFlow::Break(())), 1);
    assert_eq!(visited(ENTRIES_FAMILY, &|| ControlFlow::Break(())), 1);
    assert_eq!(visited(ENTRIES_FAMILY, &|| write(6)), 2, "the first segment was already read");
}

#[test]
fn a_synced_removal_of_entries_deletes_their_segments() {
    let (folder, segments) = three_segments();
    let mut batch = Batch::default();
    batch.delete_range(ENTRIES_FAMILY, &0_u64.to_be_bytes(), &5_u64.to_be_bytes());

    segments.write(&batch, false).unwrap();
    assert_eq!(files(folder.path()).len(), 3, "a power cut may still undo the removal");
    segments.write(&batch, true).unwrap();
    assert_eq!(files(folder.path()).len(), 1);
}

#[test]
fn a_start_reports_a_torn_write_once_and_seals_what_a_crash_has_left_open() {
    let (folder, segments) = three_segments();
    let paths = files(folder.path());
    overwrite(&paths[2], segments.synced_position().end.into());
    fs::rename(&paths[1], paths[1].with_extension("log")).unwrap();

    assert_eq!([(); 2].map(|()| open(folder.path()).unwrap().had_torn_write()), [true, false]);
    assert_eq!(files(folder.path()), paths);

    fs::copy(&paths[0], paths[0].with_extension("log")).unwrap();
    let refusal = open(folder.path()).err().unwrap().to_string();
    assert!(refusal.ends_with("the segment exists twice"), "{refusal}");
}
