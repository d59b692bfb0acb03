//! The quotas of prefixes, and the decisions of `auto`.

use super::corners::{Fixture, compact, delete, put};
use crate::store::{Options, Request, key_text};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{RequestOp, TxnRequest};

const STORE_QUOTA: i64 = 1_000_000;

fn fixture(quotas: &str) -> Fixture {
    let fixture = Fixture::new(&Options { quota_bytes: STORE_QUOTA, ..Options::default() });
    fixture.store.reader().set_prefix_quotas(quotas.parse().unwrap());
    fixture
}

/// Writes a key as a member does; false if a quota of a prefix refuses it.
fn write(fixture: &mut Fixture, key: &str, bytes: usize) -> bool {
    let request = put(key, &"v".repeat(bytes));
    let reader = fixture.store.reader();
    if reader.may_exceed_prefix_quota(&request).is_some() {
        return false;
    }
    assert!(!reader.exceeds_quota(&request), "{key} would raise NOSPACE");
    fixture.one(request).is_ok()
}

/// Creates up to so many keys of 1,000 bytes, and returns how many were taken.
fn fill(fixture: &mut Fixture, prefix: &str, keys: usize) -> usize {
    (0..keys).take_while(|key| write(fixture, &format!("{prefix}{key}"), 1000)).count()
}

fn closed(fixture: &Fixture) -> Vec<String> {
    let quotas = fixture.store.reader().prefix_quotas();
    quotas.iter().filter(|it| it.is_closed()).map(|it| key_text(&it.prefix)).collect()
}

fn percent(fixture: &Fixture) -> i64 {
    fixture.store.reader().sizes().in_use * 100 / STORE_QUOTA
}

#[test]
fn a_full_prefix_takes_updates_up_to_a_quarter_more_and_opens_with_a_deletion() {
    let mut fixture = fixture("/a/=10KB");
    assert_eq!((fill(&mut fixture, "/a/", 99), fill(&mut fixture, "/ab/", 99)), (10, 99));
    assert_eq!(closed(&fixture), ["/a/"]);
    assert!(write(&mut fixture, "/a/0", 2900) && !write(&mut fixture, "/a/1", 1200));
    // A lower quota still lets updates pass that add nothing.
    fixture.store.reader().set_prefix_quotas("/a/=9KB".parse().unwrap());
    assert!((0..200).all(|_| write(&mut fixture, "/a/1", 1000)));
    fixture.apply(vec![delete("/a/0"), delete("/a/1")]);
    assert!(closed(&fixture).is_empty());
    assert!(!write(&mut fixture, "/a/large", 9000) && write(&mut fixture, "/a/small", 10));
}

#[test]
fn a_refusal_advises_deletions_only_if_they_make_room() {
    let mut fixture = fixture("/a/=10KB");
    assert!(write(&mut fixture, "/a/0", 9000));
    for (bytes, advice) in [(9000, "delete keys below it"), (20_000, "raise its quota")] {
        let request = put("/a/1", &"v".repeat(bytes));
        let refusal = fixture.store.reader().may_exceed_prefix_quota(&request).unwrap();
        assert!(refusal.to_string().ends_with(advice), "{refusal}");
    }
}

#[test]
fn a_txn_is_refused_only_for_the_branch_that_it_takes() {
    let reader = fixture("/a/=0").store.reader();
    let Request::Put(create) = put("/a/new", "") else { unreachable!() };
    let ops = |op| vec![RequestOp { request: Some(op) }];
    let nested =
        ops(Op::RequestTxn(TxnRequest { success: ops(Op::RequestPut(create)), ..<_>::default() }));
    let taken = TxnRequest { success: nested.clone(), ..TxnRequest::default() };
    let refusal = reader.txn_exceeds_prefix_quota(&taken).unwrap().to_string();
    assert!(refusal.contains("/a/ holds 0B of 0B"), "{refusal}");
    let not_taken = TxnRequest { failure: nested, ..TxnRequest::default() };
    assert_eq!(reader.txn_exceeds_prefix_quota(&not_taken), None);
    assert!(reader.may_exceed_prefix_quota(&Request::Txn(not_taken)).is_some());
}

#[test]
fn auto_closes_the_prefix_that_grows_and_not_a_larger_one_that_rests() {
    let mut fixture = fixture("auto");
    let runaway = "/registry/a.io/reports/";
    assert_eq!(fill(&mut fixture, "/registry/pods/default/", 420), 420);
    let taken = fill(&mut fixture, &format!("{runaway}default/"), 999);
    assert_eq!((closed(&fixture), percent(&fixture)), (vec![format!("{runaway}default/")], 85));
    assert!(write(&mut fixture, "/registry/pods/default/new", 5000));
    assert!(write(&mut fixture, &format!("{runaway}default/0"), 1000));
    for key in 0..taken {
        fixture.one(delete(&format!("{runaway}default/{key}"))).unwrap();
    }
    assert_eq!(closed(&fixture), [""; 0]);
    // The history still fills the store, so a writer that goes on is stopped again.
    let again = fill(&mut fixture, &format!("{runaway}other/"), 999);
    assert!((10..30).contains(&again), "{again}");
    fixture.one(compact(fixture.store.reader().revision())).unwrap();
    while fixture.store.purge() {}
    assert!(closed(&fixture).is_empty());
}

#[test]
fn auto_stops_updates_before_their_history_raises_the_alarm() {
    let mut fixture = fixture("auto");
    while write(&mut fixture, "/app/locks/a", 1000) {}
    assert_eq!((closed(&fixture), percent(&fixture)), (vec!["/app/locks/".to_owned()], 95));
    assert!(write(&mut fixture, "/app/users/a", 1000));
}

#[test]
fn auto_stops_a_client_that_creates_and_deletes_until_a_compaction() {
    for kept in [0, 3] {
        let mut fixture = fixture("auto");
        for key in 3..1500 {
            write(&mut fixture, &format!("/jobs/{key}"), 1000);
            fixture.one(delete(&format!("/jobs/{}", key - kept))).unwrap();
        }
        assert_eq!((closed(&fixture), percent(&fixture)), (vec!["/jobs/".to_owned()], 95));
        fixture.one(compact(fixture.store.reader().revision())).unwrap();
        while fixture.store.purge() {}
        assert!(write(&mut fixture, "/jobs/next", 1000));
    }
}

#[test]
fn auto_stops_updates_before_deletions_also_in_a_prefix_that_it_has_opened() {
    let mut fixture = fixture("auto");
    assert_eq!(fill(&mut fixture, "/old/", 480), 480);
    let taken = fill(&mut fixture, "/jobs/", 999);
    // As Kubernetes deletes an object with a finalizer.
    let deleted = (0..taken).map(|key| format!("/jobs/{key}"));
    let deleted = deleted
        .take_while(|key| write(&mut fixture, key, 1000) && fixture.one(delete(key)).is_ok());
    assert!((taken / 4..taken).contains(&deleted.count()));
    assert_eq!((closed(&fixture), percent(&fixture)), (vec!["/jobs/".to_owned()], 95));
}

#[test]
fn leases_are_written_below_a_closed_etcd_prefix() {
    for root in ["/clusters/a/", "/k/a/b/"] {
        let mut fixture = fixture("auto");
        assert!(write(&mut fixture, &format!("{root}namespaces/kube-system"), 10));
        assert!(fill(&mut fixture, root, 999) < 999);
        assert!(!write(&mut fixture, &format!("{root}secrets/a"), 10));
        for leases in ["leases", "masterleases", "peerserverleases"] {
            assert!(write(&mut fixture, &format!("{root}{leases}/a"), 10), "{root}{leases}");
        }
    }
}

#[test]
fn auto_spares_only_the_leases_of_kubernetes_and_the_agent() {
    for prefix in ["/registry/leases/kube-node-lease/", "/kat/nodes/"] {
        let mut fixture = fixture("auto");
        assert_eq!(fill(&mut fixture, prefix, 850), 850);
        assert!(percent(&fixture) > 88 && closed(&fixture).is_empty());
    }
    for prefix in ["/registry/pods/leases/", "/dhcp/leases/", "/a/b/leases/", "/katalog/"] {
        assert!(fill(&mut fixture("auto"), prefix, 850) < 850, "{prefix}");
    }
}

/// In the names of the new keys, `#` is a counter, and `%` cycles through ten values.
#[test]
fn auto_closes_what_grows_at_the_depth_where_it_grows() {
    for (resting, growing, expected) in [
        ("/registry/pods/a/", "/registry/events/a/#", "/registry/events/a/"),
        ("/registry/pods/a/", "/registry/events/n%/#", "/registry/events/"),
        ("/registry/pods/a/", "/registry/pods/ci/job-#", "/registry/pods/ci/"),
        ("/org/eu/prod/7/users/", "/org/eu/prod/7/logs/#", "/org/eu/prod/7/logs/"),
        ("/app/users/", "/app/jobs/#/log", "/app/jobs/"),
        ("/app/user-", "/app/job-#", "/app/job-"),
        ("app:user:", "app:session:#", "app:session:"),
        ("user", "job#", "job"),
        ("/t/c/", "/t/a/# /t/b/#", "/t/a/ /t/b/"),
        ("/z/", "/a/# /b/# /c/#", "/a/ /b/ /c/"),
    ] {
        for (keys, bytes) in [(300, 700), (600, 9000), (770, 700)] {
            let mut fixture = fixture("auto");
            assert_eq!(fill(&mut fixture, resting, keys), keys);
            for count in 0.. {
                let names = growing.replace('#', &count.to_string());
                let names = names.replace('%', &(count % 10).to_string());
                if names.split(' ').filter(|key| write(&mut fixture, key, bytes)).count() == 0 {
                    break;
                }
                assert!(count % 4 != 0 || write(&mut fixture, &format!("{resting}1"), 1000));
            }
            let mut closed = closed(&fixture);
            closed.sort();
            assert_eq!(closed.join(" "), expected, "{growing} of {bytes} beside {keys} keys");
        }
    }
}

#[test]
fn auto_closes_the_parent_of_a_writer_that_moves_on() {
    let mut fixture = fixture("auto");
    for run in 0..9 {
        fill(&mut fixture, &format!("/ci/runs/{run}/"), 999);
    }
    assert_eq!(closed(&fixture), ["/ci/runs/"]);
}

#[test]
fn auto_blames_updates_only_if_no_compaction_frees_their_history() {
    for (compacts, expected) in [(true, "/reports/"), (false, "/state/")] {
        let mut fixture = fixture("auto");
        assert_eq!(fill(&mut fixture, "/old/", 600), 600);
        let mut count = 0;
        while write(&mut fixture, &format!("/reports/{count}"), 500)
            && write(&mut fixture, "/state/a", 3000)
        {
            count += 1;
            if compacts && count % 10 == 0 {
                fixture.one(compact(fixture.store.reader().revision())).unwrap();
                while fixture.store.purge() {}
            }
        }
        assert_eq!(closed(&fixture), [expected]);
    }
}

#[test]
fn auto_stops_several_hot_keys_and_the_runner_up_of_the_leases_before_the_alarm() {
    let loads: [fn(usize) -> String; 3] = [
        |at| format!("/registry/configmaps/ns{}/{}", at % 3, ["a", "b", "c"][at / 3 % 3]),
        |at| format!("/{}/state", ["a", "b", "c", "d", "e", "f"][at % 6]),
        |at| format!("/registry/{}/a/{}", if at % 9 < 5 { "leases" } else { "events" }, at % 18),
    ];
    for key in loads {
        let mut fixture = fixture("auto");
        let is_stopped = (0..2000).any(|round| {
            let taken =
                (0..9).map(|at| key(9 * round + at)).filter(|it| write(&mut fixture, it, 300));
            taken.filter(|key| !key.contains("leases")).count() == 0
        });
        assert!(is_stopped && percent(&fixture) < 100, "{:?}", closed(&fixture));
        assert!(write(&mut fixture, "/registry/pods/a/1", 10));
    }
}

#[test]
fn quotas_outlast_a_snapshot() {
    let mut newer = fixture("");
    let mut fixture = fixture("/a/=1KB");
    assert_eq!(fill(&mut newer, "/a/", 2), 2);
    fixture.store.replace(newer.store);
    assert_eq!(closed(&fixture), ["/a/"]);
}
