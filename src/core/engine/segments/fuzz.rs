//! The fuzz target `segment`: the reader of the raft log's files.
//!
//! Random changes would hardly find a valid checksum. So unless the first byte of an input is zero,
//! it is the number of rows of a record, whose table and data follow and get a valid header here.

use super::record::{
    ENTRIES_FAMILY, HEADER_BYTES, PREAMBLE_BYTES, Preamble, RECORD_END, SyncMarks, encode, frame,
};
use super::recovery::read;
use super::rows::RowIndex;
use crate::engine::{Batch, Family};

const PREAMBLE: Preamble = Preamble { number: 1, previous_end: 0, salt: 7 };
const MARKS: SyncMarks = SyncMarks { synced: 0, oldest: 1 };

/// Reads any bytes as a segment. What is left after a torn write must read as a whole segment.
pub fn run(input: &[u8]) {
    let bytes = match input.split_first() {
        None => return,
        Some((0, bytes)) => bytes.to_vec(),
        Some((rows, rest)) => {
            let (table, data) = rest.split_at(14 * usize::from(*rows).min(rest.len() / 14));
            let framed = frame(table, data.len(), MARKS, PREAMBLE.salt, PREAMBLE_BYTES);
            [&PREAMBLE.encode(), &framed, data, &RECORD_END].concat()
        }
    };
    let mut rows = RowIndex::default();
    let Ok(first) = read(&bytes, 1, &mut |record| rows.apply(1, record)) else { return };
    for place in rows.span(&[], None) {
        let row = &bytes[place.start as usize..place.end as usize];
        assert!(row.starts_with(&place.key) && crc32c::crc32c(row) == place.checksum);
    }
    let again = read(&bytes[..first.end], 1, &mut |_| ()).expect("the valid records remain valid");
    assert_eq!((again.end, again.marks, again.is_torn), (first.end, first.marks, false));
}

/// Returns a segment of two records, and one record without its header.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut batch = Batch::default();
    batch.put(ENTRIES_FAMILY, &1_u64.to_be_bytes(), b"entry");
    batch.put(Family(1), b"cut", &[0; 16]);
    batch.delete(Family(1), b"boot");
    batch.delete_range(ENTRIES_FAMILY, &2_u64.to_be_bytes(), &u64::MAX.to_be_bytes());
    let mut segment = PREAMBLE.encode();
    for _ in 0..2 {
        let marks = SyncMarks { synced: segment.len(), ..MARKS };
        let encoded = encode(&batch, marks, PREAMBLE.salt, segment.len());
        segment.extend([&encoded, &batch.bytes, &RECORD_END[..]].concat());
    }
    let table = &encode(&batch, MARKS, 0, 0)[HEADER_BYTES..];
    vec![[&[0][..], &segment].concat(), [&[4], table, &batch.bytes].concat()]
}
