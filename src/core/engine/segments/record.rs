//! The format of a segment. Numbers are little-endian, and checksums are CRC-32C.
//!
//! ```text
//! preamble  "kat-log1" · number (8) · end of the previous segment (8) · salt (4) · checksum (4)
//! record    header · table · data · 0xa5
//! header    "\xa5kat" · rows (4) · bytes of data (4) · synced (4) · oldest (8)
//!           · checksum of the table (4) · checksum of salt, position and header (4)
//! table     for each row: kind (1) · family (1) · two lengths (4 each) · checksum of its data (4)
//! data      for each row: key and value, key, or the two bounds of a range
//! ```
//!
//! `synced` is the position up to which the segment was durable when the record was written, and
//! `oldest` the number of the first segment that is still needed. No client knows the salt, so a
//! client's value cannot be mistaken for a header.

use std::ops::Range;

use crc32c::{crc32c, crc32c_append};

use crate::engine::{Batch, Change, Family};

const SEGMENT_MAGIC: &[u8; 8] = b"kat-log1";
const RECORD_MAGIC: &[u8; 4] = b"\xa5kat";
/// The last byte of a record. It is not zero, so that a record which ends in zeros is incomplete.
pub(super) const RECORD_END_MARKER: [u8; 1] = [0xa5];

pub(super) const PREAMBLE_BYTES: usize = 32;
pub(super) const RECORD_HEADER_BYTES: usize = 32;
const ROW_DESCRIPTOR_BYTES: usize = 14;

const PUT_KIND: u8 = 1;
const DELETE_KIND: u8 = 2;
const DELETE_RANGE_KIND: u8 = 3;

/// The column family of the raft entries, whose rows are read from disk instead of kept in memory.
pub(super) const ENTRIES_FAMILY: Family = Family(0);

/// The fixed-size header at the start of a segment file.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentPreamble {
    pub(super) number: u64,
    /// The byte offset at which the last record of the previous segment ends.
    pub(super) previous_end: u64,
    pub(super) salt: u32,
}

impl SegmentPreamble {
    pub(super) fn encode(self) -> Vec<u8> {
        let SegmentPreamble { number, previous_end, salt } = self;
        let fields = [*SEGMENT_MAGIC, number.to_le_bytes(), previous_end.to_le_bytes()];
        let mut bytes = [fields.as_flattened(), &salt.to_le_bytes()].concat();
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the preamble from a segment's bytes. Returns `None` if it is invalid, or names
    /// another segment than `number`.
    pub(super) fn decode(segment: &[u8], number: u64) -> Option<SegmentPreamble> {
        let bytes = segment.get(..PREAMBLE_BYTES)?;
        let preamble =
            SegmentPreamble { number, previous_end: u64_at(bytes, 16), salt: u32_at(bytes, 24) };
        (preamble.encode() == bytes).then_some(preamble)
    }
}

/// The log's state as each record header stores it: the offset up to which the segment was synced,
/// and the number of the oldest segment that is still needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncMarks {
    pub(super) synced: usize,
    pub(super) oldest: u64,
}

/// One batch as stored in a segment, with valid checksums.
pub(super) struct Record<'a> {
    pub(super) marks: SyncMarks,
    /// The record's byte offset in the segment.
    pub(super) start: usize,
    table: &'a [u8],
    data: &'a [u8],
}

/// One change of a record.
pub(super) struct RecordRow<'a> {
    pub(super) family: Family,
    pub(super) change: Change<'a>,
    /// The byte range of the row's data in the segment. `checksum` covers that range.
    pub(super) place: Range<usize>,
    pub(super) checksum: u32,
}

/// Encodes the header and the row table of a batch's record. The batch's bytes follow as the data.
pub(super) fn encode_header_and_table(
    batch: &Batch,
    marks: SyncMarks,
    salt: u32,
    start: usize,
) -> Vec<u8> {
    let mut table = Vec::with_capacity(batch.len() * ROW_DESCRIPTOR_BYTES);
    for (family, change) in batch.changes() {
        let (kind, first, second) = match change {
            Change::Put(key, value) => (PUT_KIND, key, value),
            Change::Delete(key) => (DELETE_KIND, key, &[][..]),
            Change::DeleteRange(from, to) => (DELETE_RANGE_KIND, from, to),
        };
        assert!(is_valid_row(kind, family, first.len()), "the key of an entry has eight bytes");
        table.extend([kind, family.0]);
        let checksum = crc32c_append(crc32c(first), second);
        table.extend(
            [to_u32(first.len()), to_u32(second.len()), checksum].map(u32::to_le_bytes).concat(),
        );
    }
    prepend_record_header(&table, batch.bytes(), marks, salt, start)
}

/// Encodes a record's header, followed by its row `table`. `data` is the data's length in bytes.
pub(super) fn prepend_record_header(
    table: &[u8],
    data: usize,
    marks: SyncMarks,
    salt: u32,
    start: usize,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(RECORD_HEADER_BYTES + table.len());
    bytes.extend(RECORD_MAGIC);
    for number in [table.len() / ROW_DESCRIPTOR_BYTES, data, marks.synced] {
        bytes.extend(to_u32(number).to_le_bytes());
    }
    bytes.extend(marks.oldest.to_le_bytes());
    bytes.extend(crc32c(table).to_le_bytes());
    bytes.extend(header_checksum(&bytes, salt, start).to_le_bytes());
    bytes.extend(table);
    bytes
}

/// Returns the size of a batch's record, in bytes.
pub(super) fn record_bytes(batch: &Batch) -> usize {
    RECORD_HEADER_BYTES
        + batch.len() * ROW_DESCRIPTOR_BYTES
        + batch.bytes()
        + RECORD_END_MARKER.len()
}

/// Returns the `SyncMarks` of the record header at offset `start`, if a valid header is there.
pub(super) fn sync_marks_at(segment: &[u8], salt: u32, start: usize) -> Option<SyncMarks> {
    let header = segment.get(start..)?.get(..RECORD_HEADER_BYTES)?;
    let is_valid = header.starts_with(RECORD_MAGIC)
        && u32_at(header, 28) == header_checksum(&header[..28], salt, start);
    if !is_valid {
        return None;
    }
    Some(SyncMarks { synced: u32_at(header, 12) as usize, oldest: u64_at(header, 16) })
}

impl<'a> Record<'a> {
    /// Builds a record from a batch and from `encoded`, the header and row table that
    /// [`encode_header_and_table`] returned for that batch.
    pub(super) fn from_batch(
        encoded: &'a [u8],
        batch: &'a Batch,
        marks: SyncMarks,
        start: usize,
    ) -> Record<'a> {
        Record { marks, start, table: &encoded[RECORD_HEADER_BYTES..], data: &batch.bytes }
    }

    /// Decodes the record at byte offset `start`, and verifies its checksums.
    ///
    /// # Errors
    /// Fails with the byte range of the record's first part that is invalid or beyond the segment's
    /// end.
    pub(super) fn decode(segment: &'a [u8], salt: u32, start: usize) -> Result<Self, Range<usize>> {
        let table_at = start + RECORD_HEADER_BYTES;
        let marks = sync_marks_at(segment, salt, start).ok_or(start..table_at)?;
        let data_at = table_at + u32_at(segment, start + 4) as usize * ROW_DESCRIPTOR_BYTES;
        let end_at = data_at + u32_at(segment, start + 8) as usize;

        let table = match segment.get(table_at..data_at) {
            Some(table) if crc32c(table) == u32_at(segment, start + 24) => table,
            _ => return Err(table_at..data_at),
        };

        let mut at = data_at;
        for row in table.as_chunks::<ROW_DESCRIPTOR_BYTES>().0 {
            // A row's data has two parts: key and value, or the two bounds of a range.
            let first = u32_at(row, 2) as usize;
            let second = u32_at(row, 6) as usize;
            let place = at..at + first + second;
            if place.end > end_at || !is_valid_row(row[0], Family(row[1]), first) {
                return Err(table_at..data_at);
            }
            at = place.end;
            let is_intact =
                segment.get(place.clone()).is_some_and(|data| crc32c(data) == u32_at(row, 10));
            if !is_intact {
                return Err(place);
            }
        }

        if at != end_at || segment.get(end_at) != RECORD_END_MARKER.first() {
            return Err(end_at..end_at + RECORD_END_MARKER.len());
        }
        Ok(Record { marks, start, table, data: &segment[data_at..end_at] })
    }

    /// Returns the byte offset in the segment at which the record ends.
    pub(super) fn end_offset(&self) -> usize {
        self.start
            + RECORD_HEADER_BYTES
            + self.table.len()
            + self.data.len()
            + RECORD_END_MARKER.len()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = RecordRow<'a>> {
        let mut rest = self.data;
        let mut at = self.start + RECORD_HEADER_BYTES + self.table.len();
        self.table.as_chunks::<ROW_DESCRIPTOR_BYTES>().0.iter().map(move |row| {
            let (first, after) = rest.split_at(u32_at(row, 2) as usize);
            let (second, after) = after.split_at(u32_at(row, 6) as usize);
            let place = at..at + first.len() + second.len();
            rest = after;
            at = place.end;
            let change = match row[0] {
                PUT_KIND => Change::Put(first, second),
                DELETE_KIND => Change::Delete(first),
                _ => Change::DeleteRange(first, second),
            };
            RecordRow { family: Family(row[1]), change, place, checksum: u32_at(row, 10) }
        })
    }
}

fn is_valid_row(kind: u8, family: Family, key_bytes: usize) -> bool {
    matches!(kind, DELETE_KIND | DELETE_RANGE_KIND)
        || (kind == PUT_KIND && (family != ENTRIES_FAMILY || key_bytes == 8))
}

fn header_checksum(header: &[u8], salt: u32, start: usize) -> u32 {
    crc32c_append(crc32c_append(salt, &(start as u64).to_le_bytes()), header)
}

/// Converts a length or an offset to the `u32` that the format stores.
pub(super) fn to_u32(number: usize) -> u32 {
    u32::try_from(number).expect("a batch is far smaller than 4 GiB")
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}
