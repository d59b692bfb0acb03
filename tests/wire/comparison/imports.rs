//! Databases of stock etcd, imported: the store holds what that etcd answers.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use kat_core::engine::Memory;
use kat_core::store::{ENGINE, Genesis, ImportAs, Options, Store, verify_snapshot};
use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::lease_client::LeaseClient;
use kat_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthRoleGetRequest, AuthUserGetRequest,
    LeaseTimeToLiveRequest, Member, PutRequest,
};
use kat_proto::ids::{ClusterId, LeaseId, LogIndex, Term};
use kat_proto::mvccpb::KeyValue;

use super::accounts::enforce;
use super::etcdctl::restored;
use super::requests::{all, compact, delete, put};
use super::wire::Wire;
use super::{Server, with_one};

/// How far `etcdutl` and the import raise the revision.
const SKIPPED: u64 = 1000;

/// All data of a server, or of a store.
#[derive(Clone, Debug, PartialEq)]
struct Data {
    hash: u32,
    revisions: (i64, i64),
    kvs: Vec<KeyValue>,
    /// Id, TTL and keys.
    leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    alarms: Vec<AlarmMember>,
    users: Vec<(String, Vec<String>)>,
    roles: Vec<(String, Vec<Permission>)>,
    members: Vec<Member>,
}

#[test]
fn a_database_of_stock_etcd_makes_the_same_store() {
    with_one(Server::etcd(), async |wire: &mut Wire| {
        fill(wire).await;
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("it can be written");
        let saved = folder.path().join("file");
        wire.hide(folder.path().display().to_string(), "FOLDER");
        wire.program("etcdctl", "--user=root:r00t snapshot save FOLDER/file", "", None).await;
        let data = ask(wire).await;
        let import_as = ImportAs::Member(ClusterId(1));
        assert_eq!(import(&saved, &import_as), (true, data.clone()));

        let (file, flags) = (saved.clone(), ["--bump-revision=1000", "--mark-compacted"]);
        let other = tokio::task::spawn_blocking(move || restored(&file, &flags)).await;
        let mut other = Wire::new(other.expect("it is restored"));
        other.log_in("root", "r00t").await;
        let raised = ask(&mut other).await;
        assert_eq!(raised.revisions.0, data.revisions.0 + SKIPPED.cast_signed());
        let members = raised.members.clone();
        let genesis = Genesis { cluster: ClusterId(1), members, index: LogIndex(1), term: Term(1) };
        let import_as = ImportAs::NewCluster {
            genesis,
            revisions_skipped: SKIPPED,
            changes: vec![],
            keeps_alarms: true,
        };
        assert_eq!(import(&saved, &import_as), (true, raised));

        wire.server.terminate();
        let copied = wire.server.path("data/member/snap/db");
        assert_eq!(import(&copied, &ImportAs::Member(ClusterId(1))), (false, data));
    });
}

/// Keys with history, leases, an alarm, and accounts that are enforced.
async fn fill(wire: &mut Wire) {
    for lease in [7, 70_000_000_000] {
        wire.lease_grant(600, lease).await;
    }
    for key in ["a", "b", "c"] {
        wire.put(PutRequest { lease: 7, ..put(key, "1") }).await;
        wire.put(put(key, "2")).await;
    }
    wire.put(PutRequest { lease: 7, ..put("b", "3") }).await;
    wire.delete_range(delete("c")).await;
    wire.compact(compact(4)).await;
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    wire.alarm(AlarmRequest { action, member_id: 300, alarm }).await;
    enforce(wire).await;
}

/// What a server answers.
async fn ask(wire: &mut Wire) -> Data {
    const ANSWERED: &str = "root is answered";
    let hashed = wire.hash_kv(Default::default()).await.expect(ANSWERED);
    let found = wire.range(all()).await.expect(ANSWERED);
    let mut leases = Vec::new();
    for lease in wire.lease_leases(Default::default()).await.expect(ANSWERED).leases {
        let request = wire.with_token(LeaseTimeToLiveRequest { id: lease.id, keys: true });
        let told = LeaseClient::new(wire.channel()).lease_time_to_live(request).await;
        let told = told.expect(ANSWERED).into_inner();
        let mut keys: Vec<_> = told.keys.iter().map(|key| key.to_vec()).collect();
        keys.sort();
        leases.push((lease.id, told.granted_ttl, keys));
    }
    leases.sort();
    let (mut users, mut roles) = (Vec::new(), Vec::new());
    for name in wire.user_list(Default::default()).await.expect(ANSWERED).users {
        let user = wire.user_get(AuthUserGetRequest { name: name.clone() }).await;
        users.push((name, user.expect(ANSWERED).roles));
    }
    for role in wire.role_list(Default::default()).await.expect(ANSWERED).roles {
        let told = wire.role_get(AuthRoleGetRequest { role: role.clone() }).await;
        roles.push((role, told.expect(ANSWERED).perm));
    }
    Data {
        hash: hashed.hash,
        revisions: (hashed.hash_revision, hashed.compact_revision),
        kvs: found.kvs,
        leases,
        alarms: wire.alarm(AlarmRequest::default()).await.expect(ANSWERED).alarms,
        users,
        roles,
        members: wire.member_list(Default::default()).await.expect(ANSWERED).members,
    }
}

/// What a store holds that is made of a file, and whether the file has a hash.
fn import(file: &Path, import_as: &ImportAs) -> (bool, Data) {
    let open = || File::open(file).expect("it was written");
    let has_hash = verify_snapshot(open()).expect("it is whole");
    let engine = Arc::new(Memory::new(ENGINE));
    Store::import(&*engine, open(), import_as).expect("it is a snapshot");
    let store = Store::open(engine, &Options::default()).expect("it was imported");
    let reader = store.reader();
    assert!(reader.is_auth_on());
    let hashed = reader.hash_kv(0).expect("the newest revision has a hash");
    let keys_of = |id: LeaseId| reader.lease(id).expect("it is listed").keys;
    let lease = |(id, ttl, _): (LeaseId, i64, i64)| {
        (id.0, ttl, keys_of(id).iter().map(|key| key.to_vec()).collect())
    };
    let roles_of = |user: String| {
        let roles = reader.roles_of(&user).expect("it is listed");
        (user, roles)
    };
    let permissions_of = |role: String| {
        let permissions = reader.permissions_of(&role).expect("it is listed");
        (role, permissions)
    };
    let data = Data {
        hash: hashed.hash,
        revisions: (hashed.revision, hashed.compact_revision),
        kvs: reader.range(&all()).expect("the newest revision can be read").kvs,
        leases: reader.leases().into_iter().map(lease).collect(),
        alarms: reader.alarms(),
        users: reader.users().into_iter().map(roles_of).collect(),
        roles: reader.roles().into_iter().map(permissions_of).collect(),
        members: reader.members(),
    };
    (has_hash, data)
}
