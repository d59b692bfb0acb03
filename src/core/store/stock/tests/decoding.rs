//! Tests of the entries that etcd decodes and prost does not.

use std::io::Cursor;
use std::sync::Arc;

use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::applying::{apply_entry, open, v2};
use crate::engine::Memory;
use crate::store::stock::{RaftConfState, TakeoverPosition, WalReview, import, names};
use crate::store::{ENGINE, Options, Store, is_known_entry};
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::ids::{ClusterId, LogIndex, Term};

fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(number, &bytes.to_vec(), &mut out);
    out
}

fn entry(number: u32, fields: &[&[u8]]) -> Vec<u8> {
    [field(number, &fields.concat()), field(100, &[0x08, 9])].concat()
}

fn has(store: &Store, key: &'static str) -> bool {
    let range = RangeRequest { key: key.into(), ..Default::default() };
    store.reader().range(&range).unwrap().count == 1
}

#[test]
fn the_fields_that_etcd_skips_are_skipped() {
    let group = [[0x7b].repeat(5000), field(1, b"other"), [0x7c].repeat(5000)].concat();
    let overflow = [&[0x78][..], &[0xff; 9], &[0x7f]].concat();
    let wrong_types = [0x08, 1, 0x1a, 0, 0x15, 1, 2, 3, 4];
    let other_end = [0x7b, 0x74];
    let large_number = [0xf8, 0xff, 0xff, 0xff, 0x3f, 0];
    for skipped in [&group[..], &overflow, &wrong_types, &other_end, &large_number] {
        let mut store = open("3.7.0");
        apply_entry(&mut store, entry(4, &[&field(1, b"k"), skipped])).unwrap();
        let put = field(2, &[&field(1, b"in txn")[..], skipped].concat());
        let op = field(2, &[&put[..], &group].concat());
        apply_entry(&mut store, entry(6, &[&op, &overflow])).unwrap();
        assert!(has(&store, "k") && has(&store, "in txn") && !has(&store, "other"));
    }
}

#[test]
fn a_txn_of_any_depth_takes_its_path() {
    // A missing key has no value, so the txn at the bottom takes `failure`.
    let compare = field(1, &[&[0x10, 3][..], &field(3, b"missing")].concat());
    let put = |branch, key: &[u8]| field(branch, &field(2, &field(1, key)));
    let bottom = [compare, put(2, b"success"), put(3, b"failure")].concat();
    let mut heads = Vec::new();
    let mut length = bottom.len();
    for number in [4, 2].repeat(20_000) {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(length as u64, &mut head);
        length += head.len();
        heads.push(head);
    }
    heads.reverse();
    let mut store = open("3.5.0");
    apply_entry(&mut store, entry(6, &[&heads.concat(), &bottom])).unwrap();
    assert!(has(&store, "failure") && !has(&store, "success"));
}

#[test]
fn a_range_with_an_unknown_order_does_not_fail_its_txn() {
    let range = RangeRequest { key: "k".into(), sort_order: 9, ..Default::default() };
    let nested = field(2, &field(4, &field(2, &field(1, &range.encode_to_vec()))));
    let mut store = open("3.5.0");
    apply_entry(&mut store, entry(6, &[&nested, &field(2, &field(2, &field(1, b"k")))])).unwrap();
    assert!(has(&store, "k"));
}

#[test]
fn names_keep_their_bytes_through_the_store() {
    let odd: [&[u8]; 4] = [b"j\xfcrgen", b"non-utf8:6afc7267656e", b"non-utf8:61", b"a"];
    let mut store = open("3.6.0");
    for name in odd.into_iter().chain([&b"root"[..]]) {
        assert_eq!(names::unescape(names::escape(name).as_bytes()), name);
        let without_password = field(3, &[0x08, 1]);
        apply_entry(&mut store, entry(1100, &[&field(1, name), &without_password])).unwrap();
        apply_entry(&mut store, entry(1200, &[&field(1, name)])).unwrap();
        apply_entry(&mut store, entry(1104, &[&field(1, b"j\xfcrgen"), &field(2, name)])).unwrap();
    }
    apply_entry(&mut store, entry(1104, &[&field(1, b"root"), &field(2, b"root")])).unwrap();
    apply_entry(&mut store, entry(1000, &[])).unwrap();
    let database = store.reader().export_for_etcd(|_| Vec::new()).unwrap();
    let review = WalReview::new(Cursor::new(&database), None).unwrap();
    assert_eq!(review.locked_out_user().unwrap(), r"j\xfcrgen");

    let engine = Arc::new(Memory::new(ENGINE));
    let position = (LogIndex(9), Term(1));
    let votes = RaftConfState::new(&[1], &[]).unwrap();
    let source = TakeoverPosition { cluster: ClusterId(7), position, roster: None, votes };
    import(&*engine, Cursor::new(&database), &source).unwrap();
    let again = Store::open(engine, &Options::default()).unwrap();
    let roles = |store: &Store| store.reader().roles_of("non-utf8:6afc7267656e").unwrap();
    assert_eq!((roles(&again), roles(&store).len()), (roles(&store), 5));
}

#[test]
fn a_hash_is_read_as_go_reads_base64() {
    let mut store = open("3.7.0");
    apply_entry(&mut store, entry(1100, &[&field(1, b"u"), &field(4, b"AAAA")])).unwrap();
    apply_entry(&mut store, entry(1103, &[&field(1, b"u"), &field(3, b"YR=\r\n=")])).unwrap();
    assert_eq!(store.reader().password_mark("u").unwrap(), "a");
}

#[test]
fn a_v2_write_changes_only_what_it_changes_in_v3() {
    let mut store = open("3.5.0");
    for (index, method) in (3..).zip(["PUT", "POST", "DELETE", "OTHER"]) {
        let data = v2(method, "/1/key", "value").into();
        assert!(is_known_entry(&data));
        assert!(store.apply(LogIndex(index), Term(1), &data).answers.is_empty());
    }
    assert_eq!((store.reader().applied(), store.reader().revision()), (LogIndex(6), 1));
    apply_entry(&mut store, v2("PUT", "/1/0/members/1/attributes", r#"{"name":"n"}"#)).unwrap();
    assert_eq!(store.reader().members()[0].name, "n");
}
