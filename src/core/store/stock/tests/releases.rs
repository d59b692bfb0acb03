//! Tests of the entries whose result depends on the release of etcd.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;

use super::applying::{apply, apply_entry, auth, open, ops};
use crate::store::permissions::{Access, MergedPermissions};
use crate::store::stock::{Release, WalReview, encode, encode_release_announcement};
use crate::store::{AccountChange, Caller, KeyRange, Options, Rejection, Request, Store};
use kat_proto::authpb::{Permission, UserAddOptions};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{self as pb};

/// Opens a store with authentication. `app` may write `app/`, and lease 1 has another key.
fn secured(version: &str) -> Store {
    let mut store = open(version);
    let options = Some(UserAddOptions { no_password: true });
    let mut requests = vec![
        Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 9, id: 1 }),
        Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 9, id: 2 }),
        Request::Put(pb::PutRequest { lease: 1, ..put("other") }),
        Request::Put(pb::PutRequest { lease: 2, ..put("app/leased") }),
    ];
    for name in ["root", "app"].map(str::to_owned) {
        let add = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
        requests.push(auth(AccountChange::UserAdd(add)));
        requests.push(auth(AccountChange::RoleAdd(pb::AuthRoleAddRequest { name })));
        requests.push(auth(AccountChange::UserGrantRole(grant)));
    }
    requests.extend([grant("app/", "app0"), auth(AccountChange::Enable(Default::default()))]);
    for request in requests {
        apply(&mut store, request).unwrap();
    }
    store
}

fn permission(key: &'static str, end: &'static str) -> Permission {
    Permission { perm_type: 1, key: key.into(), range_end: end.into() }
}

fn grant(key: &'static str, end: &'static str) -> Request {
    let name = "app".to_owned();
    let perm = Some(permission(key, end));
    auth(AccountChange::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm }))
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn txn(all: Vec<Op>) -> pb::TxnRequest {
    pb::TxnRequest { success: ops(all), ..Default::default() }
}

fn in_txn(put: pb::PutRequest) -> Request {
    Request::Txn(txn(vec![Op::RequestPut(put)]))
}

fn nested(key: &'static str) -> Request {
    Request::Txn(txn(vec![Op::RequestTxn(txn(vec![Op::RequestPut(put(key))]))]))
}

fn alarm(action: i32) -> Request {
    Request::Alarm(pb::AlarmRequest { action, member_id: 1, alarm: 1 })
}

fn caller(store: &Store, user: &str) -> Caller {
    Caller { user: user.to_owned(), auth_revision: store.reader().auth_revision(), is_agent: false }
}

fn entry(store: &Store, user: &str, request: Request) -> Vec<u8> {
    encode(&store.reader(), 9, &caller(store, user), request).unwrap()
}

#[test]
fn an_entry_gets_the_rules_of_the_announced_release_also_after_a_restart() {
    let range = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
    let ranged = Request::Txn(txn(vec![Op::RequestPut(put("app/k")), Op::RequestRange(range)]));
    let previous = in_txn(pb::PutRequest { prev_kv: true, ..put("app/k") });
    let leased = in_txn(pb::PutRequest { lease: 1, ..put("app/k") });
    let delete = pb::DeleteRangeRequest { key: "other".into(), ..Default::default() };
    // The cluster version, whether NOSPACE is on, the last release that writes, and the next.
    for (version, is_full, request, last, next) in [
        ("3.5.0", false, nested("other"), "3.5.27", "3.5.28"),
        ("3.5.0", false, nested("other"), "3.6.8", "3.6.9"),
        ("3.5.0", false, previous, "3.5.29", "3.5.30"),
        ("3.6.0", false, leased, "3.6.10", "3.6.11"),
        ("3.5.0", true, nested("app/k"), "3.5.32", "3.5.33"),
        ("3.7.0", true, nested("app/k"), "3.7.0", "3.7.1"),
        ("3.5.0", true, Request::DeleteRange(delete), "3.5.35", "3.5.36"),
        ("3.6.0", false, ranged, "3.6.18", "3.7.0"),
    ] {
        for (release, writes) in [(last, true), (next, false)] {
            let mut store = secured(version);
            apply(&mut store, alarm(is_full.into())).unwrap();
            apply_entry(&mut store, encode_release_announcement(9, Release::parse(release)))
                .unwrap();
            let engine = Arc::clone(&store.shared.engine);
            let mut store = Store::open(engine, &Options::default()).unwrap();
            assert!(store.reader().follows(Release::parse(release)));
            // A client of kat is refused beside any release.
            store.reader().check_safe_for_etcd(&caller(&store, "app"), &request).unwrap_err();
            let before = store.reader().revision();
            let entry = entry(&store, "app", request.clone());
            apply_entry(&mut store, entry).ok();
            assert_eq!(store.reader().revision() > before, writes, "{release}: {request:?}");
        }
    }
}

#[test]
fn an_old_release_counts_only_while_it_may_run() {
    let follows_old = |announced: &[Option<Release>], version| {
        let mut store = secured(version);
        for release in announced {
            apply_entry(&mut store, encode_release_announcement(9, *release)).unwrap();
        }
        let entry = entry(&store, "app", nested("other"));
        apply_entry(&mut store, entry).is_ok()
    };
    let old = Release::parse("3.5.16");
    assert!(follows_old(&[old], "3.5.0"));
    assert!(!follows_old(&[old, None], "3.5.0") && !follows_old(&[old], "3.6.0"));
    assert!(!follows_old(&[], "3.4.0"));
}

#[test]
fn a_review_finds_the_entries_that_depend_on_the_release() {
    let previous = || in_txn(pb::PutRequest { prev_kv: true, ..put("app/k") });
    let leased = |lease| in_txn(pb::PutRequest { lease, ..put("app/k") });
    let attach = Request::Put(pb::PutRequest { lease: 2, ..put("other") });
    // The last entry follows those of root; whether it may be sent, and be in the tail.
    for (version, before, user, request, expected) in [
        ("3.4.0", vec![], "app", previous(), (false, false)),
        ("3.7.0", vec![], "app", previous(), (true, true)),
        ("3.4.0", vec![], "root", previous(), (true, true)),
        ("3.6.0", vec![], "app", leased(1), (false, false)),
        ("3.6.0", vec![], "app", leased(2), (false, true)),
        ("3.6.0", vec![attach], "app", leased(2), (false, false)),
        ("3.5.0", vec![], "app", nested("app/k"), (true, true)),
        ("3.5.0", vec![], "", nested("other"), (false, false)),
        ("3.7.0", vec![alarm(1)], "root", nested("other"), (true, false)),
        ("3.7.0", vec![alarm(1), alarm(2)], "root", nested("other"), (true, true)),
        ("3.5.0", vec![], "root", grant("", "\0"), (false, false)),
        ("3.6.0", vec![], "root", grant("", "\0"), (false, true)),
    ] {
        let store = secured(version);
        let database = store.reader().export_for_etcd(|_| Vec::new()).unwrap();
        let mut review = WalReview::new(Cursor::new(database), Some(&version.to_owned())).unwrap();
        let data = Bytes::from(entry(&store, user, request.clone()));
        let may_be_sent = review.is_safe_to_replicate(&data);
        for request in before {
            assert!(review.review_next_entry(&entry(&store, "root", request).into()).unwrap());
        }
        let found = (may_be_sent, review.review_next_entry(&data).unwrap());
        assert_eq!(found, expected, "{version}, {user}: {request:?}");
    }
}

#[test]
fn a_permission_without_a_key_allows_nothing() {
    let stored = [permission("", "\0"), permission("", "z"), permission("z", "a")];
    let rights = MergedPermissions::from_permissions(stored.iter());
    for key in ["\0", "k", "z"] {
        assert!(
            !rights
                .allowed_keys(Access::Write)
                .contains_range(&KeyRange::new(&key.into(), &"".into()))
        );
    }
    // An entry of release 0.2.0 keeps its result.
    let in_log = rights.including_empty_key_grants().unwrap().allowed_keys(Access::Write);
    assert!(in_log.contains_range(&KeyRange::new(&"k".into(), &"".into())));
}

#[test]
fn an_empty_range_is_allowed_only_where_etcd_finds_its_permission() {
    let mut store = secured("3.7.0");
    for request in [grant("c", "d"), grant("e", "g")] {
        apply(&mut store, request).unwrap();
    }
    // The root of the tree is `c`. An end that is not after it hides `e`.
    for (end, is_allowed) in [("b", false), ("d", true)] {
        let delete =
            pb::DeleteRangeRequest { key: "f".into(), range_end: end.into(), prev_kv: false };
        let entry = entry(&store, "app", Request::DeleteRange(delete));
        let outcome = apply_entry(&mut store, entry);
        assert_eq!(!matches!(outcome, Err(Rejection::Denied(_))), is_allowed, "{end}");
    }
}
