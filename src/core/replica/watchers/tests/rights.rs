//! What becomes of watchers when rights are reduced, and of those whose are not.

use super::world::{World, create, on, poll, put, received};
use crate::replica::watchers::{WatchOwner, WatchStream};
use crate::store::{AccountChange as Change, Caller, Request};
use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type;
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log;

const NOTHING: [&str; 0] = [];

fn change(change: Change) -> Request {
    Request::Accounts(log::Accounts { change: Some(change) })
}

fn add_user(name: &str) -> Request {
    let hashed_password = "aGFzaA==".to_owned();
    let user = pb::AuthUserAddRequest { name: name.into(), hashed_password, ..Default::default() };
    change(Change::UserAdd(user))
}

fn change_password(name: &str) -> Request {
    let hashed_password = "b3RoZXI=".to_owned();
    let request =
        pb::AuthUserChangePasswordRequest { name: name.into(), hashed_password, ..<_>::default() };
    change(Change::UserChangePassword(request))
}

fn grant_role(user: &str, role: &str) -> Request {
    let user = user.to_owned();
    let role = role.to_owned();
    change(Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role }))
}

/// A role that may read and write the keys that begin with its name and a slash.
fn permit(role: &str) -> Request {
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: format!("{role}/").into(),
        range_end: format!("{role}0").into(),
    };
    let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
    change(Change::RoleGrantPermission(request))
}

fn forbid(role: &str) -> Request {
    change(Change::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
        role: role.into(),
        key: format!("{role}/").into(),
        range_end: format!("{role}0").into(),
    }))
}

fn enforce() -> Request {
    change(Change::Enable(pb::AuthEnableRequest {}))
}

/// `alice` has the roles `a` and `shared`, `bob` has `shared` alone.
fn settled() -> World {
    let mut world = World::new();
    let role = |name: &str| change(Change::RoleAdd(pb::AuthRoleAddRequest { name: name.into() }));
    world.write(vec![add_user("root"), grant_role("root", "root")]);
    world.write(vec![role("a"), permit("a"), role("shared"), permit("shared")]);
    world.write(vec![add_user("alice"), grant_role("alice", "a"), grant_role("alice", "shared")]);
    world.write(vec![add_user("bob"), grant_role("bob", "shared")]);
    world
}

/// A stream of a user who has logged in.
fn stream_of(world: &World, user: &str) -> WatchStream {
    let reader = world.reader();
    let auth_revision = if reader.is_auth_on() { reader.auth_revision() } else { 0 };
    let caller = Caller { user: user.to_owned(), auth_revision, ..Caller::default() };
    let mut stream = world.stream();
    stream.belongs_to(WatchOwner { caller, password: reader.password_mark(user) });
    stream
}

fn watch(stream: &mut WatchStream, prefix: &str) {
    create(stream, on(&format!("{prefix}/"), &format!("{prefix}0")));
    assert!(poll(stream).unwrap().created);
}

#[test]
fn a_watcher_ends_with_the_right_to_read_and_no_other_is_affected() {
    let mut world = settled();
    world.write(vec![enforce()]);
    let mut alice = stream_of(&world, "alice");
    let mut bob = stream_of(&world, "bob");
    watch(&mut alice, "a");
    watch(&mut alice, "shared");
    watch(&mut bob, "shared");
    // It is in the queue already when the right goes.
    world.put("a/1", "1");
    world.write(vec![forbid("a"), put("a/1", "2"), put("shared/1", "1")]);
    assert_eq!(received(&mut alice), ["0@4 canceled (permission denied)", "1@4 shared/1=1"]);
    assert_eq!(received(&mut bob), ["0@4 shared/1=1"]);
    assert_eq!(world.hub.counts(), (2, 2));
}

#[test]
fn what_reduces_no_right_of_a_user_is_not_noticed() {
    let mut world = settled();
    world.write(vec![enforce()]);
    let mut bob = stream_of(&world, "bob");
    watch(&mut bob, "shared");
    world.write(vec![add_user("carol"), grant_role("carol", "a"), permit("a"), forbid("a")]);
    let request = pb::AuthUserDeleteRequest { name: "carol".into() };
    world.write(vec![change_password("alice"), change(Change::UserDelete(request))]);
    assert_eq!(received(&mut bob), NOTHING);
    world.put("shared/1", "1");
    assert_eq!(received(&mut bob), ["0@2 shared/1=1"]);
    assert!(!bob.is_logged_out());
}

#[test]
fn a_stream_without_a_watcher_has_no_permission_to_lose() {
    let mut world = settled();
    let mut stream = world.stream();
    world.write(vec![enforce(), forbid("a"), change_password("alice")]);
    assert_eq!(received(&mut stream), NOTHING);
    assert!(!stream.is_logged_out());
}

#[test]
fn who_must_log_in_again_loses_the_stream_at_once() {
    let request = pb::AuthUserDeleteRequest { name: "alice".into() };
    for reduced in [change_password("alice"), change(Change::UserDelete(request))] {
        let mut world = settled();
        world.write(vec![enforce()]);
        let mut alice = stream_of(&world, "alice");
        watch(&mut alice, "shared");
        world.write(vec![reduced, put("shared/1", "1")]);
        assert_eq!(received(&mut alice), NOTHING);
        assert!(alice.is_logged_out());
    }
}

#[test]
fn when_accounts_are_enforced_only_those_go_on_who_are_known() {
    let mut world = settled();
    let mut unknown = world.stream();
    let mut bob = stream_of(&world, "bob");
    watch(&mut unknown, "shared");
    watch(&mut bob, "shared");
    watch(&mut bob, "a");
    world.write(vec![enforce(), put("shared/1", "1")]);
    assert_eq!(received(&mut unknown), NOTHING);
    assert!(unknown.is_logged_out());
    assert_eq!(received(&mut bob), ["1@2 canceled (permission denied)", "0@2 shared/1=1"]);
}

#[test]
fn rights_that_went_while_a_watcher_was_created_end_it() {
    let mut world = settled();
    world.write(vec![enforce()]);
    let mut alice = stream_of(&world, "alice");
    world.write(vec![forbid("a")]);
    assert_eq!(received(&mut alice), NOTHING);
    create(&mut alice, on("a/", "a0"));
    world.put("a/1", "1");
    assert_eq!(received(&mut alice), ["0@1 created", "0@2 canceled (permission denied)"]);
}

#[test]
fn however_many_watchers_there_are_none_is_told_what_it_may_not_know() {
    let mut world = settled();
    world.write(vec![enforce()]);
    let mut alice = stream_of(&world, "alice");
    for prefix in ["a", "shared"].iter().cycle().take(3000) {
        watch(&mut alice, prefix);
    }
    world.write(vec![forbid("a"), put("a/1", "1"), put("shared/1", "1")]);
    let mut canceled = 0;
    let mut told = 0;
    while let Some(response) = poll(&mut alice) {
        canceled += u32::from(response.canceled);
        for event in &response.events {
            let kv = event.kv.as_ref().unwrap();
            assert_eq!(kv.key, "shared/1");
            told += 1;
        }
    }
    assert_eq!((canceled, told), (1500, 1500));
}
