//! Entries to which the releases of etcd give different results.

use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::{self as pb, RequestOp, TxnRequest};
use prost::Message as _;

use super::OLDER;
use super::api::{Api, PASSWORD, ask, get, or_done, put, retry};
use super::commands::{Migrate, assert_takeover_refused};
use super::members::{lead, serve, start, start_alone, swap};
use super::state::{assert_agree, compact, enable_auth};
use super::wal::Wal;
use crate::cluster::READY;
use crate::support::server::Program;

/// The field of a txn in an `InternalRaftRequest`.
const TXN: u32 = 6;

fn txn(requests: Vec<Request>) -> TxnRequest {
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    TxnRequest { success, ..Default::default() }
}

/// A put that needs no permission before etcd 3.5.28.
fn nested_put() -> TxnRequest {
    txn(vec![Request::RequestTxn(txn(vec![Request::RequestPut(put("forbidden", "value"))]))])
}

versions!(a_member_that_lags_gets_the_result_of_the_others: etcd_3_5, etcd_3_4);
fn a_member_that_lags_gets_the_result_of_the_others(stock: Program) {
    let mut cluster = start(stock, 3, |builder| builder);
    enable_auth(&cluster[1]);
    lead(&cluster[1], cluster.iter());
    assert_agree(cluster.iter(), "at the start");
    cluster[0].terminate();
    retry("the txn is applied or denied", || {
        let alice = Api::log_in(&cluster[1].endpoint(), "alice", PASSWORD)?;
        or_done(alice.txn(nested_put()), "permission denied")
    });
    let expected = ask(&cluster[2], "the result is read", |api| api.read("forbidden"));
    cluster[2].terminate();
    cluster[1].terminate();
    cluster.iter_mut().for_each(|member| member.spawn_again_as(Program::Kat));
    cluster.iter_mut().for_each(|member| drop(member.wait_for(READY)));
    cluster[0].wait_for("applied snapshot");
    assert_eq!(ask(&cluster[0], "the result is read", |api| api.read("forbidden")), expected);
    assert_agree(cluster.iter(), "after the swap");
}

#[test]
fn a_tail_whose_result_depends_on_the_release_is_refused_until_etcd_has_applied_it() {
    let mut etcd = start_alone(OLDER, &[]);
    enable_auth(&etcd);
    etcd.terminate();
    let setup = etcd.setup().clone();
    let mut wal = Wal::open(&setup);
    wal.append_request(TXN, &nested_put().encode_to_vec());
    wal.save();
    assert_takeover_refused(&setup, "depends on the release");

    let mut etcd = serve(&setup, OLDER);
    ask(&etcd, "a key is written", |api| api.write("any", "value"));
    etcd.terminate();
    Migrate::check(&setup).json();
}

versions!(kat_follows_an_upgrade_of_the_stock_members_while_it_leads: etcd_3_6);
fn kat_follows_an_upgrade_of_the_stock_members_while_it_leads(stock: Program) {
    let mut cluster = start(stock, 3, |builder| builder);
    swap(&mut cluster[0], Program::Kat);
    lead(&cluster[0], cluster.iter());
    for member in &mut cluster[1..] {
        member.terminate();
        member.spawn_again_as(Program::Etcd);
        member.wait_for(READY);
    }
    cluster[0].wait_for("migration_release");
    let write = || ask(&cluster[1], "a key is written", |api| api.write("old", "value"));
    compact(&cluster[1], [write(), write(), write()][1]);
    let range = Request::RequestRange(pb::RangeRequest { revision: 2, ..get("old") });
    let request = txn(vec![Request::RequestPut(put("key", "refused")), range]);
    ask(&cluster[1], "the txn is refused", |api| or_done(api.txn(request.clone()), "compacted"));
    assert_agree(cluster.iter(), "after the txn");
}

versions!(a_permission_without_a_key_allows_nothing: etcd_3_4);
fn a_permission_without_a_key_allows_nothing(stock: Program) {
    let mut member = start_alone(stock, &[]);
    enable_auth(&member);
    let perm = Some(Permission { perm_type: 2, key: "".into(), range_end: "\0".into() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "own".into(), perm };
    ask(&member, "the permission is stored", |api| api.role_grant_permission(grant.clone()));
    member.terminate();
    swap(&mut member, Program::Kat);
    super::state::assert_permissions(&member, "alice");
}
