//! The targets for what stock etcd writes: `wal`, `snap`, `entry` and `snapshot`.
//!
//! Random changes would hardly find a valid checksum. So unless the first byte of an input is
//! zero, the rest is framed and given its checksums here.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use kat_core::engine::{self, Memory, MemoryGenerations};
use kat_core::replica::stock::in_memory::{EtcdFiles, begin_compatible};
use kat_core::replica::stock::{WalWriter, read_snap};
use kat_core::replica::{self, Clock, Engines, Identity, LOG_FAMILIES, Retention, Timings};
use kat_core::store::stock::{Roster, encode, is_etcd_entry, is_readable};
use kat_core::store::{self, AccountChange, Caller, ENGINE, Genesis, Request, Store};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, ProposalId, Term};
use kat_proto::kat::etcd_log::record::Kind;
use kat_proto::kat::etcd_log::{self, SnapshotFile};
use kat_proto::kat::{log, peer};

const CLUSTER: ClusterId = ClusterId(7);

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

fn empty_engines() -> Engines {
    let log = Memory::new(engine::Options { families: LOG_FAMILIES, wal: true });
    Engines { log: Arc::new(log), states: Arc::new(MemoryGenerations::new(ENGINE)) }
}

fn example_member(id: u64) -> pb::Member {
    pb::Member { id, peer_ur_ls: vec![format!("http://{id}")], ..pb::Member::default() }
}

/// Creates the in-memory engines of one member of a two-member cluster that still uses etcd's entry
/// format (the compatible phase of a migration). Its store is at index 2, term 1.
fn bootstrapped_engines() -> Engines {
    let engines = empty_engines();
    let members = vec![example_member(1), example_member(2)];
    let genesis = Genesis { cluster: CLUSTER, members, index: LogIndex(2), term: Term(1) };
    let identity = Identity { cluster: CLUSTER, member: MemberId(1) };
    replica::found(&engines, identity, &genesis).expect("memory has no errors");
    begin_compatible(&engines);
    engines
}

fn example_etcd_files() -> EtcdFiles {
    EtcdFiles::of(&bootstrapped_engines()).expect("a compatible member can go back")
}

fn open_example_store() -> Store {
    let engine = bootstrapped_engines().states.open(0).expect("memory has no errors");
    Store::open(engine, &store::Options::default()).expect("it was just written")
}

/// Runs the `wal` fuzz target, which imports the input as an etcd WAL. After the first byte, each
/// record is its kind, its length and its data. After a successful import, the member must start,
/// and must convert back to etcd's format.
pub(super) fn fuzz_wal(data: &[u8]) {
    let Some((mode, mut rest)) = data.split_first() else { return };
    let mut wal = rest.to_vec();
    if *mode != 0 {
        wal.clear();
        let mut writer = WalWriter::default();
        while let [kind, length, tail @ ..] = rest {
            let (data, tail) = tail.split_at(tail.len().min(usize::from(*length)));
            let kind = Kind::try_from(i32::from(*kind)).unwrap_or(Kind::Entry);
            writer.write_data(&mut wal, kind, data.to_vec()).expect("memory takes everything");
            rest = tail;
        }
    }

    let engines = empty_engines();
    if (EtcdFiles { wal, ..example_etcd_files() }).take_over(&engines, 0).is_err() {
        return;
    }
    let again = EtcdFiles::of(&engines).expect("what was taken over can go back");
    again.take_over(&empty_engines(), 0).expect("what went back can be taken over");

    let second = Duration::from_secs(1);
    let options = replica::Options {
        timings: Timings { heartbeat: second, election_ticks: 10, request_timeout: second },
        request_bytes_max: 1 << 20,
        store: store::Options::default(),
        slow_apply: second,
        compaction_pause: None,
        election_ticks_exact: Some(10),
        advances_election: false,
        force_new_cluster: false,
        retention: Retention { cut_after: 20, entries: 10 },
    };
    replica::open(engines, Arc::new(StoppedClock), &options).expect("what was taken over opens");
}

pub(super) fn wal_seeds() -> Vec<Vec<u8>> {
    let record = |kind: Kind, data: Vec<u8>| {
        let head = [kind as u8, u8::try_from(data.len()).expect("the seeds are short")];
        [&head, &data[..]].concat()
    };
    let identity = etcd_log::Identity { member: 1, cluster: CLUSTER.0 };
    let snapshot = etcd_log::SnapshotRecord { index: Some(2), term: Some(1), conf_state: None };

    let mut framed = vec![1];
    framed.extend(record(Kind::Identity, identity.encode_to_vec()));
    framed.extend(record(Kind::Snapshot, snapshot.encode_to_vec()));

    for (index, data) in (3..).zip(entry_seeds()) {
        let (r#type, data) = match data.strip_prefix(&[kat_proto::kat::CONF_CHANGE_TAG]) {
            Some(change) => (peer::EntryType::ConfChange.into(), change.to_vec().into()),
            None => (peer::EntryType::Normal.into(), data.into()),
        };
        let entry = peer::Entry { r#type, term: 2, index, data, context: Bytes::new() };
        framed.extend(record(Kind::Entry, entry.encode_to_vec()));
    }

    let hard_state = peer::HardState { term: 2, vote: 2, commit: 8 };
    framed.extend(record(Kind::HardState, hard_state.encode_to_vec()));
    vec![framed, [&[0], &example_etcd_files().wal[..]].concat()]
}

/// Runs the `snap` fuzz target, which parses an etcd `.snap` file, or the v2 store JSON in it. A
/// readable input must survive a round trip.
pub(super) fn fuzz_snap_file(data: &[u8]) {
    let file = match data {
        [] => return,
        [0, file @ ..] => file.to_vec(),
        [_, json @ ..] => {
            let snapshot = peer::Snapshot { data: json.to_vec().into(), metadata: None };
            let data = Bytes::from(snapshot.encode_to_vec());
            SnapshotFile { checksum: Some(crc32c::crc32c(&data)), data }.encode_to_vec()
        }
    };

    if let Ok(roster) = read_snap(file.into()) {
        let again = Roster::from_json(&roster.to_json()).expect("what was written can be read");
        assert_eq!((again.members(), again.version()), (roster.members(), roster.version()));
    }
}

pub(super) fn snap_file_seeds() -> Vec<Vec<u8>> {
    let json =
        Roster::new(vec![example_member(1), example_member(0xab)], Some(&"3.5.0".to_owned()))
            .to_json();
    vec![
        [&[0], &example_etcd_files().snap.unwrap_or_default()[..]].concat(),
        [&[1], &json[..]].concat(),
    ]
}

/// Runs the `entry` fuzz target, which applies a raft entry in etcd's format. An entry that passes
/// `is_readable` must not panic. An input that starts like kat's entries is a compressed command.
pub(super) fn fuzz_entry(data: &[u8]) {
    if let Some(command) = data.strip_prefix(&store::begin_entry()[..]) {
        return super::compressed::apply(command);
    }
    let data = Bytes::copy_from_slice(data);
    if is_etcd_entry(&data) && is_readable(&data) {
        let mut store = open_example_store();
        for index in [3, 4] {
            store.apply(LogIndex(index), Term(1), &data);
        }
        assert!(store.reader().is_compatible(), "only an entry of kat finishes a migration");
    }
}

pub(super) fn entry_seeds() -> Vec<Vec<u8>> {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let range = pb::RangeRequest { key: "k".into(), revision: 9, ..Default::default() };
    let ops = [
        pb::request_op::Request::RequestPut(put.clone()),
        pb::request_op::Request::RequestRange(range),
    ];
    let success = ops.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
    let role = AccountChange::RoleAdd(pb::AuthRoleAddRequest { name: "r".into() });

    let requests = [
        Request::Put(put),
        Request::Txn(pb::TxnRequest { success, ..Default::default() }),
        Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 1, id: 5 }),
        Request::Accounts(log::Accounts { change: Some(role) }),
        Request::MemberAttributes(log::MemberAttributes { member: 1, ..Default::default() }),
        Request::MemberAdd(log::MemberAdd {
            member: Some(example_member(3)),
            ..Default::default()
        }),
        Request::MemberRemove(log::MemberRemove { member: 2 }),
    ];

    let reader = open_example_store().reader();
    let entry =
        |request| encode(&reader, 9, &Caller::default(), request).expect("etcd has such an entry");
    let v2 = etcd_log::V2Request {
        id: 1 << 40,
        method: "PUT".into(),
        path: "/0/version".into(),
        value: "3.5.0".into(),
        ..Default::default()
    };
    requests.into_iter().map(entry).chain([v2.encode_to_vec()]).collect()
}

/// Runs the `snapshot` fuzz target, which imports the body of a snapshot transfer between members.
/// If the first byte is zero, kat's row stream follows; otherwise a length-prefixed raft snapshot
/// and an etcd database. An imported store must open.
pub(super) fn fuzz_peer_snapshot(data: &[u8]) {
    let engine = Arc::new(Memory::new(ENGINE));
    let imported = match data {
        [] => return,
        [0, stream @ ..] => Store::import_stream(&*engine, stream, CLUSTER),
        [_, body @ ..] => {
            let mut body = body;
            let Ok(snapshot) = peer::Snapshot::decode_length_delimited(&mut body) else { return };
            // If the input has no database, the raft snapshot is paired with a valid database.
            let database =
                if body.is_empty() { example_etcd_files().database } else { body.to_vec() };
            replica::import_etcd(&*engine, CLUSTER, &snapshot, Cursor::new(database))
        }
    };

    if imported.is_ok() {
        Store::open(engine, &store::Options::default()).expect("what was imported can be opened");
    }
}

pub(super) fn peer_snapshot_seeds() -> Vec<Vec<u8>> {
    let reader = open_example_store().reader();
    let mut stream = vec![0];
    let mut message = vec![1];
    reader.write_stream(&mut stream).expect("memory takes everything");
    let database = reader.export_for_etcd(|view| {
        message.extend(view.raft_snapshot().encode_length_delimited_to_vec());
        Vec::new()
    });
    let whole = [message.clone(), database.expect("memory takes everything")].concat();
    vec![stream, compressed_value_seed(), message, whole]
}

/// Opens a store, and applies at index 3 `request` and the move to the newest storage format.
pub(super) fn open_store_of_newest_format(request: Request) -> Store {
    let raise = |format| {
        Request::ClusterVersion(log::ClusterVersion {
            version: "3.7.0".to_owned(),
            format,
            writer: "fuzz".to_owned(),
        })
    };
    let mut store = open_example_store();
    let mut entry = store::begin_entry();
    // In format 4, the store itself compresses values, which `append_command` does not.
    for request in [raise(4), request, raise(store::FORMAT)] {
        store::append_command(&mut entry, ProposalId::default(), &Caller::agent(), request);
    }
    store.apply(LogIndex(3), Term(1), &entry.into());
    store
}

/// Returns a seed input for the `snapshot` target: a row stream that contains a compressed value.
fn compressed_value_seed() -> Vec<u8> {
    let put = pb::PutRequest { key: "k".into(), value: vec![7; 3000].into(), ..Default::default() };
    let store = open_store_of_newest_format(Request::Put(put));
    let mut stream = vec![0];
    store.reader().write_stream(&mut stream).expect("memory takes everything");
    assert!(stream.len() < 3000, "the value is compressed");
    stream
}
