//! Tests of how etcd's entries are applied, where that differs from kat's own.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use crate::engine::Memory;
use crate::store::stock::{
    EtcdMetadata, Limits, Roster, UnreadableEtcdData, begin_compatible, encode, subject,
};
use crate::store::{
    AccountChange, Caller, ENGINE, Genesis, Options, Rejection, Reply, Request, Store,
    append_command, begin_entry,
};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{self as pb};
use kat_proto::ids::{ClusterId, LogIndex, ProposalId, Term};
use kat_proto::kat::{etcd_log, log, peer};

fn member(id: u64, is_learner: bool) -> pb::Member {
    pb::Member { id, peer_ur_ls: vec![format!("http://{id}")], is_learner, ..Default::default() }
}

/// Opens a compatible store of a cluster version.
pub(super) fn open(version: &str) -> Store {
    let engine = Arc::new(Memory::new(ENGINE));
    let members = vec![member(1, false)];
    let genesis = Genesis { cluster: ClusterId(7), members, index: LogIndex(1), term: Term(1) };
    Store::found(&*engine, &genesis);
    begin_compatible(&*engine);
    let mut store = Store::open(engine, &Options::default()).unwrap();
    apply_entry(&mut store, v2("PUT", "/0/version", version)).unwrap();
    store
}

pub(super) fn v2(method: &str, path: &str, value: &str) -> Vec<u8> {
    let path = path.to_owned().into();
    let value = value.to_owned().into();
    let method = method.to_owned();
    etcd_log::V2Request { id: 1 << 40, method, path, value, ..Default::default() }.encode_to_vec()
}

pub(super) fn apply_entry(store: &mut Store, entry: Vec<u8>) -> Result<Reply, Rejection> {
    let index = LogIndex(store.reader().applied().0 + 1);
    store.apply(index, Term(1), &entry.into()).answers.remove(0).outcome
}

pub(super) fn apply(store: &mut Store, request: Request) -> Result<Reply, Rejection> {
    let entry = encode(&store.reader(), 9, &Caller::agent(), request).unwrap();
    apply_entry(store, entry)
}

pub(super) fn auth(change: AccountChange) -> Request {
    Request::Accounts(log::Accounts { change: Some(change) })
}

pub(super) fn ops(ops: Vec<Op>) -> Vec<pb::RequestOp> {
    ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect()
}

fn put(ignore_value: bool) -> Op {
    Op::RequestPut(pb::PutRequest { key: "k".into(), ignore_value, ..Default::default() })
}

#[test]
fn before_3_7_the_writes_of_a_txn_stand_if_only_its_range_fails() {
    let range = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
    let success = ops(vec![put(false), Op::RequestRange(range)]);
    let txn = Request::Txn(pb::TxnRequest { success, ..Default::default() });
    for (version, checked, rejection, revision) in [
        ("3.6.0", Err(Rejection::FutureRevision), Rejection::OutcomeUnknown, 2),
        ("3.7.0", Ok(()), Rejection::FutureRevision, 1),
    ] {
        let mut store = open(version);
        assert_eq!(store.reader().check_safe_for_etcd(&Caller::default(), &txn), checked);
        assert_eq!(apply(&mut store, txn.clone()), Err(rejection));
        assert_eq!(store.reader().revision(), revision);
    }
}

#[test]
fn requests_that_crash_etcd_are_refused_before_they_are_proposed() {
    let reader = open("3.7.0").reader();
    let check = |request| reader.check_safe_for_etcd(&Caller::default(), &request);
    let key = "a".into();
    let range_end = "\0".into();
    let delete = Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
    let txn = |success, failure| pb::TxnRequest { compare: vec![], success, failure };
    let either = Op::RequestTxn(txn(ops(vec![delete]), ops(vec![put(true)])));
    assert_eq!(check(Request::Txn(txn(ops(vec![either.clone()]), vec![]))), Ok(()));
    let after = Request::Txn(txn(vec![], ops(vec![either, put(true)])));
    assert_eq!(check(after), Err(Rejection::KeyNotFound));
    let alarm = pb::AlarmRequest { action: 9, ..Default::default() };
    assert_eq!(check(Request::Alarm(alarm)), Err(Rejection::Malformed));
    let name = "n".repeat(32_769);
    let add = auth(AccountChange::RoleAdd(pb::AuthRoleAddRequest { name }));
    assert_eq!(check(add), Err(Rejection::Malformed));
    let unknown = Request::Alarm(pb::AlarmRequest { action: 1, member_id: 1, alarm: 9 });
    let at_3_5 = open("3.5.0").reader().check_safe_for_etcd(&Caller::default(), &unknown);
    assert_eq!((at_3_5, check(unknown)), (Err(Rejection::Malformed), Ok(())));
    let remove = Request::MemberRemove(log::MemberRemove { member: 1 });
    assert_eq!(check(remove), Err(Rejection::LastVoter));
}

#[test]
fn the_minimum_ttl_of_this_member_applies_and_3_5_has_one_learner() {
    let mut store = open("3.5.0");
    store.set_etcd_limits(Limits { ttl_min: 5, learners_max: 2 });
    let granted = apply(&mut store, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: -1, id: 3 }));
    assert!(matches!(granted, Ok(Reply::LeaseGrant(lease)) if lease.ttl == 5));
    let add = |id| log::MemberAdd { member: Some(member(id, true)), learners_max: 9, replaces: 0 };
    apply(&mut store, Request::MemberAdd(add(2))).unwrap();
    assert_eq!(apply(&mut store, Request::MemberAdd(add(3))), Err(Rejection::TooManyLearners));
    apply(&mut store, Request::MemberPromote(log::MemberPromote { member: 2 })).unwrap();
    assert_eq!(store.reader().members(), [member(1, false), member(2, false)]);
}

#[test]
fn a_password_in_clear_is_hashed_alike_and_a_token_is_etcds() {
    let hashes = [(); 2].map(|()| {
        let mut store = open("3.4.0");
        let name = "root".to_owned();
        let password = "secret".to_owned();
        let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
        apply(&mut store, auth(AccountChange::UserAdd(add))).unwrap();
        apply(&mut store, auth(AccountChange::UserGrantRole(grant))).unwrap();
        apply(&mut store, auth(AccountChange::Enable(pb::AuthEnableRequest {}))).unwrap();
        let expected = format!("abc.{}", store.reader().applied());
        let login = apply(
            &mut store,
            auth(AccountChange::Login(log::Login { name, prefix: "abc".into() })),
        );
        assert!(matches!(login, Ok(Reply::Token { token, .. }) if token == expected));
        String::from_utf8(store.reader().password_of("root").unwrap().0).unwrap()
    });
    assert!(hashes[0] == hashes[1] && bcrypt::verify("secret", &hashes[0]).unwrap());
}

#[test]
fn only_an_entry_of_kat_finishes_the_migration() {
    let mut store = open("3.5.0");
    let version = "3.7.0".to_owned();
    let writer = "0.1.0".to_owned();
    let finish = Request::ClusterVersion(log::ClusterVersion { version, format: 2, writer });
    apply(&mut store, finish.clone()).unwrap();
    assert!(store.reader().is_compatible());
    let mut entry = begin_entry();
    append_command(&mut entry, ProposalId::default(), &Caller::default(), finish);
    apply_entry(&mut store, entry).unwrap();
    assert!(!store.reader().is_compatible());
    store.reader().export_for_etcd(|_| Vec::new()).unwrap_err();
    // A member that lags may still propose in etcd's form.
    let success = ops(vec![put(false)]);
    apply(&mut store, Request::Txn(pb::TxnRequest { success, ..Default::default() })).unwrap();
}

#[test]
fn v2_data_and_unknown_requests_are_unreadable() {
    let read = |entry: Vec<u8>| subject(&Bytes::from(entry));
    read(v2("SYNC", "", "")).unwrap();
    assert_eq!(read(v2("PUT", "/1/key", "value")), Err(UnreadableEtcdData::V2Data));
    // Field 12, which etcd does not have.
    assert!(matches!(read(vec![0x62, 0]), Err(UnreadableEtcdData::Malformed(_))));
    let with_key = br#"{"Root":{"Children":{"1":{"Children":{"key":{"Value":"v"}}}}}}"#;
    assert!(matches!(Roster::from_json(with_key), Err(UnreadableEtcdData::V2Data)));
}

#[test]
fn no_txn_is_proposed_that_is_too_deep_to_be_decoded() {
    let mut store = open("3.7.0");
    let mut txn = pb::TxnRequest { success: ops(vec![put(false)]), ..Default::default() };
    for nested in 0..52 {
        match encode(&store.reader(), 9, &Caller::default(), Request::Txn(txn.clone())) {
            Ok(entry) => drop(apply_entry(&mut store, entry).unwrap()),
            Err(why) => assert_eq!((why, nested > 48), (Rejection::Malformed, true)),
        }
        txn = pb::TxnRequest { success: ops(vec![Op::RequestTxn(txn)]), ..Default::default() };
    }
}

#[test]
fn raft_decides_who_is_a_learner() {
    let data = Roster::new(vec![member(1, false), member(2, false)], None).to_json().into();
    let conf_state = peer::ConfState { voters: vec![1], learners: vec![2], ..Default::default() };
    let metadata = Some(peer::SnapshotMetadata { conf_state: Some(conf_state), index: 5, term: 1 });
    let roster = Roster::from_snapshot(&peer::Snapshot { data, metadata }).unwrap();
    assert_eq!(roster.members(), [member(1, false), member(2, true)]);
}

#[test]
fn rows_that_the_clusters_version_does_not_update_do_not_count() {
    for (version, needs_roster, term) in
        [("3.4.0", true, 0), ("3.5.0", true, 9), ("3.7.0", false, 9)]
    {
        let storage = Some((3, 7));
        let cluster_version = Some(version.to_owned());
        let mut facts =
            EtcdMetadata { storage, cluster_version, term: Term(9), ..EtcdMetadata::default() };
        facts.forget_outdated();
        assert_eq!((facts.needs_roster(), facts.term), (needs_roster, Term(term)), "{version}");
    }
}
