//! Stores that are made of snapshots: of our own stores, which must come out the same, of
//! files as stock etcd writes them, and of files that make no sense.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::sync::Arc;

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::accounts;
use super::corners::{Fixture, compact, delete, everything, put};
use crate::engine::bolt::{self, Writer};
use crate::engine::{Engine, Memory};
use crate::store::{
    ENGINE, FORMAT, Genesis, ImportAs, ImportError, ImportSummary, KeyRange, KeyVersion,
    Membership, Options, Reader, Request, Store, examine_snapshot, verify_snapshot,
};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Revision, Term};
use kat_proto::kat::log::ClusterVersion;
use kat_proto::mvccpb::KeyValue;

/// The cluster of all stores here.
const CLUSTER: ClusterId = ClusterId(7);

fn snapshot(reader: &Reader) -> Vec<u8> {
    reader.snapshot(|_| Vec::new()).unwrap()
}

fn import_into(
    engine: Arc<dyn Engine>,
    file: &[u8],
    import_as: &ImportAs,
) -> (Store, ImportSummary) {
    let imported = Store::import(&*engine, Cursor::new(file), import_as).unwrap();
    (Store::open(engine, &Options::default()).unwrap(), imported)
}

fn import(file: &[u8], import_as: &ImportAs) -> (Store, ImportSummary) {
    import_into(Arc::new(Memory::new(ENGINE)), file, import_as)
}

/// Whatever a reader can ask, but for what a purge changes.
fn told(reader: &Reader) -> String {
    let from = Revision(reader.compact_revision().max(1));
    let all = KeyRange::new(&"\0".into(), &"\0".into());
    let keys = (
        (reader.applied(), reader.revision(), reader.compact_revision()),
        (reader.hash_kv(0), reader.hash_kv(from.0), reader.keys_total()),
        reader.range(&everything()),
        reader.history(&all, from, usize::MAX),
    );
    let leases: Vec<_> =
        reader.leases().into_iter().map(|row| (row, reader.lease(row.0))).collect();
    let members = (
        (reader.members(), reader.membership()),
        (1..10).map(|id| reader.was_removed(MemberId(id))).collect::<Vec<_>>(),
        (reader.cluster_version(), reader.downgrade()),
    );
    let passwords: Vec<_> = reader.users().iter().map(|user| reader.password_mark(user)).collect();
    let accounts = (accounts::told(reader), passwords);
    format!("{keys:#?}\n{leases:#?}\n{members:#?}\n{accounts:#?}\n{:#?}", reader.alarms())
}

/// A snapshot makes the same store in an empty engine, and so does the snapshot of that.
/// The store has finished no purge since it was opened.
pub(super) fn check_import(reader: &Reader, engine: Arc<dyn Engine>, cluster: ClusterId) {
    let file = snapshot(reader);
    let (store, imported) = import_into(engine, &file, &ImportAs::Member(cluster));
    let copy = store.reader();
    assert_eq!(told(&copy), told(reader));
    assert_eq!((copy.hash(), copy.sizes().in_use), (reader.hash(), reader.sizes().in_use));
    assert_eq!((imported.index, imported.revision), (reader.applied(), reader.revision()));
    assert_eq!(imported.membership, reader.membership());
    assert!(snapshot(&copy) == file, "the same store has the same snapshot");
    let mut stream = Vec::new();
    let engine = Arc::new(Memory::new(ENGINE));
    reader.write_stream(&mut stream).unwrap();
    assert_eq!(Store::import_stream(&*engine, &*stream, cluster).unwrap(), imported);
    let copy = Store::open(engine, &Options::default()).unwrap();
    assert!(snapshot(&copy.reader()) == file, "a stream makes the same store");
}

/// Several versions of some keys, some of them deleted.
fn filled(rounds: usize) -> Fixture {
    let mut fixture = Fixture::new(&Options::default());
    for round in 0..rounds {
        let changes = (0..100).map(|key| match (key + round) % 7 {
            0 => delete(&format!("key {key}")),
            _ => put(&format!("key {key}"), &format!("value {round}")),
        });
        fixture.apply(changes.collect());
    }
    fixture
}

#[test]
fn a_purge_goes_on_where_the_snapshot_was_taken() {
    let mut fixture = filled(40);
    let revision = fixture.store.reader().revision();
    fixture.one(compact(revision - 50)).unwrap();
    assert!(fixture.store.purge(), "there are many slices");
    let (mut other, _) =
        import(&snapshot(&fixture.store.reader()), &ImportAs::Member(ClusterId(1)));
    for is_purged in [false, true] {
        // What was opened anew keeps no hash of the compaction.
        let same = Store::open(fixture.engine.clone(), &Options::default()).unwrap();
        assert_eq!(told(&other.reader()), told(&same.reader()));
        assert_eq!(other.reader().hash(), same.reader().hash());
        let purged = other.reader().purged_revision() == revision - 50;
        assert_eq!(purged, is_purged);
        while fixture.store.purge() {}
        while other.purge() {}
    }
    assert!(snapshot(&other.reader()) == snapshot(&fixture.store.reader()));
}

#[test]
fn rows_that_only_lists_need_are_purged_from_the_copy() {
    let mut fixture = filled(3);
    let reader = fixture.store.reader();
    let list = reader.range_rows(&everything()).unwrap();
    fixture.apply((0..100).map(|key| put(&format!("key {key}"), "new")).collect());
    let revision = reader.revision();
    fixture.one(compact(revision)).unwrap();
    while fixture.store.purge() {}
    let (mut other, imported) = import(&snapshot(&reader), &ImportAs::Member(ClusterId(1)));
    assert!(imported.versions > 100, "the list still needs the older ones");
    while other.purge() {}
    assert_eq!(other.reader().purged_revision(), revision);
    let versions = |store: &Store| {
        import(&snapshot(&store.reader()), &ImportAs::Member(ClusterId(1))).1.versions
    };
    assert_eq!(versions(&other), 100);
    drop(list);
    let reopened = Store::open(fixture.engine.clone(), &Options::default()).unwrap();
    assert_eq!(told(&other.reader()), told(&reopened.reader()));
}

#[test]
fn a_new_cluster_has_the_data_and_members_of_its_own() {
    let mut fixture = filled(3);
    fixture.one(put("key 1", "last")).unwrap();
    let before = fixture.store.reader();
    let member = |id, is_learner| pb::Member { id, is_learner, ..pb::Member::default() };
    let members = vec![member(4, false), member(5, true)];
    let genesis = Genesis { cluster: CLUSTER, members, index: LogIndex(2), term: Term(1) };
    let import_with = |revisions_skipped| {
        let import_as = ImportAs::NewCluster {
            genesis: genesis.clone(),
            revisions_skipped,
            changes: vec![],
            keeps_alarms: true,
        };
        import(&snapshot(&before), &import_as)
    };
    let (store, imported) = import_with(0);
    let after = store.reader();
    assert_eq!((after.applied(), after.members()), (LogIndex(2), genesis.members.clone()));
    let membership = Membership { voters: vec![MemberId(4)], learners: vec![MemberId(5)] };
    assert_eq!((imported.index, imported.term), (LogIndex(2), Term(1)));
    assert_eq!(imported.membership, membership);
    assert_eq!(after.range(&everything()), before.range(&everything()));
    assert_eq!(after.hash_kv(0), before.hash_kv(0));
    assert_eq!(after.compact_revision(), -1);

    let (mut store, _) = import_with(1000);
    let after = store.reader();
    let revision = before.revision() + 1000;
    for _ in 0..2 {
        assert_eq!((after.revision(), after.compact_revision()), (revision, revision));
        let older = pb::RangeRequest { revision: revision - 1, ..everything() };
        assert!(after.range(&older).is_err());
        let kvs = |reader: &Reader| reader.range(&everything()).unwrap().kvs;
        assert_eq!(kvs(&after), kvs(&before));
        while store.purge() {}
    }
    let all = KeyRange::new(&"\0".into(), &"\0".into());
    let history = after.history(&all, Revision(revision), usize::MAX).unwrap();
    assert_eq!((history.changes.len(), history.next), (0, Revision(revision + 1)));
}

/// A bucket with its rows.
type Bucket<'a> = (&'a str, &'a [Row<'a>]);
type Row<'a> = (&'a [u8], &'a [u8]);

/// A file of these buckets, whose names ascend.
fn file(buckets: &[Bucket<'_>]) -> Vec<u8> {
    let fill = |file: &mut Writer<'_>| -> io::Result<()> {
        buckets.iter().try_for_each(|(name, rows)| {
            file.bucket(name.as_bytes(), |file| {
                rows.iter().try_for_each(|(key, row)| file.put(key, row))
            })
        })
    };
    bolt::write(fill, |_| Vec::new()).unwrap()
}

const INDEX: Row<'_> = (b"consistent_index", &[0, 0, 0, 0, 0, 0, 0, 9]);
const TERM: Row<'_> = (b"term", &[0, 0, 0, 0, 0, 0, 0, 2]);

#[test]
fn etcd_may_have_promoted_a_learner_without_writing_it_down() {
    let learner = br#"{"id":31,"peerURLs":["http://a:1"],"isLearner":true,"name":"a"}"#;
    let other = br#"{"id":18,"peerURLs":null,"isLearner":true}"#;
    let conf_state = br#"{"voters":[31,99],"learners":[18],"auto_leave":false}"#;
    let file = file(&[
        ("auth", &[(b"authEnabled", &[0]), (b"authRevision", &[0; 8])]),
        ("cluster", &[(b"downgrade", br#"{"target-version":"","enabled":false}"#)]),
        ("key", &[]),
        ("members", &[(b"12", other), (b"1f", learner)]),
        ("members_removed", &[(b"ff", b"removed")]),
        ("meta", &[(b"confState", conf_state), INDEX, TERM]),
        ("test", &[(b"unknown", b"row")]),
    ]);
    let (store, imported) = import(&file, &ImportAs::Member(CLUSTER));
    let membership = Membership { voters: vec![MemberId(31)], learners: vec![MemberId(18)] };
    let expected =
        ImportSummary { index: LogIndex(9), term: Term(2), membership, revision: 1, versions: 0 };
    assert_eq!(imported, expected);
    let reader = store.reader();
    assert!(reader.was_removed(MemberId(0xff)) && !reader.is_auth_on());
    assert_eq!((reader.auth_revision(), reader.downgrade()), (1, None));
    assert_eq!(reader.members()[1].peer_ur_ls, ["http://a:1"]);
}

/// Why a file is refused; no store is left behind.
fn refusal(file: &[u8], import_as: &ImportAs) -> String {
    let engine = Memory::new(ENGINE);
    let refused = Store::import(&engine, Cursor::new(file), import_as).unwrap_err();
    assert!(!Store::exists(&engine));
    refused.to_string().strip_prefix("store: bad snapshot: ").unwrap().to_owned()
}

#[test]
fn files_of_others_are_refused() {
    let import_as = ImportAs::Member(CLUSTER);
    let why = |buckets: &[Bucket<'_>]| refusal(&file(buckets), &import_as);
    assert_eq!(refusal(b"text", &import_as), "not a bbolt file");
    assert_eq!(why(&[("other", &[])]), "it is not etcd's: it has no bucket key");
    assert_eq!(why(&[("key", &[])]), "it is not etcd's: it has no bucket meta");
    let meta = |rows: &[Row<'_>]| why(&[("key", &[]), ("meta", rows)]);
    assert_eq!(meta(&[INDEX]), "it has no valid raft index and term");
    assert_eq!(
        meta(&[INDEX, (b"storageVersion", b"3.8.0"), TERM]),
        "etcd 3.8 wrote it, and that version is too new"
    );
    let nested = |file: &mut Writer<'_>| file.bucket(b"key", |file| file.bucket(b"a", |_| Ok(())));
    let nested = bolt::write(nested, |_| Vec::new()).unwrap();
    assert_eq!(refusal(&nested, &import_as), "there is a bucket in the bucket key");
}

#[test]
fn a_snapshot_of_a_newer_version_names_that_version() {
    let mut fixture = filled(1);
    let version = "3.7.0".to_owned();
    let writer = "9.8.7".to_owned();
    let decision = ClusterVersion { version, format: FORMAT + 1, writer };
    fixture.one(Request::ClusterVersion(decision)).unwrap();
    let whole = snapshot(&fixture.store.reader());
    let format = (FORMAT + 1).to_be_bytes();
    let cluster: &[Row<'_>] = &[(b"katFormat", &format), (b"katWriter", b"9.8.7")];
    let unknown = file(&[("cluster", cluster), ("key", &[(b"of a new kind", b"")])]);
    for file in [whole, unknown] {
        let engine = Memory::new(ENGINE);
        let import_as = ImportAs::Member(CLUSTER);
        let refused = Store::import(&engine, Cursor::new(&file), &import_as).unwrap_err();
        assert!(matches!(&refused, ImportError::Newer(by) if by == "9.8.7"), "{refused}");
        assert!(!Store::exists(&engine));
        assert!(examine_snapshot(Cursor::new(&file), &mut |_| {}).is_err());
    }
}

#[test]
fn rows_that_would_do_harm_later_are_refused() {
    let version = |main: i64, sub: u64, mark: &[u8]| {
        [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes(), mark].concat()
    };
    let kv = |create_revision, version| {
        let kv = KeyValue { create_revision, version, ..Default::default() };
        kv.encode_to_vec()
    };
    let many = u64::from(u32::MAX) + 1;
    let far = i64::MAX / 2;
    let lease = |id| {
        crate::store::snapshot::export::EtcdLeaseRow { id, ttl: 1, remaining_ttl: 0 }
            .encode_to_vec()
    };
    let eight = |number: i64| number.to_be_bytes().to_vec();
    let rows: [(&str, Vec<u8>, Vec<u8>); 17] = [
        ("key", b"short".to_vec(), vec![]),
        ("key", version(0, 0, b""), vec![]),
        ("key", version(-1, 0, b""), vec![]),
        ("key", version(far, 0, b""), vec![]),
        ("key", version(2, many, b""), vec![]),
        ("key", version(2, 0, b"x"), vec![]),
        ("key", version(2, 0, b""), b"no message".to_vec()),
        ("key", version(2, 0, b""), kv(far, 1)),
        ("key", version(2, 0, b""), kv(2, i64::MAX)),
        ("lease", eight(1), lease(2)),
        ("lease", eight(0), lease(0)),
        ("members", b"1".to_vec(), br#"{"id":2}"#.to_vec()),
        ("members", b"0".to_vec(), br#"{"id":0}"#.to_vec()),
        ("members_removed", b"x".to_vec(), vec![]),
        ("meta", b"consistent_index".to_vec(), eight(i64::MAX)),
        ("meta", b"finishedCompactRev".to_vec(), version(i64::MAX, 0, b"")),
        ("meta", b"term".to_vec(), eight(-1)),
    ];
    for (bucket, key, row) in rows {
        let file = file(&[(bucket, &[(&key, &row)])]);
        let expected = format!("bad row \"{}\" in the bucket {bucket}", key.escape_ascii());
        assert_eq!(refusal(&file, &ImportAs::Member(CLUSTER)), expected);
    }
    let genesis = Genesis { cluster: CLUSTER, members: vec![], index: LogIndex(1), term: Term(1) };
    let file = file(&[("key", &[]), ("meta", &[])]);
    for revisions_skipped in [far.cast_unsigned(), u64::MAX] {
        let import_as = ImportAs::NewCluster {
            genesis: genesis.clone(),
            revisions_skipped,
            changes: vec![],
            keeps_alarms: true,
        };
        assert_eq!(refusal(&file, &import_as), "the raised revision is too large");
    }
}

#[test]
fn a_snapshot_can_be_examined_without_a_store() {
    let mut fixture = filled(3);
    fixture.one(put("key 1", "last")).unwrap();
    let reader = fixture.store.reader();
    let mut keys = BTreeMap::new();
    let mut visit = |row: KeyVersion<'_>| {
        match row.version {
            0 => keys.remove(row.key),
            _ => keys.insert(row.key.to_vec(), row.value.to_vec()),
        };
    };
    let examined = examine_snapshot(Cursor::new(snapshot(&reader)), &mut visit).unwrap();
    let found = reader.range(&everything()).unwrap().kvs;
    let found: BTreeMap<_, _> =
        found.iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())).collect();
    assert_eq!(keys, found);
    assert_eq!(examined.revision, reader.revision());
    assert_eq!(examined.auth_revision, reader.auth_revision());
    assert!(!examined.is_auth_on && examined.users.is_empty());
    assert!(examine_snapshot(Cursor::new(b"text"), &mut |_| {}).is_err());
}

#[test]
fn a_new_cluster_may_begin_with_changes_of_keys() {
    let fixture = filled(1);
    let reader = fixture.store.reader();
    let kvs = reader.range(&everything()).unwrap().kvs;
    let changed = KeyValue { value: "other".into(), version: 2, ..kvs[0].clone() };
    let deleted = KeyValue { version: 0, ..kvs[1].clone() };
    let cluster = CLUSTER;
    let index = LogIndex(1);
    let term = Term(1);
    let import_as = ImportAs::NewCluster {
        genesis: Genesis { cluster, members: vec![], index, term },
        revisions_skipped: 10,
        changes: vec![changed.clone(), deleted],
        keeps_alarms: false,
    };
    let (mut store, imported) = import(&snapshot(&reader), &import_as);
    let changed = KeyValue { mod_revision: imported.revision, ..changed };
    let expected: Vec<_> = [changed].into_iter().chain(kvs[2..].iter().cloned()).collect();
    for _ in 0..2 {
        assert_eq!(store.reader().range(&everything()).unwrap().kvs, expected);
        while store.purge() {}
    }
}

#[test]
fn a_new_cluster_may_leave_the_alarms_behind() {
    let mut fixture = filled(1);
    let activate = pb::alarm_request::AlarmAction::Activate.into();
    let alarm = pb::AlarmType::Nospace.into();
    let raise = pb::AlarmRequest { action: activate, member_id: 300, alarm };
    fixture.one(Request::Alarm(raise)).unwrap();
    let file = snapshot(&fixture.store.reader());
    for keeps_alarms in [true, false] {
        let cluster = CLUSTER;
        let index = LogIndex(1);
        let term = Term(1);
        let genesis = Genesis { cluster, members: vec![], index, term };
        let import_as =
            ImportAs::NewCluster { genesis, revisions_skipped: 0, changes: vec![], keeps_alarms };
        let (store, _) = import(&file, &import_as);
        assert_eq!(store.reader().alarms().len(), usize::from(keeps_alarms));
    }
}

#[test]
fn a_store_is_imported_into_an_empty_engine_only() {
    let fixture = filled(1);
    let file = snapshot(&fixture.store.reader());
    let again = Store::import(&*fixture.engine, Cursor::new(file), &ImportAs::Member(CLUSTER));
    let why = again.unwrap_err().to_string();
    assert_eq!(why, "store: a snapshot is imported into an empty folder only");
}

#[test]
fn the_hash_behind_a_snapshot_is_compared() {
    let mut file = snapshot(&filled(1).store.reader());
    let verify = |file: &[u8]| verify_snapshot(Cursor::new(file)).map_err(|why| why.to_string());
    assert_eq!(verify(&file), Ok(false));
    file.extend(Sha256::digest(&file));
    assert_eq!(verify(&file), Ok(true));
    import(&file, &ImportAs::Member(CLUSTER));
    file[5000] ^= 1;
    let why = "store: bad snapshot: its content does not match its hash";
    assert_eq!(verify(&file), Err(why.to_owned()));
}

#[test]
fn an_unfinished_compaction_at_zero_survives_a_restart_and_a_snapshot() {
    let mut fixture = filled(1);
    fixture.one(compact(0)).unwrap();
    let reopened = Store::open(fixture.engine.clone(), &Options::default()).unwrap();
    assert_eq!(reopened.reader().compact_revision(), 0);
    check_import(&reopened.reader(), Arc::new(Memory::new(ENGINE)), ClusterId(1));
}

#[test]
fn the_revision_survives_a_restart_after_each_slice_of_a_purge() {
    let options = Options { compaction_rows: 1, ..Options::default() };
    let mut fixture = Fixture::new(&options);
    fixture.apply(vec![put("a", "1"), put("a", "2"), delete("a"), compact(4)]);
    let mut has_more = true;
    while has_more {
        has_more = fixture.store.purge();
        let reopened = Store::open(fixture.engine.clone(), &options).unwrap().reader();
        assert_eq!((reopened.revision(), reopened.compact_revision()), (4, 4));
    }
}
