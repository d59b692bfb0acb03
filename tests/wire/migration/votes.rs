//! Members whose place in etcd's list is not their place in raft, and members that differ in more
//! than keys. The decisions of a takeover are tested in `src/core/replica/stock/members.rs`.

use std::io::Read as _;

use kat_proto::etcdserverpb as pb;

use super::OLDER;
use super::api::{Api, ask, or_done, require};
use super::commands::{Migrate, go_back};
use super::files::replace_in_database;
use super::members::{
    add_learner, await_metric, id, lead, member, serve, start, start_alone, swap,
};
use super::state::{add_user, assert_agree};
use crate::support::server::{Program, Server};
use crate::support::wait::until;

versions!(a_learner_with_new_urls_gets_no_vote: etcd_3_7, etcd_3_6, etcd_3_5, etcd_3_4);
/// The learner never runs: with a vote for it, the other member would have no quorum.
fn a_learner_with_new_urls_gets_no_vote(stock: Program) {
    let running = [start_alone(stock, &[])];
    let (id, _) = add_learner(&running[0], &running, member(stock));
    let [mut etcd] = running;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://127.0.0.1:1".into()] };
    ask(&etcd, "the learner is updated", |api| api.member_update(request.clone()));
    etcd.terminate();
    for program in [Program::Kat, stock] {
        if program.is_stock() {
            go_back(etcd.setup());
        }
        let mut server = serve(etcd.setup(), program);
        let members = ask(&server, "the members are listed", Api::members);
        assert!(members.iter().any(|it| it.id == id && it.is_learner), "{program:?}: {members:?}");
        server.terminate();
    }
}

/// Waits until a member has logged a difference with these words.
fn await_difference(member: &Server, words: &str) {
    let is_it = |line: &str| line.contains("migration_diverged") && line.contains(words);
    until(words, || member.log().lines().any(is_it).then_some(()));
    await_metric(member, "kat_migration_differing_members", |count| count > 0);
}

versions!(other_leases_and_users_are_reported_and_prevent_the_finish: etcd_3_7, etcd_3_6, etcd_3_5);
fn other_leases_and_users_are_reported_and_prevent_the_finish(stock: Program) {
    let mut cluster = start(stock, 3, |builder| builder);
    ask(&cluster[0], "a lease and a user are added", |api| {
        or_done(api.lease_grant(pb::LeaseGrantRequest { id: 0x41, ttl: 0x7e }), "already exists")?;
        add_user(api, "the true name", "root")
    });
    assert_agree(cluster.iter(), "at the start");
    let cluster_id = ask(&cluster[0], "the cluster id is read", Api::header).cluster_id;
    let status = ask(&cluster[0], "auth is read", |api| api.auth_status(Default::default()));
    let revision = |revision: u64| {
        format!("authRevision{}", String::from_utf8(revision.to_be_bytes().to_vec()).unwrap())
    };
    let (old, new) = (revision(status.auth_revision), revision(status.auth_revision + 1));
    let forge = |member: &mut Server, from: &str, to: &str| {
        member.terminate();
        replace_in_database(member.setup(), from, to);
        swap(member, Program::Kat);
    };
    lead(&cluster[0], cluster.iter());
    // The id and the TTL of the lease.
    forge(&mut cluster[1], "\x08\x41\x10\x7e", "\x08\x41\x10\x7f");
    await_difference(&cluster[1], "lease 41");
    forge(&mut cluster[2], &old, &new);
    await_difference(&cluster[2], "auth revision");

    // Only kat shows its users to other members.
    forge(&mut cluster[0], "the true name", "a forged name");
    let other = format!("{:x}", id(&cluster[1]));
    let is_it = |line: &str| line.contains(&other) && line.contains("its users");
    until("the users differ", || cluster[0].log().lines().any(is_it).then_some(()));
    let mut dry_run = Migrate::finish(cluster[0].setup(), None, cluster_id);
    dry_run.command.arg("--dry-run");
    dry_run.refused("differs from the");
    for words in ["differs from the leader in", "Can still go back to etcd"] {
        Migrate::finish(cluster[0].setup(), None, cluster_id).refused(words);
    }
    ask(&cluster[0], "no alarm stops the writes", |api| api.write("key", "value"));
}

#[test]
fn a_new_learner_exits_if_it_cannot_use_the_snapshot() {
    let running = [start_alone(OLDER, &["--enable-v2=true"])];
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let mut stream = running[0].http_begin("PUT /v2/keys/old", form, "value=1").unwrap();
    stream.read_to_string(&mut String::new()).unwrap();
    ask(&running[0], "the log is cut", |api| {
        (0..30).try_for_each(|_| api.write("key", "value").map(drop))?;
        require(running[0].log().contains("compacted Raft logs"), "it is whole")
    });
    let (_, builder) = add_learner(&running[0], &running, member(Program::Kat));
    let mut learner = builder.spawn();
    assert!(learner.end().code().is_some_and(|code| code != 0));
    assert!(learner.log().lines().next_back().is_some_and(|line| line.contains("has v2 data")));
    ask(&running[0], "the voter writes", |api| api.write("key", "value"));
}
