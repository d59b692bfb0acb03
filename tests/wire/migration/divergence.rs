//! Members of a mixed cluster whose stores differ, or could.

use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

use super::api::{ask, get, put};
use super::commands::{Migrate, assert_start_refused};
use super::files::{path, replace_in_database, unchanged_by};
use super::members::{add_learner, id, member, promote, remove, serve, start, swap};
use super::state::{assert_agree, compact};
use crate::support::server::{Program, Server};

#[test]
fn a_kat_member_that_differs_exits_and_must_be_replaced() {
    let mut cluster = start(Program::Etcd, 3, |builder| builder);
    ask(&cluster[0], "a key is written", |api| api.write("key", "the true value"));
    assert_agree(cluster.iter(), "at the start");
    let mut diverged = cluster.remove(2);
    let (lost, setup) = (id(&diverged), diverged.setup().clone());
    diverged.terminate();
    replace_in_database(&setup, "the true value", "a forged value");
    diverged.spawn_again_as(Program::Kat);
    assert!(diverged.end().code().is_some_and(|code| code != 0));
    assert_eq!(diverged.line("migration_diverged")["event"], "migration_diverged");
    assert!(path(&setup, "diverged").exists());
    assert_start_refused(&setup, "fatal");
    unchanged_by(&setup, || Migrate::back(&setup).refused("error"));

    // No alarm stops the others.
    ask(&cluster[0], "the others write", |api| api.write("other", "value"));
    remove(&cluster[0], lost);
    let (new_id, builder) = add_learner(&cluster[0], &cluster, member(Program::Kat));
    cluster.push(serve(&builder, Program::Kat));
    promote(&cluster[0], new_id);
    assert_agree(cluster.iter(), "after the replacement");
}

/// Sends a txn that puts a key and reads a compacted revision, and returns which members have the
/// key afterwards.
fn put_beside_a_failing_range(asked: &Server, members: &[Server], key: &str) -> Vec<bool> {
    let range = RangeRequest { revision: 2, ..get("key") };
    let requests = [Request::RequestPut(put(key, "value")), Request::RequestRange(range)];
    let success = requests.map(|request| RequestOp { request: Some(request) }).to_vec();
    let txn = TxnRequest { success, ..Default::default() };
    let refused = ask(asked, "the txn is sent", |api| Ok(api.txn(txn.clone()))).unwrap_err();
    assert!(refused.message().ends_with("has been compacted"), "{refused}");
    members.iter().map(|member| ask(member, key, |api| api.read(key)).is_some()).collect()
}

versions!(a_txn_with_a_failing_range_is_applied_as_by_etcd: etcd_3_7, etcd_3_6, etcd_3_5);
/// Up to 3.6, only the member that was asked checks the ranges of a txn; the others write.
fn a_txn_with_a_failing_range_is_applied_as_by_etcd(stock: Program) {
    let mut cluster = start(stock, 3, |builder| builder);
    let write = || ask(&cluster[0], "a key is written", |api| api.write("key", "value"));
    let revisions = [write(), write(), write()];
    compact(&cluster[0], revisions[1]);
    swap(&mut cluster[0], Program::Kat);
    cluster[0].wait_for("migration_hash_equal");

    assert_eq!(put_beside_a_failing_range(&cluster[0], &cluster, "at kat"), [false; 3]);
    assert_agree(cluster.iter(), "after the txn at kat");
    let is_made = stock != Program::Etcd;
    let found = put_beside_a_failing_range(&cluster[1], &cluster, "at etcd");
    assert_eq!(found, [is_made, false, is_made]);
    assert_agree([&cluster[2], &cluster[0]], "after the txn at etcd");
}
