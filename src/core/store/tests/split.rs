//! Split rows: no reader can tell them from whole ones, and a conversion survives any crash.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use sha2::{Digest as _, Sha256};

use super::corners::{Fixture, compact, delete, everything, put};
use crate::engine::{Batch, Engine, Family, Memory, Rocks, ScrubError};
use crate::store::rows::stored::import_stub_and_value;
use crate::store::schema::{
    COMPRESSED_STREAM_FORMAT, REVISIONS_FAMILY, SPLIT_ROWS_FORMAT, VALUES_FAMILY,
    revision_start_key,
};
use crate::store::{ENGINE, KeyRange, Options, Reader, Request, Store};
use kat_proto::etcdserverpb::PutRequest;
use kat_proto::ids::{ClusterId, Revision};
use kat_proto::kat::log::ClusterVersion;

pub(super) const UNCACHED: Options = Options { quota_bytes: 0, cache_bytes: 0, compaction_rows: 3 };

pub(super) fn decide(format: u32) -> Request {
    Request::ClusterVersion(ClusterVersion { version: "3.7.0".into(), format, writer: "x".into() })
}

/// A put of a small value, of one that compresses or does not, or of a key that is longer.
fn put_kind(key: u8, kind: u8) -> Request {
    let (name, value) = match kind {
        0 => (1, vec![key]),
        1 => (1, vec![key; 5000]),
        2 => (1, (0..70).flat_map(|at| Sha256::digest([key, at])).collect()),
        3 => (12_000, vec![key; 13_000]),
        _ => (33_000, vec![key; 3000]),
    };
    let key = key.to_string().repeat(name).into();
    let value = value.into();
    Request::Put(PutRequest { key, value, prev_kv: true, ..PutRequest::default() })
}

fn rows(engine: &dyn Engine, family: Family) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    engine.scan(family, &[], None, &mut |key, row| {
        rows.push((key.to_vec(), row.to_vec()));
        ControlFlow::Continue(())
    });
    rows
}

pub(super) fn seen(reader: &Reader) -> impl PartialEq + use<> {
    let from = Revision(reader.compact_revision().max(1));
    let ranges =
        [("\0", "\0"), ("1", "3")].map(|(key, end)| KeyRange::new(&key.into(), &end.into()));
    let held = reader.retain_history(from.0).unwrap();
    let histories =
        ranges.map(|it| (reader.history(&it, from, 9000), held.read_events(&it, from.0, 30_000)));
    (reader.range(&everything()), reader.hash_kv(0), histories)
}

fn received(reader: &Reader, engine: Arc<dyn Engine>) -> Store {
    let mut stream = Vec::new();
    reader.write_stream(&mut stream).unwrap();
    Store::import_stream(&*engine, &*stream, ClusterId(1)).unwrap();
    Store::open(engine, &UNCACHED).unwrap()
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(64))]

    #[test]
    fn a_store_that_converts_equals_one_that_does_not(
        steps in prop::collection::vec((0..14u8, 0..5u8), 1..60),
        format in SPLIT_ROWS_FORMAT..=COMPRESSED_STREAM_FORMAT,
    ) {
        let [mut whole, mut split] = [(); 2].map(|()| Fixture::new(&UNCACHED));
        for (kind, key) in steps.into_iter().chain([(7, 0)]) {
            let request = match kind {
                0..5 => Some(put_kind(key, kind)),
                5 => Some(delete(&key.to_string())),
                // As in etcd, the hash of a compaction to revision 0 would answer `hash_kv(0)`.
                6 => Some(compact(1.max(whole.store.reader().revision() - i64::from(key)))),
                7 => Some(decide(format)),
                _ => None,
            };
            if let Some(request) = request {
                let same = if kind == 7 { decide(SPLIT_ROWS_FORMAT - 1) } else { request.clone() };
                prop_assert!(whole.one(same) == split.one(request));
                split.engine.flush();
            } else if kind < 11 {
                split.store.reader().convert(3000);
            } else if kind < 13 {
                split.store.purge();
            } else {
                split.engine.crash();
                split.store = Store::open(split.engine.clone(), &UNCACHED).unwrap();
            }
            prop_assert!(seen(&whole.store.reader()) == seen(&split.store.reader()));
        }
        let [of_whole, of_split] = [&whole, &split].map(|it| it.store.reader());
        while whole.store.purge() | of_whole.convert(1) {}
        while split.store.purge() | of_split.convert(1) {}
        prop_assert!(rows(&*whole.engine, VALUES_FAMILY).is_empty());
        prop_assert_eq!(of_split.verify_files_and_values(&mut |_| true), Ok(()));
        let file = |reader: &Reader| reader.snapshot(|_| Vec::new()).unwrap();
        prop_assert!(file(&of_whole) == file(&of_split));
        let engine = Arc::new(Memory::new(ENGINE));
        let copy = received(&of_split, engine.clone()).reader();
        for family in [REVISIONS_FAMILY, VALUES_FAMILY] {
            prop_assert!(rows(&*engine, family) == rows(&*split.engine, family));
        }
        prop_assert_eq!(copy.stored_bytes(), of_split.stored_bytes());
        prop_assert_eq!(of_whole.sizes().in_use, of_split.sizes().in_use);
    }
}

fn filled(format: u32) -> Fixture {
    let mut fixture = Fixture::new(&UNCACHED);
    fixture.one(decide(format)).unwrap();
    fixture.apply((0..9).map(|count| put_kind(count % 4, 1 + count % 2)).collect());
    fixture
}

#[test]
fn a_stream_keeps_values_compressed_once_all_members_can_read_that() {
    let sizes = [SPLIT_ROWS_FORMAT, COMPRESSED_STREAM_FORMAT].map(|format| {
        let mut fixture = filled(format);
        let mut stream = Vec::new();
        fixture.apply((0..100).map(|key| put_kind(key, 1)).collect());
        let reader = fixture.store.reader();
        reader.write_stream(&mut stream).unwrap();
        let bytes = stream.len() as u64;
        // The estimate includes the size of etcd's empty file.
        assert!(bytes.abs_diff(reader.stream_bytes()) < 30_000, "{bytes} in format {format}");
        assert!(seen(&received(&reader, Arc::new(Memory::new(ENGINE))).reader()) == seen(&reader));
        bytes
    });
    assert!(10 * sizes[1] < sizes[0], "{sizes:?}");
}

#[test]
fn a_joined_row_that_is_cut_changed_or_too_long_is_refused() {
    let fixture = filled(COMPRESSED_STREAM_FORMAT);
    // A value that compresses, and one that does not.
    for key in [2, 3].map(revision_start_key) {
        let joined = [REVISIONS_FAMILY, VALUES_FAMILY]
            .map(|it| fixture.engine.get(it, &key).unwrap())
            .concat();
        let put = |joined: &[u8], bytes_max| {
            let mut batch = Batch::default();
            let row = import_stub_and_value(&key, joined, bytes_max, &mut batch);
            assert_eq!(batch.is_empty(), row.is_none());
            row
        };
        let row = put(&joined, u64::MAX).unwrap();
        assert_eq!(put(&joined, row.len() as u64 - 1), None);
        for at in 0..joined.len() {
            assert_eq!(put(&joined[..at], u64::MAX), None, "cut at {at}");
            let mut changed = joined.clone();
            changed[at] ^= 0x40;
            // LZ4 has several encodings of the same bytes.
            assert!(put(&changed, u64::MAX).is_none_or(|it| it == row), "changed at {at}");
        }
    }
}

#[test]
fn an_index_a_purge_and_a_hash_need_no_value() {
    let hashes = |mut fixture: Fixture| {
        let mut batch = Batch::default();
        batch.delete_range(VALUES_FAMILY, &[], &[0xff]);
        fixture.engine.write(batch);
        fixture.store = Store::open(fixture.engine.clone(), &UNCACHED).unwrap();
        fixture.apply(vec![put("1", "small"), delete("2"), compact(8)]);
        while fixture.store.purge() {}
        let reader = fixture.store.reader();
        (reader.compaction_hashes(), reader.hash_kv(0), reader.sizes())
    };
    assert_eq!(rows(&*filled(SPLIT_ROWS_FORMAT).engine, VALUES_FAMILY).len(), 9);
    assert_eq!(hashes(filled(SPLIT_ROWS_FORMAT)), hashes(filled(SPLIT_ROWS_FORMAT - 1)));
}

#[test]
fn a_scrub_finds_a_stub_and_a_value_that_differ() {
    // Both lengths, the checksum and the key of a stub; the length and the bytes of a value.
    let places = [
        (REVISIONS_FAMILY, 4),
        (REVISIONS_FAMILY, 8),
        (REVISIONS_FAMILY, 12),
        (REVISIONS_FAMILY, 15),
        (VALUES_FAMILY, 0),
        (VALUES_FAMILY, 9),
    ];
    for (main, place) in [2, 3].into_iter().flat_map(|main| (0..7).map(move |at| (main, at))) {
        let fixture = filled(SPLIT_ROWS_FORMAT);
        let key = revision_start_key(main);
        let mut batch = Batch::default();
        if let Some(&(family, at)) = places.get(place) {
            let mut row = fixture.engine.get(family, &key).unwrap().to_vec();
            row[at] ^= 0x40;
            batch.put(family, &key, &row);
        } else {
            batch.delete(VALUES_FAMILY, &key);
        }
        fixture.engine.write(batch);
        let flaw = ScrubError::Damaged(format!("a value of revision {main} is not intact"));
        assert_eq!(
            fixture.store.reader().verify_files_and_values(&mut |_| true),
            Err(flaw),
            "{place}"
        );
    }
}

#[test]
fn each_step_of_a_conversion_frees_the_space_of_its_rows() {
    let mut old = Fixture::new(&UNCACHED);
    let folder = tempfile::tempdir().unwrap();
    old.apply((0..80).map(|key| put(&key.to_string(), &"v".repeat(100_000))).collect());
    let engine = Arc::new(Rocks::open(folder.path(), ENGINE).unwrap());
    let expected = old.store.reader().range(&everything());
    old.store = received(&old.store.reader(), engine.clone());
    old.one(decide(SPLIT_ROWS_FORMAT)).unwrap();
    let reader = old.store.reader();
    for left in [6_000_000, 4_000_000, 2_000_000, 0] {
        assert_eq!(reader.convert(2_000_000), 0 < left);
        let sizes = [reader.stored_bytes(), engine.disk_bytes()];
        assert!(sizes.iter().all(|it| (left..left + 1_000_000).contains(it)), "{sizes:?}");
        assert!(reader.range(&everything()) == expected);
    }
}

#[test]
fn a_snapshot_of_split_rows_ends_soon_after_its_pace() {
    let mut fixture = filled(SPLIT_ROWS_FORMAT);
    let value =
        String::from_iter((0..1600u32).map(|at| hex::encode(Sha256::digest(at.to_be_bytes()))));
    fixture.apply((0..300).map(|key| put(&key.to_string(), &value)).collect());
    let calls = AtomicUsize::new(0);
    let mut file = Vec::new();
    let reader =
        fixture.store.reader().paced(Arc::new(move || calls.fetch_add(1, Ordering::Relaxed) < 2));
    reader.scheduled_snapshot(false, &mut |_, write| assert!(write(&mut file).is_err()));
    assert!((1 << 20..12 << 20).contains(&file.len()), "{}", file.len());
}
