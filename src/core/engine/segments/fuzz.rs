//! The fuzz target `segment`: the reader of the raft log's files.
//!
//! Random changes would hardly find a valid checksum. So unless the first byte of an input is zero,
//! it is the number of rows of a record, whose table and data follow and get a valid header here.

use super::record::{
    ENTRIES_FAMILY, PREAMBLE_BYTES, RECORD_END_MARKER, RECORD_HEADER_BYTES, SegmentPreamble,
    SyncMarks, encode_header_and_table, prepend_record_header,
};
use super::recovery::read_segment;
use super::rows::RowIndex;
use crate::engine::{Batch, Family};

const SAMPLE_PREAMBLE: SegmentPreamble = SegmentPreamble { number: 1, previous_end: 0, salt: 7 };
const SAMPLE_SYNC_MARKS: SyncMarks = SyncMarks { synced: 0, oldest: 1 };

/// Reads any bytes as a segment. What is left after a torn write must read as a whole segment.
pub fn run(input: &[u8]) {
    let bytes = match input.split_first() {
        None => return,
        Some((0, bytes)) => bytes.to_vec(),
        Some((rows, rest)) => {
            let (table, data) = rest.split_at(14 * usize::from(*rows).min(rest.len() / 14));
            let framed = prepend_record_header(
                table,
                data.len(),
                SAMPLE_SYNC_MARKS,
                SAMPLE_PREAMBLE.salt,
                PREAMBLE_BYTES,
            );
            [&SAMPLE_PREAMBLE.encode(), &framed, data, &RECORD_END_MARKER].concat()
        }
    };

    let mut rows = RowIndex::default();
    let Ok(first) = read_segment(&bytes, 1, &mut |record| rows.apply_record(1, record)) else {
        return;
    };
    for place in rows.adjacent_entry_locations(&[], None) {
        let row = &bytes[place.start as usize..place.end as usize];
        assert!(row.starts_with(&place.key) && crc32c::crc32c(row) == place.checksum);
    }

    let again =
        read_segment(&bytes[..first.end], 1, &mut |_| ()).expect("the valid records remain valid");
    assert_eq!((again.end, again.marks, again.is_torn), (first.end, first.marks, false));
}

/// Returns a segment of two records, and one record without its header.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut batch = Batch::default();
    batch.put(ENTRIES_FAMILY, &1_u64.to_be_bytes(), b"entry");
    batch.put(Family(1), b"cut", &[0; 16]);
    batch.delete(Family(1), b"boot");
    batch.delete_range(ENTRIES_FAMILY, &2_u64.to_be_bytes(), &u64::MAX.to_be_bytes());
    let mut segment = SAMPLE_PREAMBLE.encode();
    for _ in 0..2 {
        let marks = SyncMarks { synced: segment.len(), ..SAMPLE_SYNC_MARKS };
        let encoded = encode_header_and_table(&batch, marks, SAMPLE_PREAMBLE.salt, segment.len());
        segment.extend([&encoded, &batch.bytes, &RECORD_END_MARKER[..]].concat());
    }
    let table = &encode_header_and_table(&batch, SAMPLE_SYNC_MARKS, 0, 0)[RECORD_HEADER_BYTES..];
    vec![[&[0][..], &segment].concat(), [&[4], table, &batch.bytes].concat()]
}
