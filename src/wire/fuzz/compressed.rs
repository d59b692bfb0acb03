//! The part of the target `entry` for kat's own entries: commands with compressed values.

use prost::Message as _;

use super::etcd::open_store_of_newest_format;
use kat_core::store::{begin_entry, is_known_entry};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::log::CompressedWrite;
use kat_proto::kat::log::compressed_write::Write;

/// The number of the field `commands` in an entry.
const COMMANDS_FIELD_NUMBER: u32 = 2;
const LEASE: i64 = 5;

/// Applies `command`, an encoded `CompressedWrite`. Every row that it stores must be intact.
pub(super) fn apply(command: &[u8]) {
    let Ok(write) = CompressedWrite::decode(command) else { return };
    let mut entry = begin_entry();
    prost::encoding::message::encode(COMMANDS_FIELD_NUMBER, &write, &mut entry);
    let entry = entry.into();
    if is_known_entry(&entry) {
        let grant = pb::LeaseGrantRequest { ttl: 9, id: LEASE };
        let mut store = open_store_of_newest_format(kat_core::store::Request::LeaseGrant(grant));
        for index in [4, 5] {
            store.apply(LogIndex(index), Term(1), &entry);
        }
        // This verifies each value against its stub, and panics if they differ.
        store.reader().write_stream(&mut Vec::new()).expect("memory takes everything");
    }
}

/// Returns inputs of the target `entry`: the start of kat's entries, and a command.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    // The length; one literal and a match of 2,569; two literals and a match of 8; 12 literals.
    let sequences: [&[u8]; 6] =
        [&[0x1f, 7, 1, 0], &[255; 10], &[0], &[0x24, 1, 2, 2, 0], &[0xc0], &[7; 12]];
    let packed = [&2592u32.to_be_bytes()[..], &sequences.concat()].concat();

    let put = |lease| pb::PutRequest { key: "k".into(), lease, ..Default::default() };
    let op =
        |lease| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(lease))) };
    let txn = pb::TxnRequest { compare: vec![], success: vec![op(LEASE)], failure: vec![op(0)] };
    let seed = |(write, count)| {
        let write =
            CompressedWrite { write: Some(write), values: vec![packed.clone().into(); count] };
        [begin_entry(), write.encode_to_vec()].concat()
    };
    [(Write::Put(put(0)), 1), (Write::Txn(txn), 2)].map(seed).to_vec()
}
