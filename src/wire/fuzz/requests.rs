//! The target `requests`: gRPC calls, one after another, from their bytes to the store.
//!
//! Each call is a record: its method number, the offset at which its body is split in two, the
//! body's length, and the body. Valid writes are applied. Reads are answered as a message, as rows
//! and in chunks, and all forms must agree. At the end, the store must equal a reopened store.

use std::sync::Arc;

use prost::Message;

use crate::api::fuzz as api;
use crate::api::fuzz::DecodedCall;
use kat_core::engine::Memory;
use kat_core::store::{
    Access, Caller, ENGINE, Genesis, KeyRange, Options, RangeRows, Reader, Request, Store,
    append_command, begin_entry,
};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::ids::{ClusterId, LeaseId, LogIndex, MemberId, ProposalId, Revision, Term};

const TERM: Term = Term(1);

/// A flag in a record's first byte: the body lacks the gRPC length prefix, so the target adds it.
const ADD_LENGTH_PREFIX_FLAG: u8 = 0x80;
/// A flag in a record's first byte: the caller is the user `root`.
const AS_ROOT_FLAG: u8 = 0x40;

/// The chunk size, in bytes, in which ranges and histories are read.
const CHUNK_BYTES: usize = 16;

/// Runs the `requests` fuzz target: executes each call in the input against a new store.
pub(super) fn run(data: &[u8]) {
    let mut server = FuzzedServer::new();
    let mut rest = data;
    while let [call, cut, length, behind @ ..] = rest {
        let (bytes, left) = behind.split_at(behind.len().min(usize::from(*length)));
        server.execute_call(*call, usize::from(*cut), bytes);
        rest = left;
    }
    server.check_after_reopen();
}

struct FuzzedServer {
    engine: Arc<Memory>,
    store: Store,
}

impl FuzzedServer {
    fn new() -> FuzzedServer {
        let engine = Arc::new(Memory::new(ENGINE));
        let genesis =
            Genesis { cluster: ClusterId(1), members: vec![], index: LogIndex(1), term: TERM };
        Store::found(&*engine, &genesis);
        let store = FuzzedServer::open_store(&engine);
        FuzzedServer { engine, store }
    }

    fn open_store(engine: &Arc<Memory>) -> Store {
        let engine = Arc::clone(engine);
        Store::open(engine, &Options::default()).expect("what a store wrote it can read")
    }

    /// Decodes and executes one gRPC call, unless the API rejects it. `call` holds the method
    /// number and flags; the body `bytes` arrives in two chunks, split at offset `cut`.
    fn execute_call(&mut self, call: u8, cut: usize, bytes: &[u8]) {
        let mut body = Vec::new();
        if call & ADD_LENGTH_PREFIX_FLAG != 0 {
            let length = u32::try_from(bytes.len()).expect("a record is short");
            body.push(0);
            body.extend_from_slice(&length.to_be_bytes());
        }
        body.extend_from_slice(bytes);

        let (first, second) = body.split_at(cut.min(body.len()));
        let Ok(wish) = api::take(call & !(ADD_LENGTH_PREFIX_FLAG | AS_ROOT_FLAG), &[first, second])
        else {
            return;
        };

        let reader = self.store.reader();
        let caller = match call & AS_ROOT_FLAG {
            0 => Caller::default(),
            _ => Caller {
                user: "root".to_owned(),
                auth_revision: reader.auth_revision(),
                ..Caller::default()
            },
        };
        match wish {
            DecodedCall::Write(request) => self.apply_write(&caller, request),
            read => execute_read(&reader, &caller, read),
        }
    }

    fn apply_write(&mut self, caller: &Caller, request: Request) {
        let before = self.store.reader().revision();
        let index = LogIndex(self.store.reader().applied().0 + 1);
        let id = ProposalId { member: MemberId(1), boot: 1, count: index.0 };
        let mut entry = begin_entry();
        append_command(&mut entry, id, caller, request);

        let applied = self.store.apply(index, TERM, &entry.into());
        assert_eq!(applied.answers.len(), 1, "one command has one answer");
        assert_eq!(applied.answers[0].id, id);
        let after = self.store.reader().revision();
        assert_eq!(
            after,
            before + i64::from(!applied.changes.is_empty()),
            "a change is one revision"
        );
    }

    /// Purges compacted rows, and checks that the store equals one reopened from its engine.
    fn check_after_reopen(mut self) {
        while self.store.purge() {}

        let before = self.store.reader();
        let after = FuzzedServer::open_store(&self.engine).reader();
        assert_eq!(before.hash(), after.hash());
        assert_eq!(before.hash_kv(0).is_ok(), after.hash_kv(0).is_ok());
        assert_eq!(before.revision(), after.revision());
        assert_eq!(before.compact_revision(), after.compact_revision());
        assert_eq!(before.leases(), after.leases());
        assert_eq!(before.alarms(), after.alarms());
        assert_eq!((before.users(), before.roles()), (after.users(), after.roles()));
        assert_eq!(before.auth_revision(), after.auth_revision());
        assert_eq!(before.is_auth_on(), after.is_auth_on());
        assert_eq!(before.keys_total(), after.keys_total());
        let everything =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        assert_eq!(before.range(&everything), after.range(&everything));
    }
}

/// Executes a read request, even if the caller lacks permission.
fn execute_read(reader: &Reader, caller: &Caller, wish: DecodedCall) {
    match wish {
        DecodedCall::Range(request) => {
            let _may = reader.may_read(caller, &request.key, &request.range_end);
            check_range(reader, &request);
        }
        DecodedCall::Stream(request) => check_range_stream(reader, &request),
        DecodedCall::Txn(request) => {
            let _may = reader.may_txn(caller, &request);
            if let Ok(answer) = reader.txn(&request) {
                let wanted = if answer.succeeded { request.success } else { request.failure };
                assert_eq!(answer.responses.len(), wanted.len(), "an answer for each");
            }
        }
        DecodedCall::Watch(create) => check_watch_history(reader, &create),
        DecodedCall::Hash(revision) => drop(reader.hash_kv(revision)),
        DecodedCall::Lease(id) => {
            let _may = reader.may_use(caller, LeaseId(id), Access::Write);
            reader.lease(LeaseId(id));
        }
        DecodedCall::User(name) => drop((reader.roles_of(&name), reader.password_of(&name))),
        DecodedCall::Role(name) => drop(reader.permissions_of(&name)),
        DecodedCall::Nothing | DecodedCall::Write(_) => {}
    }
}

/// Executes a range request both as one `RangeResponse` and as incrementally encoded rows, and
/// checks that the results are equal.
fn check_range(reader: &Reader, request: &pb::RangeRequest) {
    let answer = reader.range(request);
    if let Ok(answer) = &answer {
        let found = i64::try_from(answer.kvs.len()).expect("a list fits into memory");
        assert!(found <= answer.count, "more keys than there are");
        assert!(request.limit <= 0 || found <= request.limit, "more keys than were wanted");
    }
    match reader.range_rows(request) {
        Ok(Some(rows)) => {
            assert_eq!(encode_range_rows(rows), answer.expect("it was found").encode_to_vec());
        }
        Ok(None) => {}
        Err(refused) => assert_eq!(answer, Err(refused)),
    }
}

/// Encodes the rows of a range as a `RangeResponse`.
fn encode_range_rows(mut rows: RangeRows) -> Vec<u8> {
    let pb::RangeResponse { header, more, count, .. } = rows.frame();
    let head = pb::RangeResponse { header, ..Default::default() };
    let tail = pb::RangeResponse { more, count, ..Default::default() };
    let mut message = head.encode_to_vec();
    while rows.read(&mut message, CHUNK_BYTES).expect("nothing is compacted meanwhile") {}
    message.extend(tail.encode_to_vec());
    message
}

/// Checks that the chunks of a streamed range add up to the whole range, ignoring their order.
fn check_range_stream(reader: &Reader, request: &pb::RangeRequest) {
    let mut whole = reader.range(request);
    let Ok(mut pieces) = reader.range_stream(request, CHUNK_BYTES) else {
        assert!(whole.is_err(), "it was found");
        return;
    };

    let mut sum = pb::RangeResponse::default();
    while let Some(piece) = pieces.next_piece().expect("nothing is compacted meanwhile") {
        sum.kvs.extend(piece.kvs);
        sum = pb::RangeResponse { kvs: sum.kvs, ..piece };
    }

    sum.kvs.sort_by(|a, b| a.key.cmp(&b.key));
    if let Ok(whole) = &mut whole {
        whole.kvs.sort_by(|a, b| a.key.cmp(&b.key));
    }
    assert_eq!(Ok(sum), whole);
}

/// Reads a key range's history from the watch's start revision, and checks its revisions and keys.
fn check_watch_history(reader: &Reader, create: &pb::WatchCreateRequest) {
    let range = KeyRange::new(&create.key, &create.range_end);
    let mut from = Revision(create.start_revision);
    let newest = reader.revision();
    while from.0 <= newest {
        let Ok(history) = reader.history(&range, from, CHUNK_BYTES) else { return };
        for changes in &history.changes {
            assert!((from.0..=newest).contains(&changes.revision.0), "a revision out of place");
            let mut keys = changes.events.iter().map(|event| &event.kv.key);
            assert!(keys.all(|key| range.holds(key)), "a key out of place");
        }
        assert!(history.next > from, "it goes on");
        from = history.next;
    }
}

/// Encodes a call of the gRPC method `call` as an input record.
fn encode_call_record(call: &str, message: &[u8]) -> Vec<u8> {
    let number = api::number(call).expect("the method exists");
    // A longer message is cut off.
    let length = u8::try_from(message.len()).unwrap_or(u8::MAX);
    let kept = &message[..usize::from(length)];
    [&[number | ADD_LENGTH_PREFIX_FLAG | AS_ROOT_FLAG, 3, length], kept].concat()
}

/// Returns the seed inputs: every call with all fields set, and sequences of related calls.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> = (0..5)
        .flat_map(api::examples)
        .map(|example| encode_call_record(&example.call, &example.message))
        .collect();
    seeds.push([key_write_calls(), range_calls()].concat());
    seeds.push([lease_calls(), key_write_calls()].concat());
    seeds.push([auth_calls(), key_write_calls(), range_calls()].concat());
    seeds
}

fn key_write_calls() -> Vec<u8> {
    let put = |key: &'static str, value: &'static str| pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    let deletion = pb::DeleteRangeRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let op = |op| pb::RequestOp { request: Some(op) };
    let nested =
        pb::TxnRequest { success: vec![op(Op::RequestPut(put("b", "3")))], ..Default::default() };
    let compare = pb::Compare { key: "a".into(), ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(Op::RequestTxn(nested)), op(Op::RequestPut(put("c", "4")))],
        failure: vec![op(Op::RequestDeleteRange(deletion.clone()))],
    };

    let compaction = pb::CompactionRequest { revision: 3, physical: false };
    let watch = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 3,
        ..Default::default()
    };
    let watch = pb::watch_request::RequestUnion::CreateRequest(watch);
    let watch = pb::WatchRequest { request_union: Some(watch) };

    [
        encode_call_record("/etcdserverpb.KV/Put", &put("a", "1").encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/Put", &put("b", "2").encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/DeleteRange", &deletion.encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/Txn", &txn.encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/Compact", &compaction.encode_to_vec()),
        encode_call_record("/etcdserverpb.Watch/Watch", &watch.encode_to_vec()),
    ]
    .concat()
}

fn range_calls() -> Vec<u8> {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let sorted = pb::RangeRequest {
        sort_order: pb::range_request::SortOrder::Descend.into(),
        sort_target: pb::range_request::SortTarget::Value.into(),
        limit: 2,
        min_mod_revision: 1,
        ..all.clone()
    };
    let earlier = pb::RangeRequest { revision: 3, ..all.clone() };
    [
        encode_call_record("/etcdserverpb.KV/Range", &all.encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/Range", &sorted.encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/RangeStream", &earlier.encode_to_vec()),
    ]
    .concat()
}

fn lease_calls() -> Vec<u8> {
    let grant = pb::LeaseGrantRequest { ttl: 60, id: 7 };
    let put = pb::PutRequest { key: "a".into(), lease: 7, ..Default::default() };
    let revoke = pb::LeaseRevokeRequest { id: 7 };
    let ask = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    [
        encode_call_record("/etcdserverpb.Lease/LeaseGrant", &grant.encode_to_vec()),
        encode_call_record("/etcdserverpb.KV/Put", &put.encode_to_vec()),
        encode_call_record("/etcdserverpb.Lease/LeaseTimeToLive", &ask.encode_to_vec()),
        encode_call_record("/etcdserverpb.Lease/LeaseRevoke", &revoke.encode_to_vec()),
    ]
    .concat()
}

fn auth_calls() -> Vec<u8> {
    let user = "root".to_owned();
    let role = "root".to_owned();
    let add = pb::AuthUserAddRequest { name: user.clone(), ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user, role: role.clone() };
    let permission =
        kat_proto::authpb::Permission { perm_type: 2, key: "a".into(), range_end: "c".into() };
    let permit = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(permission) };
    let role = pb::AuthRoleAddRequest { name: role };

    [
        encode_call_record("/etcdserverpb.Auth/UserAdd", &add.encode_to_vec()),
        encode_call_record("/etcdserverpb.Auth/RoleAdd", &role.encode_to_vec()),
        encode_call_record("/etcdserverpb.Auth/RoleGrantPermission", &permit.encode_to_vec()),
        encode_call_record("/etcdserverpb.Auth/UserGrantRole", &grant.encode_to_vec()),
        encode_call_record("/etcdserverpb.Auth/AuthEnable", &[]),
    ]
    .concat()
}
