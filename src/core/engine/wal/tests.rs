//! What a power cut can leave is repaired; damage to synced data never is.

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::engine::old_log::{OldLog, sync_mark};
use crate::engine::{Batch, Family};

/// A write-ahead log before a power cut.
struct Written {
    folder: TempDir,
    bytes: Vec<u8>,
    /// Where each batch ends.
    ends: Vec<usize>,
    /// Where the last synced one ends.
    synced: usize,
}

/// Writes batches of many sizes, some larger than a block; the last `unsynced`
/// ones are not synced.
fn written(unsynced: usize) -> Written {
    const BATCHES: usize = 24;
    let folder = tempfile::tempdir().unwrap();
    let mut engine = OldLog::create(folder.path());
    let path = log_files(folder.path()).pop().unwrap();
    let mut ends = Vec::new();
    let mut synced = 0;
    for number in 0..BATCHES {
        let mut batch = Batch::default();
        let size = [20, 300, 2_000, 9, 40_000, 700][number % 6];
        batch.put(Family(0), &number.to_be_bytes(), &vec![b'x'; size]);
        let is_synced = number < BATCHES - unsynced;
        engine.write(&batch, is_synced);
        if is_synced {
            synced = length(&path);
        }
        ends.push(length(&path));
    }
    let bytes = fs::read(&path).unwrap();
    Written { folder, bytes, ends, synced }
}

fn repair_files(paths: &[PathBuf], has_marks: bool) -> Result<(), Damage> {
    find_torn_write_in(paths, has_marks)?.map_or(Ok(()), |torn| torn.remove())
}

fn encode_fragment(kind: u8, data: &[u8]) -> Vec<u8> {
    let summed = [&[kind], data].concat();
    let sum = crc32c(&summed).rotate_right(15).wrapping_add(0xa282_ead8);
    let length = u16::try_from(data.len()).unwrap();
    [&sum.to_le_bytes()[..], &length.to_le_bytes(), &summed].concat()
}

fn length(path: &Path) -> usize {
    usize::try_from(path.metadata().unwrap().len()).unwrap()
}

fn log_files(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let mut logs: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    logs.sort();
    logs
}

impl Written {
    /// Repairs a file with these bytes; its length behind that.
    fn repair(&self, bytes: &[u8]) -> Result<usize, Damage> {
        let path = self.folder.path().join("copy");
        fs::write(&path, bytes).unwrap();
        repair_files(std::slice::from_ref(&path), true).map(|()| length(&path))
    }

    /// Where the last batch ends before which nothing is changed.
    fn unchanged(&self, bytes: &[u8]) -> usize {
        let holds = |end: &&usize| bytes.get(..**end) == self.bytes.get(..**end);
        self.ends.iter().take_while(holds).last().copied().unwrap_or(0)
    }
}

#[test]
fn whatever_a_power_cut_leaves_of_unsynced_batches_goes_up_to_the_last_whole_one() {
    let written = written(12);
    let unsynced = written.ends.iter().filter(|end| **end >= written.synced);
    let unsynced: Vec<usize> = unsynced.copied().collect();
    let sectors = written.bytes.len() / SECTOR_BYTES + 1;
    // How much of the file is there, and which sectors show an earlier state.
    let lost = prop::collection::vec((0..sectors, 0..unsynced.len()), 0..20);
    let cut = (written.synced..=written.bytes.len(), any::<bool>(), lost);
    let check = |(length, is_cut, lost): (usize, bool, Vec<(usize, usize)>)| {
        let mut bytes = written.bytes.clone();
        for (sector, age) in lost {
            let end = bytes.len().min((sector + 1) * SECTOR_BYTES);
            let start = end.min(unsynced[age].max(sector * SECTOR_BYTES));
            bytes[start..end].fill(0);
        }
        bytes.truncate(if is_cut { length } else { bytes.len() });
        let expected = written.unchanged(&bytes);
        prop_assert!(expected >= written.synced);
        let left = written.repair(&bytes).unwrap();
        // Behind the last record a block may have less room than a header takes.
        prop_assert!(
            (expected..expected + FRAGMENT_HEADER_BYTES).contains(&left),
            "{left}, not {expected}"
        );
        Ok(())
    };
    let config = crate::properties::seeded_cases(500);
    proptest::test_runner::TestRunner::new(config).run(&cut, check).unwrap();
}

/// A batch may begin so close to the end of a block that its first bytes are in
/// two blocks.
#[test]
fn a_log_without_damage_stays_as_it_is_wherever_its_batches_begin() {
    let put = |engine: &mut OldLog, size: usize, is_synced: bool| {
        let mut batch = Batch::default();
        batch.put(Family(0), b"key", &vec![b'x'; size]);
        engine.write(&batch, is_synced);
    };
    let mut begins = BTreeSet::new();
    for size in BLOCK_BYTES - 100..BLOCK_BYTES - 30 {
        let folder = tempfile::tempdir().unwrap();
        let mut engine = OldLog::create(folder.path());
        let path = log_files(folder.path()).pop().unwrap();
        put(&mut engine, size, true);
        begins.insert(BLOCK_BYTES.saturating_sub(length(&path)));
        put(&mut engine, 20, false);
        for _ in 0..2 {
            put(&mut engine, 20, true);
            let bytes = fs::read(&path).unwrap();
            repair_files(std::slice::from_ref(&path), true).unwrap();
            assert!(fs::read(&path).unwrap() == bytes, "{size}: the log was cut");
            let mut damaged = bytes.clone();
            damaged[BLOCK_BYTES / 2..BLOCK_BYTES / 2 + SECTOR_BYTES].fill(0);
            let copy = folder.path().join("copy");
            fs::write(&copy, &damaged).unwrap();
            let outcome = repair_files(&[copy], true);
            assert!(matches!(outcome, Err(Damage::Corrupt(_))), "{size}: {outcome:?}");
        }
    }
    assert!(
        (FRAGMENT_HEADER_BYTES..FRAGMENT_HEADER_BYTES + BATCH_PREFIX_BYTES)
            .all(|left| begins.contains(&left)),
        "{begins:?}"
    );
}

#[test]
fn synced_data_that_reads_as_zeros_is_refused_wherever_it_stands() {
    let written = written(1);
    for start in (0..written.synced).step_by(SECTOR_BYTES) {
        for length in [SECTOR_BYTES, 8 * SECTOR_BYTES, BLOCK_BYTES] {
            let mut bytes = written.bytes.clone();
            bytes[start..written.synced.min(start + length)].fill(0);
            let outcome = written.repair(&bytes);
            assert!(matches!(outcome, Err(Damage::Corrupt(_))), "{start}: {outcome:?}");
        }
    }
}

#[test]
fn a_flipped_bit_is_refused_wherever_it_stands() {
    let written = written(0);
    let count = written.ends.len();
    let size = written.bytes.len();
    // Every byte of the last batch, and some of those before it.
    let last = written.ends[count - 2]..size;
    for at in (0..size).step_by(509).chain(last) {
        let mut bytes = written.bytes.clone();
        bytes[at] ^= 1 << (at % 8);
        let outcome = written.repair(&bytes);
        assert!(matches!(outcome, Err(Damage::Corrupt(_))), "{at}: {outcome:?}");
    }
}

#[test]
fn a_value_that_looks_like_a_batch_proves_nothing() {
    let written = written(0);
    let start = written.bytes.len();
    let mut bytes = written.bytes.clone();
    let mut batch = vec![0xff; 8];
    batch.extend([1, 0, 0, 0, 3, 12]);
    batch.extend(sync_mark(7, u64::MAX - 1));
    bytes.extend(vec![0; 2 * SECTOR_BYTES]);
    bytes.extend(encode_fragment(FULL_FRAGMENT, &batch));
    assert_eq!(written.repair(&bytes).unwrap(), start);
}

#[test]
fn a_record_that_begins_inside_another_is_refused() {
    let written = written(0);
    let with_second = |kind| {
        let fragments = [FIRST_FRAGMENT, kind, LAST_FRAGMENT].map(|it| encode_fragment(it, b"x"));
        [written.bytes.clone(), fragments.concat()].concat()
    };

    let intact = with_second(MIDDLE_FRAGMENT);
    assert_eq!(written.repair(&intact).unwrap(), intact.len());
    let expected = format!("a record is damaged at byte {} of", written.bytes.len());
    for kind in [FULL_FRAGMENT, FIRST_FRAGMENT] {
        let outcome = written.repair(&with_second(kind));
        let is_refused = matches!(&outcome, Err(Damage::Corrupt(why)) if why.contains(&expected));
        assert!(is_refused, "{kind}: {outcome:?}");
    }
}

#[test]
fn a_file_that_lost_its_end_takes_the_next_file_with_it() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = OldLog::create(folder.path());
    let mut number = 0u64;
    let mut put = |is_synced: bool| {
        let mut batch = Batch::default();
        // Not written out: the first file stays.
        batch.put(Family(1), b"kept", b"");
        number += 1;
        batch.put(Family(0), &number.to_be_bytes(), &vec![b'x'; 600_000]);
        engine.write(&batch, is_synced);
        log_files(folder.path())
    };
    let synced = length(&put(true)[0]);
    let files = loop {
        let files = put(false);
        if files.len() > 1 {
            break files;
        }
    };
    let copies: Vec<_> = files.iter().map(|file| file.with_extension("copy")).collect();
    let copy = |first: usize| {
        for (file, copy) in files.iter().zip(&copies) {
            fs::copy(file, copy).unwrap();
        }
        File::options().write(true).open(&copies[0]).unwrap().set_len(first as u64).unwrap();
        repair_files(&copies, true).unwrap();
        copies.iter().map(|copy| length(copy)).collect::<Vec<_>>()
    };
    let whole: Vec<_> = files.iter().map(|file| length(file)).collect();
    assert_eq!(copy(whole[0]), whole);
    assert_eq!(copy(synced), [synced, 0]);
    assert_eq!(copy(synced + 99), [synced, 0]);
}
