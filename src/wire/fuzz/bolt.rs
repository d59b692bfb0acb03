//! The target `bolt`: a bbolt file, which is read, written and read again.
//!
//! If the first input byte is zero, the rest is the file. Otherwise the byte is the root page's
//! number, and length-prefixed pages follow. They are padded, numbered and placed after valid meta
//! pages, because random mutations would hardly find a valid checksum.
//!
//! A file that can be read must survive a write and a second read unchanged. If the file imports as
//! a snapshot, the resulting store must serve reads and writes.

use std::io::{self, Cursor};
use std::sync::Arc;

use prost::Message as _;

use kat_core::engine::Memory;
use kat_core::engine::bolt::{self, Item, Writer};
use kat_core::store::{
    Caller, ENGINE, ImportAs, Options, Request, Store, append_command, begin_entry,
    examine_snapshot,
};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, ProposalId, Term};
use kat_proto::kat::log::LeaseExpire;
use kat_proto::mvccpb::KeyValue;

/// The smallest bbolt page size, in bytes.
const PAGE_BYTES: usize = 1024;
/// The number of the first page after the meta pages.
const FIRST_DATA_PAGE: u64 = 2;
/// bbolt's flags for branch pages and leaf pages.
const BRANCH_PAGE_FLAG: u8 = 1;
const LEAF_PAGE_FLAG: u8 = 2;
/// The minimum bytes that a row occupies in a bbolt file, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 16;

/// An item read from a bbolt file. All items between a `Bucket` and its `End` are in that bucket.
#[derive(Debug, PartialEq)]
enum BoltItem {
    Bucket(Vec<u8>),
    Row(Vec<u8>, Vec<u8>),
    End,
}

/// Runs the `bolt` fuzz target on one input.
pub(super) fn run(data: &[u8]) {
    match data {
        [] => {}
        [0, file @ ..] => check_bolt_file(file),
        [root, pages @ ..] => check_bolt_file(&build_bolt_file(*root, pages)),
    }
}

fn check_bolt_file(file: &[u8]) {
    check_round_trip(file);
    drop(examine_snapshot(Cursor::new(file), &mut |_| {}));
    if let Some(store) = import_as_store(file) {
        let again = store.reader().snapshot(|_| Vec::new()).expect("memory takes everything");
        let again = import_as_store(&again).expect("what a store wrote can be imported");
        assert_eq!(again.reader().hash(), store.reader().hash());
        exercise_store(store);
    }
}

fn import_as_store(file: &[u8]) -> Option<Store> {
    let engine = Arc::new(Memory::new(ENGINE));
    Store::import(&*engine, Cursor::new(file), &ImportAs::Member(ClusterId(1))).ok()?;
    Some(Store::open(engine, &Options::default()).expect("what was imported can be opened"))
}

/// Reads, overwrites and deletes all keys of a store, and expires all its leases.
fn exercise_store(mut store: Store) {
    let reader = store.reader();
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found = reader.range(&all).expect("the newest revision can be read");

    let put = |kv: KeyValue| pb::PutRequest { key: kv.key, ..Default::default() };
    let puts = found.kvs.into_iter().map(put).map(Request::Put);
    let ids = reader.leases().into_iter().map(|(id, ..)| id.0).collect();
    let pb::RangeRequest { key, range_end, .. } = all.clone();
    let deletion = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let last = [Request::LeaseExpire(LeaseExpire { ids }), Request::DeleteRange(deletion)];

    let mut entry = begin_entry();
    for request in puts.chain(last) {
        append_command(&mut entry, ProposalId::default(), &Caller::agent(), request);
    }
    store.apply(LogIndex(reader.applied().0 + 1), Term(1), &entry.into());
    while store.purge() {}
    assert!(reader.hash_kv(0).is_ok() && reader.range(&all).is_ok());
}

fn check_round_trip(file: &[u8]) {
    let Ok(found) = read_items(file) else { return };
    let row = |found: &BoltItem| match found {
        BoltItem::Bucket(name) => ROW_OVERHEAD_BYTES + name.len(),
        BoltItem::Row(key, value) => ROW_OVERHEAD_BYTES + key.len() + value.len(),
        BoltItem::End => 0,
    };
    let bytes: usize = found.iter().map(row).sum();
    assert!(bytes <= file.len(), "{bytes} bytes of a file of {}", file.len());

    let written = bolt::write(|file| write_items(&mut found.iter(), file), |_| Vec::new());
    let again = read_items(&written.expect("memory takes everything"));
    assert_eq!(again.expect("what was written can be read"), found);
}

fn read_items(file: &[u8]) -> io::Result<Vec<BoltItem>> {
    let mut found = Vec::new();
    bolt::read(Cursor::new(file), |item| {
        found.push(match item {
            Item::Bucket(name) => BoltItem::Bucket(name.to_vec()),
            Item::Row(key, value) => BoltItem::Row(key.to_vec(), value.to_vec()),
            Item::End => BoltItem::End,
        });
        Ok(())
    })?;
    Ok(found)
}

/// Writes the items of a bucket, up to its `End`.
fn write_items(
    found: &mut std::slice::Iter<'_, BoltItem>,
    file: &mut Writer<'_>,
) -> io::Result<()> {
    while let Some(item) = found.next() {
        match item {
            BoltItem::Bucket(name) => {
                // The rows are walked anew for each pass over a file.
                file.bucket(name, |file| write_items(found, file))?;
            }
            BoltItem::Row(key, value) => file.put(key, value)?,
            BoltItem::End => break,
        }
    }
    Ok(())
}

/// Builds a bbolt file from length-prefixed pages, which follow the two meta pages.
fn build_bolt_file(root: u8, mut pages: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    let mut number = FIRST_DATA_PAGE;
    while let [length, rest @ ..] = pages {
        let (page, behind) = rest.split_at(rest.len().min(usize::from(*length)));
        body.extend_from_slice(&number.to_le_bytes());
        body.extend_from_slice(page);
        body.resize(body.len().next_multiple_of(PAGE_BYTES), 0);
        pages = behind;
        number += 1;
    }

    let page_bytes = u32::try_from(PAGE_BYTES).expect("a page is small");
    let meta = bolt::meta(page_bytes, u64::from(root), number, 1);
    let mut file = [&[0; 16], &meta[..]].concat();
    file.resize(2 * PAGE_BYTES, 0);
    file.extend(body);
    file
}

/// Returns the seed inputs: small bbolt files, whole and as lists of pages.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let rows = |count: u8| {
        move |file: &mut Writer<'_>| {
            file.bucket(b"key", |file| (1..=count).try_for_each(|key| file.put(&[key], b"value")))?;
            file.bucket(b"lease", |_| Ok(()))?;
            file.put(b"meta", b"1")
        }
    };
    let file = |fill: &dyn Fn(&mut Writer<'_>) -> io::Result<()>| {
        bolt::write(fill, |_| Vec::new()).expect("memory takes everything")
    };

    let whole = file(&rows(3));
    let nested = file(&|file: &mut Writer<'_>| {
        file.bucket(b"a", |file| file.bucket(b"b", |file| file.put(b"c", b"d")))
    });
    let store = file(&write_example_store);

    let mut seeds =
        vec![[&[0], &whole[..]].concat(), seed_from_file(&whole), seed_from_file(&nested)];
    seeds.push(seed_from_file(&store));
    seeds.push(branch_page_seed());
    seeds.push(inline_bucket_seed());
    seeds
}

/// Writes the snapshot of a store with a key, a deletion and a lease.
fn write_example_store(file: &mut Writer<'_>) -> io::Result<()> {
    let kv = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        value: "v".into(),
        lease: 7,
    };
    let deleted = KeyValue { key: "k".into(), ..KeyValue::default() };
    let seven = &[0, 0, 0, 0, 0, 0, 0, 7];

    file.bucket(b"key", |file| {
        file.put(b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", &kv.encode_to_vec())?;
        file.put(b"\0\0\0\0\0\0\0\x03_\0\0\0\0\0\0\0\0t", &deleted.encode_to_vec())
    })?;
    // The fields `ID` and `TTL`.
    file.bucket(b"lease", |file| file.put(seven, &[0x08, 7, 0x10, 60]))?;
    file.bucket(b"meta", |file| {
        file.put(b"consistent_index", seven)?;
        file.put(b"scheduledCompactRev", b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0")?;
        file.put(b"term", seven)
    })
}

/// Converts a small bbolt file to a fuzz input of length-prefixed pages.
fn seed_from_file(file: &[u8]) -> Vec<u8> {
    let pages = file.chunks(4096).skip(2);
    let root = u8::try_from(file.len() / 4096 - 1).expect("it is short");
    let mut seed = vec![root];
    for page in pages {
        let end = page.iter().rposition(|byte| *byte != 0).map_or(8, |last| last + 1);
        seed.push(u8::try_from(end - 8).expect("a page is short"));
        seed.extend_from_slice(&page[8..end]);
    }
    seed
}

/// Returns the fuzz input for a branch page with two leaves.
fn branch_page_seed() -> Vec<u8> {
    let leaf = |key: u8| {
        encode_page_record(
            &[LEAF_PAGE_FLAG, 1],
            &[&encode_leaf_element(0, 1, 1)[..], &[key, 7]].concat(),
        )
    };
    let child = |page: u8| [[0; 8], u64::from(page).to_le_bytes()].concat();
    let branch = encode_page_record(&[BRANCH_PAGE_FLAG, 2], &[child(2), child(3)].concat());
    [vec![4], leaf(b'a'), leaf(b'b'), branch].concat()
}

/// Returns the fuzz input for an inline bucket, which is stored inside its parent's row.
fn inline_bucket_seed() -> Vec<u8> {
    let inside = [
        &[0; 16 + 8][..],
        &encode_page_header(&[LEAF_PAGE_FLAG, 1]),
        &encode_leaf_element(0, 1, 1),
        b"kv",
    ]
    .concat();
    let outside =
        [&encode_leaf_element(1, 1, u8::try_from(inside.len()).expect("it is small")), &b"b"[..]];
    [vec![2], encode_page_record(&[LEAF_PAGE_FLAG, 1], &[outside.concat(), inside].concat())]
        .concat()
}

/// Encodes the part of a page header that follows the page number: the kind and the element count.
fn encode_page_header(kind_and_count: &[u8; 2]) -> [u8; 8] {
    let [kind, count] = *kind_and_count;
    [kind, 0, count, 0, 0, 0, 0, 0]
}

/// Encodes the header of a leaf's last element: its flags, and the lengths of key and value.
fn encode_leaf_element(flags: u8, key: u8, value: u8) -> [u8; 16] {
    let mut row = [0; 16];
    for (at, number) in [(0, flags), (4, 16), (8, key), (12, value)] {
        row[at] = number;
    }
    row
}

fn encode_page_record(kind_and_count: &[u8; 2], body: &[u8]) -> Vec<u8> {
    let page = [&encode_page_header(kind_and_count), body].concat();
    [&[u8::try_from(page.len()).expect("a page is short")], &page[..]].concat()
}
