//! Entries with compressed values: they have the same effect as those without, and bad ones none.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::corners::Fixture;
use super::split::{UNCACHED, decide, seen};
use crate::engine::Engine as _;
use crate::store::rows::codec::compress;
use crate::store::schema::{COMPRESSED_LOG_FORMAT, VALUES_FAMILY, revision_start_key};
use crate::store::{
    Caller, Options, Rejection, Request, append_stamped_command, begin_entry, is_known_entry,
};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{self as pb, PutRequest};
use kat_proto::ids::ProposalId;
use kat_proto::kat::log::compressed_write::Write;
use kat_proto::kat::log::{self, CompressedWrite};

const LEASE: i64 = 1 << 40;

fn fixture(options: &Options) -> Fixture {
    let mut fixture = Fixture::new(options);
    let grant = pb::LeaseGrantRequest { ttl: 9, id: LEASE };
    fixture.apply(vec![decide(COMPRESSED_LOG_FORMAT), Request::LeaseGrant(grant)]);
    fixture
}

/// Returns an entry as a cluster of this storage format writes it, and its uncompressed size.
fn entry(requests: &[Request], format: u32) -> (Bytes, usize) {
    let mut entry = begin_entry();
    let stamp = log::Stamp { millis: 1, address: Bytes::new() };
    let mut size = entry.len();
    let id = ProposalId::default();
    let caller = Caller::default();
    for request in requests.iter().cloned() {
        size += append_stamped_command(&mut entry, id, &caller, request, Some(&stamp), || format);
    }
    (entry.into(), size)
}

/// Returns an entry whose only command is `write`, without a caller.
fn entry_of(write: &CompressedWrite) -> Bytes {
    let mut entry = begin_entry();
    prost::encoding::message::encode(2, write, &mut entry);
    entry.into()
}

fn put_request(value: &[u8]) -> PutRequest {
    PutRequest { key: "k".into(), value: value.to_vec().into(), ..PutRequest::default() }
}

/// Draws a put with any options. Its value is small, compresses, or does not compress.
fn any_put() -> impl Strategy<Value = PutRequest> {
    let key = (0..3u8, prop::sample::select(vec![1, 1, 300, 9000]));
    (key, 0..4u8, any::<u8>(), 0..8u8).prop_map(|((key, key_len), kind, seed, option)| {
        let noise = Vec::from_iter((0..70).flat_map(|at| Sha256::digest([seed, at])));
        let value = [vec![seed], vec![seed; 5000], noise.repeat(2), noise];
        PutRequest {
            key: key.to_string().repeat(key_len).into(),
            value: value[usize::from(kind)].clone().into(),
            lease: [0, 0, LEASE][usize::from(seed % 3)],
            prev_kv: true,
            ignore_lease: option == 0,
            ignore_value: option == 1,
        }
    })
}

fn any_request() -> impl Strategy<Value = Request> {
    let op = any_put().prop_map(Op::RequestPut).prop_recursive(2, 8, 3, |op| {
        let ops =
            prop::collection::vec(op.prop_map(|it| pb::RequestOp { request: Some(it) }), 0..3);
        (ops.clone(), ops, 0..2).prop_map(|(success, failure, result)| {
            let compare = vec![pb::Compare { key: "none".into(), result, ..Default::default() }];
            Op::RequestTxn(pb::TxnRequest { compare, success, failure })
        })
    });
    op.prop_map(|op| match op {
        Op::RequestPut(put) => Request::Put(put),
        Op::RequestTxn(txn) => Request::Txn(txn),
        other => unreachable!("{other:?}"),
    })
}

proptest! {
    #![proptest_config(crate::properties::seeded_cases(48))]

    #[test]
    fn compressed_entries_have_the_effect_of_whole_ones(
        entries in prop::collection::vec(prop::collection::vec(any_request(), 1..4), 1..8),
    ) {
        let [mut whole, mut compressed] = [(); 2].map(|()| fixture(&UNCACHED));
        for requests in entries {
            let [(before, size), (after, same_size)] =
                [COMPRESSED_LOG_FORMAT - 1, COMPRESSED_LOG_FORMAT].map(|it| entry(&requests, it));
            prop_assert_eq!([size, same_size], [before.len(); 2]);
            prop_assert!(after.len() <= size && is_known_entry(&after));
            let expected = whole.apply_entry(&before);
            let applied = compressed.apply_entry(&after);
            let mut answers = expected.answers.iter().zip(&applied.answers);
            prop_assert!(answers.all(|(one, other)| one.outcome == other.outcome));
            prop_assert!(expected.changes == applied.changes);
        }
        let [whole, compressed] = [whole, compressed].map(|it| it.store.reader());
        prop_assert!(seen(&whole) == seen(&compressed));
        prop_assert_eq!(whole.sizes(), compressed.sizes());
        prop_assert_eq!(compressed.verify_files_and_values(&mut |_| true), Ok(()));
    }
}

#[test]
fn a_compressed_command_has_no_request_that_an_earlier_release_would_apply() {
    let requests = [Request::Put(put_request(&[7; 100_000]))];
    let request_in = |format| {
        let (entry, _) = entry(&requests, format);
        (entry.len() < 1000, log::Entry::decode(entry).unwrap().commands.remove(0).request)
    };
    assert!(request_in(COMPRESSED_LOG_FORMAT - 1) == (false, Some(requests[0].clone())));
    assert!(request_in(COMPRESSED_LOG_FORMAT) == (true, None));
}

#[test]
fn the_store_keeps_the_block_of_the_log() {
    // 270 literal bytes, a match of 2,569, and 5 literal bytes. A compressor needs only 25 bytes.
    let block = [&[0xff, 255, 0][..], &[7; 270], &[1, 0], &[255; 10], &[0, 0x50], &[7; 5]].concat();
    let values = vec![[&2844u32.to_be_bytes()[..], &block].concat().into()];
    let mut fixture = fixture(&UNCACHED);
    let write = Some(Write::Put(put_request(&[])));
    let applied = fixture.apply_entry(&entry_of(&CompressedWrite { write, values }));
    assert!(applied.changes[0].events[0].kv.value == [7; 2844][..]);
    let stored = fixture.engine.get(VALUES_FAMILY, &revision_start_key(2)).unwrap();
    assert!(stored.ends_with(&block[3..]), "{stored:?}");
}

#[test]
fn a_malformed_value_rejects_its_command_and_changes_nothing() {
    let packed = compress(&[7; 5000]).unwrap();
    let with_length = |length: u32| Bytes::from([&length.to_be_bytes(), &packed[4..]].concat());
    let mut all = vec![vec![packed.clone(); 2], vec![Bytes::from_static(b"\0\0\0\x01x")]];
    all.extend([0, 4999, 5001, u32::MAX].map(|length| vec![with_length(length)]));
    all.extend((1..packed.len()).map(|end| vec![packed.slice(..end)]));
    let mut fixture = fixture(&UNCACHED);
    for values in all {
        let write = CompressedWrite { write: Some(Write::Put(put_request(&[]))), values };
        let applied = fixture.apply_entry(&entry_of(&write));
        assert_eq!(applied.answers[0].outcome, Err(Rejection::Malformed), "{write:?}");
    }
    assert_eq!(fixture.store.reader().revision(), 1);
}
