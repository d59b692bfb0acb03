//! Which keys take the most space.

use std::ops::ControlFlow;
use std::sync::Arc;

use proptest::prelude::*;

use super::corners::{Fixture, compact, delete, put};
use crate::engine::{Engine as _, Memory};
use crate::store::rows::stored::StoredRow;
use crate::store::schema::{REVISIONS_FAMILY, ROW_OVERHEAD_BYTES};
use crate::store::{ENGINE, Growth, Options, PrefixRow, RangeSize, SizeSample, Store, key_text};
use kat_proto::ids::ClusterId;

/// The largest prefixes of a store with these keys, each with so many bytes.
fn largest(keys: &[(&str, usize)]) -> Vec<String> {
    let mut fixture = Fixture::new(&Options::default());
    fixture.apply(keys.iter().map(|(key, bytes)| put(key, &"v".repeat(*bytes))).collect());
    fixture.one(put("gone", &"v".repeat(9000))).unwrap();
    fixture.one(delete("gone")).unwrap();
    let found = fixture.store.reader().usage().largest;
    assert!(found.is_sorted_by(|a, b| a.bytes >= b.bytes), "{found:?}");
    found.iter().map(|it| String::from_utf8_lossy(&it.prefix).into_owned()).collect()
}

#[test]
fn the_largest_prefixes_are_as_long_as_is_of_use() {
    assert!(largest(&[]).is_empty());
    let objects = [
        ("/registry/events/a/1", 900),
        ("/registry/events/b/1", 900),
        ("/registry/leases/a/1", 10),
        ("/registry/pods/a/1", 1000),
        ("/registry/version", 1),
    ];
    let kinds = ["/registry/events/", "/registry/pods/", "/registry/leases/"];
    assert_eq!(largest(&objects), kinds);
    // No single key is worth a mention.
    let keys: Vec<_> = (0..3000).map(|count| format!("big/{count:04}")).collect();
    let mut keys: Vec<_> = keys.iter().map(|key| (key.as_str(), 10)).collect();
    keys.push(("small", 1));
    assert_eq!(largest(&keys), ["big/", "small"]);
    assert_eq!(largest(&[("one", 1000), ("two/x", 10)]), ["one", "two/"]);
}

#[test]
fn the_history_is_measured_apart_from_the_live_keys() {
    let usage = |write: &dyn Fn(&mut Fixture, usize)| {
        let mut fixture = Fixture::new(&Options::default());
        fixture.one(put("/billing/data", &"v".repeat(9000))).unwrap();
        (0..600).for_each(|round| write(&mut fixture, round));
        let usage = fixture.store.reader().usage();
        let prefix = String::from_utf8_lossy(&usage.history_prefix).into_owned();
        (usage.history_bytes > 5 * usage.live_bytes, prefix)
    };
    let value = "v".repeat(500);
    let overwrites = usage(&|fixture, _| {
        fixture.one(put("/ci/state", &value)).unwrap();
        fixture.one(put("/leader", "a")).unwrap();
    });
    assert_eq!(overwrites, (true, "/ci/state".to_owned()));
    let queue = usage(&|fixture, round| {
        fixture.one(put(&format!("/jobs/{round}"), &value)).unwrap();
        fixture.one(delete(&format!("/jobs/{round}"))).unwrap();
    });
    assert_eq!(queue, (true, "/jobs/".to_owned()));
    let spread = usage(&|fixture, round| {
        fixture.one(put(&format!("/{}", round % 7), &value)).unwrap();
    });
    assert_eq!(spread, (true, String::new()));
    let live = usage(&|fixture, round| {
        fixture.one(put(&format!("/users/{round}"), &value)).unwrap();
    });
    assert_eq!(live, (false, String::new()));
}

/// The key of each row in the engine, its bytes, and whether it is live.
fn scan(fixture: &Fixture) -> Vec<(Vec<u8>, u64, bool)> {
    let mut rows = Vec::new();
    fixture.engine.scan(REVISIONS_FAMILY, &[], None, &mut |key, row| {
        let (version, row) = StoredRow::parse_with_version(key, row);
        rows.push((
            row.body.key.to_vec(),
            (ROW_OVERHEAD_BYTES + row.uncompressed_len()) as u64,
            !version.deleted,
        ));
        ControlFlow::Continue(())
    });
    let mut newer = std::collections::BTreeSet::new();
    rows.iter_mut().rev().for_each(|(key, _, is_live)| *is_live &= newer.insert(key.clone()));
    rows
}

/// Compares the listing of a prefix with a scan, and those of all its groups.
fn check_listing(store: &Store, scanned: &[(Vec<u8>, u64, bool)], prefix: &[u8]) {
    let listing = store.reader().list_prefixes(prefix);
    for row in listing.rows.iter().chain([&listing.total]) {
        let mut sums = RangeSize::default();
        for (key, bytes, is_live) in scanned {
            if *key == row.prefix || !row.is_key && key.starts_with(&row.prefix) {
                sums.keys += u64::from(*is_live);
                *(if *is_live { &mut sums.live } else { &mut sums.history }) += bytes;
            }
        }
        assert_eq!(row.sums, sums, "{}", key_text(&row.prefix));
    }
    let listed: u64 = listing.rows.iter().map(|row| row.sums.bytes()).sum();
    assert_eq!((listed, listing.is_complete), (listing.total.sums.bytes(), true));
    for row in listing.rows.iter().filter(|row| !row.is_key) {
        assert!(row.prefix.len() > prefix.len());
        check_listing(store, scanned, &row.prefix);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Entry(Vec<(String, Option<usize>)>),
    Compact(u8),
    Purge,
    Restart,
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    let parts = ["/registry/", "a", "b.io/", "/", ":", "-", "1"];
    let key = prop::collection::vec(prop::sample::select(parts.to_vec()), 1..5);
    let change = (key.prop_map(|parts| parts.concat()), prop::option::weighted(0.7, 0..300_usize));
    prop_oneof![
        5 => prop::collection::vec(change, 1..60).prop_map(Step::Entry),
        2 => any::<u8>().prop_map(Step::Compact),
        2 => Just(Step::Purge),
        1 => Just(Step::Restart),
        1 => Just(Step::Snapshot),
    ]
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(24))]

    #[test]
    fn every_listing_equals_a_full_scan(steps in prop::collection::vec(step(), 1..30)) {
        let options = Options { compaction_rows: 40, ..Options::default() };
        let mut fixture = Fixture::new(&options);
        for step in steps {
            let reader = fixture.store.reader();
            match step {
                Step::Entry(changes) => {
                    let request = |(key, bytes): (String, Option<usize>)| match bytes {
                        Some(bytes) => put(&key, &"v".repeat(bytes)),
                        None => delete(&key),
                    };
                    fixture.apply(changes.into_iter().map(request).collect());
                }
                Step::Compact(back) => {
                    fixture.one(compact(reader.revision() - i64::from(back / 4))).ok();
                }
                Step::Purge => drop(fixture.store.purge()),
                Step::Restart => {
                    fixture.store = Store::open(fixture.engine.clone(), &options).unwrap();
                }
                Step::Snapshot => {
                    let mut stream = Vec::new();
                    let engine = Arc::new(Memory::new(ENGINE));
                    reader.write_stream(&mut stream).unwrap();
                    Store::import_stream(&*engine, &*stream, ClusterId(1)).unwrap();
                    let store = Store::open(engine.clone(), &options).unwrap();
                    fixture = Fixture { engine, store };
                }
            }
        }
        while fixture.store.purge() {}
        check_listing(&fixture.store, &scan(&fixture), &[]);
    }
}

#[test]
fn large_groups_and_long_histories_are_found_among_very_many() {
    let mut fixture = Fixture::new(&Options::default());
    for _ in 0..2 {
        fixture.apply((0..5000).map(|user| put(&format!("/users/{user:04}/name"), "v")).collect());
    }
    fixture.apply((0..40).map(|photo| put(&format!("/users/4321/{photo}"), "v")).collect());
    fixture.apply((0..30).map(|_| put("/users/4500/name", "v")).collect());
    let reader = fixture.store.reader();
    let listing = reader.list_prefixes(b"/users/");
    let first = listing.rows.iter().take(2).map(|row| (key_text(&row.prefix), row.sums.keys));
    assert_eq!(
        Vec::from_iter(first),
        [("/users/4321/".to_owned(), 41), ("/users/4500/".to_owned(), 1)]
    );
    assert!(!listing.is_complete && listing.rows.len() <= 2049);
    let long = reader.long_histories(&[]).into_iter().map(|it| (key_text(&it.key), it.versions));
    assert_eq!(Vec::from_iter(long), [("/users/4500/name".to_owned(), 31)]);
}

#[test]
fn growth_is_exact_for_groups_and_estimated_within_them() {
    let mut fixture = Fixture::new(&Options::default());
    fixture.apply((0..5000).map(|job| put(&format!("/jobs/{job:04}/log"), "v")).collect());
    let reader = fixture.store.reader();
    let sample = SizeSample::of(&reader);
    let row = |prefix: &str| -> PrefixRow { reader.list_prefixes(prefix.as_bytes()).total };
    let before = row("/jobs/").sums.bytes();
    fixture.apply(vec![put("/jobs/3333/more", &"v".repeat(90_000)), put("/new/a", "v")]);
    let exact = |bytes: u64| Growth { bytes: bytes.cast_signed(), is_estimate: false };
    assert_eq!(sample.growth(&row("/jobs/")), exact(row("/jobs/").sums.bytes() - before));
    assert_eq!(sample.growth(&row("/new/")), exact(row("/new/").sums.bytes()));
    let estimate = sample.growth(&row("/jobs/3333/"));
    assert!(estimate.is_estimate && (85_000..91_000).contains(&estimate.bytes), "{estimate:?}");
    assert_eq!(sample.growth(&row("/jobs/4444/")).bytes, 0);
}
