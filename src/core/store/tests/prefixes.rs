//! Which keys take the most space.

use super::corners::{Fixture, delete, put};
use crate::store::Options;

/// The largest prefixes of a store with these keys, each with so many bytes.
fn largest(keys: &[(&str, usize)]) -> Vec<String> {
    let mut fixture = Fixture::new(&Options::default());
    fixture.apply(keys.iter().map(|(key, bytes)| put(key, &"v".repeat(*bytes))).collect());
    fixture.one(put("gone", &"v".repeat(9000))).unwrap();
    fixture.one(delete("gone")).unwrap();
    let found = fixture.store.reader().largest_prefixes();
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
    assert_eq!(largest(&[("one", 1000), ("two/x", 10)]), ["one", "two/x"]);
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
