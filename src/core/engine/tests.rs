//! Both engines must behave alike, also after a crash.

use std::ops::ControlFlow;
use std::path::Path;

use proptest::prelude::*;

use super::old_log::{OPTIONS as LOG, OldLog};
use super::{Batch, Engine, Family, Memory, Options, Rocks};

const STATE: Options = Options { families: &["rows", "meta"], wal: false };
const ROWS: Family = Family(0);
const META: Family = Family(1);

fn put(key: &str, value: &str) -> Batch {
    let mut batch = Batch::default();
    batch.put(ROWS, key.as_bytes(), value.as_bytes());
    batch
}

fn rows(engine: &dyn Engine, from: &[u8], to: Option<&[u8]>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    engine.scan(ROWS, from, to, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    });
    rows
}

fn copy(from: &Path, to: &Path) {
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

fn has(engine: &dyn Engine, key: &str) -> bool {
    engine.get(ROWS, key.as_bytes()).is_some()
}

fn change() -> impl Strategy<Value = (u8, u8, u8)> {
    (0..4u8, 0..24u8, 0..24u8)
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(24))]

    #[test]
    fn the_twins_agree(
        batches in prop::collection::vec(prop::collection::vec(change(), 1..8), 1..24),
    ) {
        let folder = tempfile::tempdir().unwrap();
        let rocks = Rocks::open(folder.path(), STATE).unwrap();
        let memory = Memory::new(STATE);
        for changes in batches {
            let mut batch = Batch::default();
            for (kind, first, second) in changes {
                match kind {
                    0 => batch.delete(ROWS, &[first]),
                    1 => batch.delete_range(ROWS, &[first.min(second)], &[first.max(second)]),
                    _ => batch.put(ROWS, &[first], &[second]),
                }
            }
            rocks.write(batch.clone());
            memory.write(batch);
            prop_assert_eq!(rows(&rocks, &[], None), rows(&memory, &[], None));
            prop_assert_eq!(rows(&rocks, &[5], Some(&[11])), rows(&memory, &[5], Some(&[11])));
            let keys: [&[u8]; 3] = [&[1], &[7], &[200]];
            prop_assert_eq!(rocks.get_many(ROWS, &keys), memory.get_many(ROWS, &keys));
        }
    }
}

#[test]
fn what_is_frozen_stands_at_one_batch_in_all_families() {
    let folder = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(folder.path(), STATE).unwrap();
    let memory = Memory::new(STATE);
    for engine in [&rocks as &dyn Engine, &memory] {
        let write = |number: &str| {
            let mut batch = put(number, number);
            batch.put(META, b"applied", number.as_bytes());
            engine.write(batch);
        };
        write("1");
        write("2");
        let frozen = engine.freeze();
        write("3");
        let mut batch = Batch::default();
        batch.delete_range(ROWS, b"", b"9");
        engine.write(batch);
        engine.flush();
        engine.compact();
        let mut seen = Vec::new();
        frozen.scan(ROWS, b"", None, &mut |key, _| {
            seen.push(key.to_vec());
            ControlFlow::Continue(())
        });
        assert_eq!(seen, [b"1", b"2"]);
        assert_eq!(frozen.get(META, b"applied").unwrap(), "2");
        assert!(rows(engine, &[], None).is_empty());
        let mut first = None;
        frozen.scan(ROWS, b"1a", Some(b"2a"), &mut |key, _| {
            first = Some(key.to_vec());
            ControlFlow::Break(())
        });
        assert_eq!(first.as_deref(), Some(&b"2"[..]));
    }
}

#[test]
fn a_crash_keeps_what_was_synced_and_all_before_it() {
    let memory = Memory::new(LOG);
    memory.write(put("before", "1"));
    memory.write_synced(put("synced", "1"));
    memory.write(put("after", "1"));
    memory.crash();
    assert!(has(&memory, "before") && has(&memory, "synced") && !has(&memory, "after"));
    for row in ["first", "second", "third"] {
        memory.write(put(row, "1"));
    }
    memory.tear(2);
    assert!(has(&memory, "synced") && has(&memory, "second") && !has(&memory, "third"));
}

#[test]
fn a_state_engine_comes_back_as_it_was_at_its_last_flush() {
    let folder = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(folder.path(), STATE).unwrap();
    let mut batch = put("flushed", "1");
    batch.put(META, b"applied", b"7");
    rocks.write(batch);
    rocks.flush();
    rocks.write(put("lost", "1"));
    copy(folder.path(), other.path());
    let crashed = Rocks::open(other.path(), STATE).unwrap();
    assert!(has(&crashed, "flushed") && !has(&crashed, "lost"));
    assert_eq!(crashed.get(META, b"applied").unwrap().as_ref(), b"7");
}

/// Opens a copy of an engine with 100 rows, the last of which was not synced,
/// behind a change to one of its files; the rows that are left.
fn damaged(file: &str, damage: impl FnOnce(&mut Vec<u8>)) -> Result<usize, super::Damage> {
    let folder = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let mut log = OldLog::create(folder.path());
    for row in 0..99 {
        log.write(&put(&format!("{row:03}"), &"x".repeat(500)), true);
    }
    log.write(&put("099", &"x".repeat(50_000)), false);
    copy(folder.path(), other.path());
    let files = std::fs::read_dir(other.path()).unwrap().map(|file| file.unwrap().path());
    let mut found = files.filter(|path| path.display().to_string().contains(file));
    let path = found.find(|path| path.metadata().unwrap().len() > 0).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    damage(&mut bytes);
    std::fs::write(&path, bytes).unwrap();
    Rocks::open_read_only(other.path(), LOG).map(|engine| rows(&engine, &[], None).len())
}

#[test]
fn a_torn_tail_of_the_log_is_dropped() {
    assert_eq!(damaged(".log", |_| {}).unwrap(), 100);
    assert_eq!(damaged(".log", |bytes| bytes.truncate(bytes.len() - 100)).unwrap(), 99);
    let lose_a_page = |bytes: &mut Vec<u8>| {
        let page = (bytes.len() - 20_000) / 4096 * 4096;
        bytes[page..page + 4096].fill(0);
    };
    assert_eq!(damaged(".log", lose_a_page).unwrap(), 99);
}

#[test]
fn a_torn_record_in_the_list_of_files_is_dropped() {
    let tear = |bytes: &mut Vec<u8>| {
        bytes.extend([1, 2, 3, 4, 0, 8, 1]);
        bytes.extend([7; 100]);
        bytes.extend([0; 0x800 - 100]);
    };
    assert_eq!(damaged("MANIFEST", tear).unwrap(), 100);
}

/// RocksDB writes a record for each family, and syncs them together.
#[test]
fn a_flush_that_a_power_cut_tore_did_not_happen() {
    let folder = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(folder.path(), STATE).unwrap();
    let manifest = std::fs::read_to_string(folder.path().join("CURRENT")).unwrap();
    let list = || std::fs::read(folder.path().join(manifest.trim_end())).unwrap();
    let flush = |key: &str| {
        let mut batch = put(key, "1");
        batch.put(META, b"last", key.as_bytes());
        rocks.write(batch);
        let begin = list().len();
        rocks.flush();
        begin
    };
    let begins = ["first", "second"].map(flush);
    // Opens a copy in which the first record at this place was not written.
    let without = |begin: usize| {
        let other = tempfile::tempdir().unwrap();
        copy(folder.path(), other.path());
        let mut bytes = list();
        let length = usize::from(u16::from_le_bytes([bytes[begin + 4], bytes[begin + 5]]));
        bytes[begin..begin + 7 + length].fill(0);
        std::fs::write(other.path().join(manifest.trim_end()), bytes).unwrap();
        Rocks::open(other.path(), STATE).map(|engine| engine.get(META, b"last").unwrap())
    };
    assert_eq!(without(begins[1]).unwrap(), "first");
    let outcome = without(begins[0]);
    assert!(matches!(outcome, Err(super::Damage::Corrupt(_))), "{outcome:?}");
}

#[test]
fn a_flipped_bit_in_the_middle_of_the_log_is_refused() {
    let outcome = damaged(".log", |bytes| bytes[25_000] ^= 1);
    assert!(matches!(outcome, Err(super::Damage::Corrupt(_))), "{outcome:?}");
}

#[test]
fn a_compaction_frees_the_rows_that_an_earlier_one_kept_for_a_frozen_engine() {
    let folder = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(folder.path(), STATE).unwrap();
    rocks.write(put("gone", &"x".repeat(2 << 20)));
    rocks.compact();
    // Not RocksDB's own compaction after the release, which a crash or a tight disk prevents.
    let off = [("disable_auto_compactions", "true")];
    rocks.db.set_options_cf(rocks.family_handle(ROWS), &off).unwrap();
    let frozen = rocks.freeze();
    let mut batch = put("kept", "x");
    batch.delete(ROWS, b"gone");
    rocks.write(batch);
    rocks.compact();
    drop(frozen);
    assert!(rocks.disk_bytes() > 2 << 20);
    rocks.compact();
    assert!(rocks.disk_bytes() < 1 << 20 && has(&rocks, "kept"));
}

#[test]
fn a_compaction_leaves_a_damaged_table_alone_and_writes_go_on() {
    // Without a newer row in the table's range, only a forced rewrite reads the table.
    for newer in ["z", "050"] {
        let folder = tempfile::tempdir().unwrap();
        let rocks = Rocks::open(folder.path(), STATE).unwrap();
        (0..100).for_each(|row| rocks.write(put(&format!("{row:03}"), &"x".repeat(5000))));
        rocks.compact();
        let table = folder.path().join(rocks.db.live_files().unwrap()[0].name.trim_matches('/'));
        let mut bytes = std::fs::read(&table).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&table, bytes).unwrap();
        rocks.write(put(newer, "x"));
        rocks.compact();
        rocks.write(put("later", "x"));
        rocks.flush();
        assert!(has(&rocks, "later") && table.exists());
    }
}

#[test]
fn a_second_opener_is_told_that_the_engine_is_in_use() {
    let folder = tempfile::tempdir().unwrap();
    let _first = Rocks::open(folder.path(), STATE).unwrap();
    assert!(matches!(Rocks::open(folder.path(), STATE), Err(super::Damage::Locked(_))));
}

/// The setting is passed as text, so the compiler does not check it.
#[test]
fn table_files_are_written_to_disk_in_pieces() {
    let folder = tempfile::tempdir().unwrap();
    let _engine = Rocks::open(folder.path(), STATE).unwrap();
    let files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap());
    let recorded: String = files
        .filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS-"))
        .map(|file| std::fs::read_to_string(file.path()).unwrap())
        .collect();
    for setting in [" bytes_per_sync=262144\n", " strict_bytes_per_sync=true\n"] {
        assert!(recorded.contains(setting), "{setting} in {recorded}");
    }
}
