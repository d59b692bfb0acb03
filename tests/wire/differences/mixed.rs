//! The requests that etcd answers wrongly, in clusters of kat with etcd or with release 0.5.0.
//!
//! The members may answer differently, but must keep equal keys, HashKV, leases and roles.

use std::fs;
use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type::{self, Read, Readwrite};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::v3electionpb::{CampaignRequest, ProclaimRequest};
use kat_proto::v3lockpb::lock_client::LockClient;
use kat_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::faults::EtcdFault;
use super::rights::enforce;
use crate::cluster::Cluster;
use crate::comparison::accounts::permit;
use crate::comparison::requests::{
    Operation, absent, compact, delete, delete_then_put, get, put, put_then_delete, range, txn,
};
use crate::comparison::wire::Wire;
use crate::migration::{Api, State, lead, retry, start, swap};
use crate::support::process::{Folder, free_ports};
use crate::support::server::{Program, Server};
use crate::support::wait::{block_on, until_async};

/// The password that [`enforce`] gives to all users.
const PASSWORD: &str = "secret";

/// The leader stays on a busy machine, and no member loses its tokens to a snapshot.
const FLAGS: [&str; 4] = [
    "--heartbeat-interval=200",
    "--election-timeout=4000",
    "--snapshot-count=10000",
    "--snapshot-catchup-entries=5000",
];

/// Starts a cluster of the old program, and changes its first two members to kat.
fn start_mixed(old: Program, count: usize) -> Cluster {
    let mut cluster = start(old, count, |builder| builder.flags(&FLAGS));
    move_leader(&cluster, 2);
    cluster[..2].iter_mut().for_each(|member| swap(member, Program::Kat));
    assert_agree(&cluster, "after the swaps");
    cluster
}

/// Moves the leadership, and waits until all members serve again.
fn move_leader(cluster: &Cluster, at: usize) {
    lead(&cluster[at], cluster.iter());
    assert_agree(cluster, "after a move of the leadership");
}

/// Runs a script as `root` at one member.
fn through<T>(cluster: &mut Cluster, at: usize, script: impl AsyncFnOnce(&mut Wire) -> T) -> T {
    block_on(async {
        let mut wire = Wire::verbatim(cluster.remove(at));
        wire.log_in("root", PASSWORD).await;
        let Ok(result) = AssertUnwindSafe(script(&mut wire)).catch_unwind().await else {
            panic!("member {at}, {:?}: {:?}", wire.server.program(), wire.exchanges.last());
        };
        cluster.insert(at, wire.server);
        result
    })
}

fn state(member: &Server, revision: i64) -> State {
    retry("the state is read", || {
        State::read(&Api::log_in(&member.endpoint(), "root", PASSWORD)?, revision)
    })
}

fn assert_agree(cluster: &Cluster, when: &str) {
    // The hash at the revision of a compaction depends on whether the member has kept it.
    let revision = retry("a last key is written", || {
        Api::log_in(&cluster[0].endpoint(), "root", PASSWORD)?.write("last", "")
    });
    let expected = state(&cluster[0], revision);
    for member in &cluster[1..] {
        if let Some(difference) = state(member, revision).difference(&expected) {
            panic!("{when}, {:?} differs from the first member:\n{difference}", member.program());
        }
    }
}

/// Calls a function for each member, under a leader of each program.
fn for_each_route(cluster: &mut Cluster, requests: impl Fn(&mut Cluster, usize, &str)) {
    for leader in [2, 0] {
        move_leader(cluster, leader);
        for at in 0..cluster.len() {
            requests(cluster, at, &format!("through member {at} with leader {leader}"));
        }
    }
}

/// Repeats calls of `Lock` and `Campaign`, and cancels one that waits.
async fn contend(wire: &mut Wire) {
    let mut leases = [0; 3];
    for lease in &mut leases {
        *lease = wire.lease_grant(600, 0).await;
    }
    let lock = |lease| LockRequest { name: "q".into(), lease };
    wire.lock(lock(leases[0])).await.unwrap();
    let key = wire.lock(lock(leases[0])).await.unwrap().key;
    let [cancelled, waiting, repeated] = [leases[1], leases[2], leases[2]].map(|lease| {
        let mut client = LockClient::new(wire.channel());
        tokio::spawn(async move { client.lock(lock(lease)).await })
    });
    let has_keys = async |count| {
        let found = KvClient::new(wire.channel()).range(range("q/", "q0")).await.ok()?;
        (found.into_inner().count == count).then_some(())
    };
    until_async("the calls wait", async || has_keys(3).await).await;
    cancelled.abort();
    // The old programs leave the key if the call is cancelled during its first write.
    if wire.server.program() == Program::Kat {
        until_async("the cancelled call has left", async || has_keys(2).await).await;
    }
    wire.lease_revoke(pb::LeaseRevokeRequest { id: leases[1] }).await.unwrap();
    wire.unlock(UnlockRequest { key }).await.unwrap();
    waiting.await.unwrap().unwrap();
    repeated.await.unwrap().unwrap();
    for value in ["1", "1", "2"] {
        let request = CampaignRequest { name: "e".into(), lease: leases[0], value: value.into() };
        let leader = wire.campaign(request).await.unwrap().leader;
        wire.proclaim(ProclaimRequest { leader, value: "1".into() }).await.unwrap();
    }
    for id in [leases[0], leases[2]] {
        wire.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
    }
}

/// Sends writes with negative revisions, which only kat accepts, and with unknown compares, which
/// only the old programs accept.
async fn send_disputed_txns(wire: &mut Wire) {
    let is_kat = wire.server.program() == Program::Kat;
    let read = pb::RangeRequest { revision: -2, ..get("n") }.op();
    for read in [read.clone(), txn([], [read], []).op()] {
        assert_eq!(wire.txn(txn([], [put("n", "").op(), read], [])).await.is_some(), is_kat);
    }
    for key in ["last", "missing"] {
        for (result, target) in [(4, 0), (-1, 3), (4, 5), (0, 5), (1, 5), (2, -1), (3, -1)] {
            let compare = pb::Compare { result, target, ..absent(key) };
            let request = txn([compare], [put("c", "holds").op()], [put("c", "fails").op()]);
            assert_eq!(wire.txn(request).await.is_none(), is_kat);
        }
    }
}

/// Raises an alarm, and disarms it for member 0. Only kat takes that for all members.
async fn disarm_all(wire: &mut Wire) {
    let request = |action, member_id| pb::AlarmRequest { action, member_id, alarm: 1 };
    wire.alarm(request(1, 7)).await.unwrap();
    wire.alarm(request(2, 0)).await.unwrap();
    if wire.server.program() != Program::Kat {
        wire.alarm(request(2, 7)).await.unwrap();
    }
}

/// Puts the key `z`, runs a txn on it, and compacts at the revision of the txn or at the next.
async fn compact_after(wire: &mut Wire, request: pb::TxnRequest, is_at_txn: bool) {
    wire.put(put("z", "once")).await.unwrap();
    wire.txn(request).await.unwrap();
    let next = wire.put(put("next", "")).await.unwrap().header.unwrap().revision;
    wire.compact(compact(next - i64::from(is_at_txn))).await.unwrap();
}

/// Grants a role of [`enforce`] the key with its name, and returns all its types for that key.
async fn grant(wire: &mut Wire, role: &'static str, kind: Type) -> Vec<Type> {
    permit(wire, role, kind, role, "").await;
    let held = wire.role_get(pb::AuthRoleGetRequest { role: role.into() }).await.unwrap().perm;
    held.iter().filter(|it| it.range_end.is_empty()).map(Permission::perm_type).collect()
}

/// Lowers a permission in a mixed cluster, which adds a duplicate.
async fn make_duplicate(wire: &mut Wire, role: &'static str) {
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.into(),
        key: role.into(),
        range_end: "".into(),
    };
    // It fails if the role has no such permission yet.
    wire.role_revoke_permission(request).await;
    grant(wire, role, Readwrite).await;
    assert_eq!(grant(wire, role, Read).await, [Readwrite, Read]);
}

/// Renews a lease as users with and without the permission to write its key.
async fn renew_as_users(wire: &mut Wire) {
    let lease = wire.lease_grant(600, 0).await;
    wire.put(pb::PutRequest { lease, ..put("alice", "") }).await.unwrap();
    for (user, expected) in
        [("alice", "ttl: 600"), ("bob", "PermissionDenied"), ("root", "ttl: 600")]
    {
        wire.log_in(user, PASSWORD).await;
        wire.exchanges.clear();
        wire.keep_alive(&[lease]).await;
        assert!(wire.exchanges[0].answered.contains(expected), "{user}: {:?}", wire.exchanges);
    }
}

fn members_agree(old: Program) {
    // With two members of each program, each leader has followers of both.
    let mut cluster = start_mixed(old, 4);
    for_each_route(&mut cluster, |cluster, at, route| {
        through(cluster, at, contend);
        through(cluster, at, send_disputed_txns);
        through(cluster, at, disarm_all);
        assert_agree(cluster, &format!("after locks and txns {route}"));
        for (request, is_at_txn) in [
            (delete_then_put("z"), !EtcdFault::CompactionLosesKey.affects(old)),
            (put_then_delete("y"), true),
            (put_then_delete("z"), true),
            (put_then_delete("z"), false),
        ] {
            through(cluster, at, async |wire| compact_after(wire, request, is_at_txn).await);
            assert_agree(cluster, &format!("after a double write and a compaction {route}"));
        }
    });
    through(&mut cluster, 0, async |wire| enforce(&wire.channel()).await.unwrap());
    for_each_route(&mut cluster, |cluster, at, route| {
        let id = through(cluster, at, async |wire| {
            make_duplicate(wire, "alice").await;
            renew_as_users(wire).await;
            let peer_ur_ls = free_ports::<1>().map(|it| format!("http://127.0.0.1:{it}")).into();
            let added = wire.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true });
            added.await.unwrap().member.unwrap().id
        });
        assert_agree(cluster, &format!("after grants and a new learner {route}"));
        let request = pb::MemberRemoveRequest { id };
        through(cluster, at, async |wire| wire.member_remove(request).await.unwrap());
        assert_agree(cluster, &format!("after a removal {route}"));
    });
    assert!(!cluster.iter().any(|member| member.whole_log().contains("migration_diverged")));
}

#[test]
fn members_agree_with_etcd() {
    members_agree(Program::Etcd);
}

/// Repeats a command of `kat-agent` as `root` until it succeeds with an accepted output.
fn await_output(member: &Server, words: &str, accepts: impl Fn(&str) -> bool) {
    let folder = Folder::new();
    fs::write(folder.path("password"), PASSWORD).unwrap();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.args(words.split(' ')).args(["--endpoints", &member.endpoint(), "--user=root"]);
    command.arg("--password-file").arg(folder.path("password"));
    retry(words, || {
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() && accepts(&text) { Ok(()) } else { Err(text) }
    });
}

/// Whether a user may write the key with its name.
async fn may_write(wire: &mut Wire, user: &'static str) -> bool {
    wire.log_in(user, PASSWORD).await;
    let is_written = wire.put(put(user, "")).await.is_some();
    assert!(is_written || wire.last_answer().starts_with("PermissionDenied"));
    is_written
}

#[test]
fn duplicate_permissions_outlast_a_migration_until_the_next_grant() {
    let mut cluster = start_mixed(Program::Etcd, 3);
    let finish = format!("migrate finish --confirm {:x}", cluster.id());
    through(&mut cluster, 0, async |wire| enforce(&wire.channel()).await.unwrap());
    move_leader(&cluster, 0);
    through(&mut cluster, 1, async |wire| make_duplicate(wire, "alice").await);
    through(&mut cluster, 2, async |wire| make_duplicate(wire, "bob").await);
    swap(&mut cluster[2], Program::Kat);
    await_output(&cluster[1], &finish, |_| true);
    through(&mut cluster, 1, async |wire| {
        assert_eq!(grant(wire, "bob", Read).await, [Read]);
        assert!(!may_write(wire, "bob").await && may_write(wire, "alice").await);
    });
    assert_agree(&cluster, "after the upgrade");
    await_output(&cluster[0], "status", |text| {
        text.contains("role alice has duplicate permissions") && !text.contains("role bob")
    });
    through(&mut cluster, 2, async |wire| {
        assert_eq!(grant(wire, "alice", Read).await, [Read]);
        assert!(!may_write(wire, "alice").await);
    });
    assert_agree(&cluster, "after the last grant");
    await_output(&cluster[0], "status", |text| !text.contains("duplicate permissions"));
}

#[test]
fn the_way_back_keeps_the_hash_after_a_compaction_at_a_double_write() {
    let mut cluster = start(Program::Etcd, 1, |builder| builder);
    for request in [put_then_delete("z"), delete_then_put("z"), put_then_delete("y")] {
        swap(&mut cluster[0], Program::Kat);
        let revision = through(&mut cluster, 0, async |wire| {
            compact_after(wire, request, true).await;
            // In the first case no key is left, and etcd then hashes all its rows.
            wire.delete_range(delete("next")).await.unwrap().header.unwrap().revision
        });
        let expected = state(&cluster[0], revision);
        if EtcdFault::CompactionLosesKey.affects(Program::Etcd) {
            // After a kill, etcd would get the compaction in its WAL, and apply it itself.
            cluster[0].terminate();
        }
        swap(&mut cluster[0], Program::Etcd);
        assert_eq!(state(&cluster[0], revision).difference(&expected), None);
        through(&mut cluster, 0, async |wire| {
            let before = wire.range(get("z")).await.unwrap().kvs;
            wire.compact(compact(revision)).await.unwrap();
            assert_eq!(wire.range(get("z")).await.unwrap().kvs, before);
        });
    }
}
