//! Requests of users who are no administrators, and what it takes to judge them.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::corners::{Fixture, put};
use crate::store::{
    AccountChange as Change, AuthRejection, Caller, Options, Rejection, Reply, Request,
    append_command, begin_entry,
};
use kat_proto::authpb::permission::Type;
use kat_proto::authpb::{Permission, UserAddOptions};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::ids::ProposalId;
use kat_proto::kat::log::Accounts;

/// A store with a user who may write keys from `a` up to `m`.
fn with_user(name: &str) -> (Fixture, Caller) {
    let mut fixture = Fixture::new(&Options::default());
    let add = |name: &str| {
        let options = Some(UserAddOptions { no_password: true });
        Change::UserAdd(pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() })
    };
    let grant = |user: &str, role: &str| {
        Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
    };
    let perm_type = Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "a".into(), range_end: "m".into() });
    for change in [
        add("root"),
        grant("root", "root"),
        add(name),
        Change::RoleAdd(pb::AuthRoleAddRequest { name: "writer".into() }),
        Change::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: "writer".into(),
            perm,
        }),
        grant(name, "writer"),
        Change::Enable(pb::AuthEnableRequest {}),
    ] {
        fixture.one(Request::Accounts(Accounts { change: Some(change) })).unwrap();
    }
    let auth_revision = fixture.store.reader().auth_revision();
    (fixture, Caller { user: name.into(), auth_revision, ..Caller::default() })
}

fn one_as(fixture: &mut Fixture, caller: &Caller, request: Request) -> Result<Reply, Rejection> {
    let mut entry = begin_entry();
    append_command(&mut entry, ProposalId::default(), caller, request);
    fixture.apply_entry(&entry.into()).answers.remove(0).outcome
}

/// A txn of so many puts, all with a lease.
fn puts(count: usize, lease: i64) -> Request {
    let op = |number| {
        let key = format!("b{number:05}").into();
        let put = pb::PutRequest { key, lease, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestPut(put)) }
    };
    Request::Txn(pb::TxnRequest { success: (0..count).map(op).collect(), ..Default::default() })
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).expect("it never goes back")
}

#[test]
fn a_txn_is_judged_in_no_time_however_many_keys_its_lease_has() {
    let (mut fixture, caller) = with_user("alice");
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    one_as(&mut fixture, &caller, grant).unwrap();
    one_as(&mut fixture, &caller, puts(30_000, 7)).unwrap();
    let before = processor_time();
    one_as(&mut fixture, &caller, puts(4096, 7)).unwrap();
    let took = processor_time() - before;
    // With a look at each key of the lease for each put it takes seven seconds.
    assert!(took < Duration::from_millis(700), "{took:?}");
}

#[test]
fn one_key_out_of_reach_keeps_a_user_from_a_lease() {
    let (mut fixture, caller) = with_user("alice");
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    one_as(&mut fixture, &caller, grant).unwrap();
    one_as(&mut fixture, &caller, puts(10, 7)).unwrap();
    let Request::Put(other) = put("z", "") else { unreachable!("it is a put") };
    let root = Caller { user: "root".into(), ..caller.clone() };
    one_as(&mut fixture, &root, Request::Put(pb::PutRequest { lease: 7, ..other })).unwrap();
    let refused = Err(Rejection::Denied(AuthRejection::PermissionDenied));
    assert_eq!(one_as(&mut fixture, &caller, puts(1, 7)), refused);
    one_as(&mut fixture, &caller, puts(1, 0)).unwrap();
}
