//! Reads the segments of a directory at startup, and distinguishes a torn write from damage.
//!
//! A power cut keeps any sectors of what was written since the last sync; the others read as zeros.
//! The first invalid record of the last segment is judged like this:
//!
//! | the invalid part | after it | outcome |
//! |---|---|---|
//! | before the recorded position (`durable.rs`) | any | it was durable: damage |
//! | any | a header whose `synced` covers it | it was durable: damage |
//! | reaches the end of the data, or has a sector of zeros | no such header | a torn write |
//! | any other, such as a flipped bit | no such header | damage |
//!
//! So only damage to the records after the recorded position can pass for a torn write.
//! `consensus/log.rs` also compares the log with the position of the store.

use std::fs;
use std::ops::Range;
use std::path::Path;

use super::names::{self, is_unsealed};
use super::record::{PREAMBLE_BYTES, Record, SegmentPreamble, SyncMarks, sync_marks_at};
use super::rows::RowIndex;
use crate::engine::Damage;
use crate::engine::durable::SyncedPosition;

const SECTOR_BYTES: usize = 512;

/// The contents of an undamaged log's segments, as read at startup.
pub(super) struct RecoveredLog {
    pub(super) rows: RowIndex,
    /// The result of reading the last segment. `bytes` is that segment's contents.
    pub(super) last: SegmentSummary,
    pub(super) bytes: Vec<u8>,
    /// The numbers of earlier segments that are needed, but were not yet renamed to `.sealed`.
    pub(super) unsealed: Vec<u64>,
}

/// The result of reading one segment, apart from its rows.
#[derive(Debug)]
pub(super) struct SegmentSummary {
    pub(super) preamble: SegmentPreamble,
    /// The synced offset and the oldest needed segment, as the last valid record stores them.
    pub(super) marks: SyncMarks,
    /// The byte offset at which the last valid record ends.
    pub(super) end: usize,
    /// Whether a torn write follows the last valid record.
    pub(super) is_torn: bool,
}

/// Reads all segments that the raft log still needs, and changes nothing. `position` is how far
/// they are known to be synced.
///
/// # Errors
/// Fails if a segment is missing or damaged, or on an I/O error.
pub(super) fn read_all_segments(
    directory: &Path,
    position: Option<&SyncedPosition>,
) -> Result<RecoveredLog, Damage> {
    let io = |path: &Path, why| Damage::Io(format!("{}: {why}", path.display()));
    let corrupt = |path: &Path, why: &str| Damage::Corrupt(format!("{}: {why}", path.display()));
    let missing =
        |number| corrupt(&names::segment_path(directory, number, "*"), "the file is missing");

    let files = names::list_segments(directory).map_err(|why| io(directory, why))?;
    let (number, path) =
        files.last().ok_or_else(|| corrupt(directory, "all segments are missing"))?;
    // A segment is sealed only after its successor exists.
    if !is_unsealed(path) || position.is_some_and(|synced| synced.segment > *number) {
        return Err(missing(number.saturating_add(1)));
    }

    // The last segment is read first, because its last record names the oldest needed segment.
    let bytes = fs::read(path).map_err(|why| io(path, why))?;
    let last = read_segment(&bytes, *number, &mut |_| ()).map_err(|why| corrupt(path, &why))?;
    // Another salt means that the position was recorded for another file with this number.
    if let Some(position) = position
        && position.segment == *number
        && position.salt == last.preamble.salt
        && position.end as usize > last.end
    {
        let synced = position.end;
        let why = format!("synced data is damaged at byte {} of {synced}", last.end);
        return Err(corrupt(path, &why));
    }

    let mut rows = RowIndex::default();
    let mut unsealed = Vec::new();
    let mut before = None::<(SegmentSummary, &Path)>;
    for wanted in last.marks.oldest.min(*number)..=*number {
        let found = files.binary_search_by_key(&wanted, |(number, _)| *number);
        let path = &files[found.map_err(|_at| missing(wanted))?].1;
        let is_earlier = wanted < *number;
        let earlier =
            if is_earlier { Some(fs::read(path).map_err(|why| io(path, why))?) } else { None };
        let segment = read_segment(earlier.as_ref().unwrap_or(&bytes), wanted, &mut |record| {
            rows.apply_record(wanted, record);
        });
        let segment = segment.map_err(|why| corrupt(path, &why))?;

        // The previous segment was synced whole, so it must end where this preamble says.
        if let Some((SegmentSummary { end, .. }, path)) = before
            && end as u64 != segment.preamble.previous_end
        {
            return Err(corrupt(path, &format!("synced data is damaged at byte {end}")));
        }
        if is_earlier && is_unsealed(path) {
            unsealed.push(wanted);
        }
        before = Some((segment, path));
    }
    Ok(RecoveredLog { rows, last, bytes, unsealed })
}

/// Visits the valid records of a segment.
///
/// # Errors
/// Fails with a description if the segment is damaged. A torn write is not an error.
pub(super) fn read_segment(
    bytes: &[u8],
    number: u64,
    visit: &mut dyn FnMut(&Record<'_>),
) -> Result<SegmentSummary, String> {
    let preamble =
        SegmentPreamble::decode(bytes, number).ok_or("synced data is damaged at byte 0")?;
    read_records_from(bytes, preamble, PREAMBLE_BYTES, None, visit)
}

/// Visits records like [`read_segment`], from byte offset `end`. `marks` come from the header of
/// the record that ends there, if any.
pub(super) fn read_records_from(
    bytes: &[u8],
    preamble: SegmentPreamble,
    mut end: usize,
    mut marks: Option<SyncMarks>,
    visit: &mut dyn FnMut(&Record<'_>),
) -> Result<SegmentSummary, String> {
    let invalid = loop {
        match Record::decode(bytes, preamble.salt, end) {
            Ok(record) => {
                visit(&record);
                end = record.end_offset();
                marks = Some(record.marks);
            }
            Err(invalid) => break invalid,
        }
    };

    let written = end + length_without_trailing_zeros(&bytes[end..]);
    // A later header whose synced offset is beyond `end` proves that the record was durable.
    let covers =
        |at| sync_marks_at(bytes, preamble.salt, at).is_some_and(|later| later.synced > end);
    // A damaged header hides where the next record begins, so every position is tried.
    let marks = match marks {
        Some(marks) if !(end..written).any(covers) => marks,
        _ => return Err(format!("synced data is damaged at byte {end}")),
    };
    // A torn write reaches the end of the data, or leaves a sector of zeros.
    if invalid.end <= written && !touches_unwritten_sector(bytes, end, &invalid) {
        return Err(format!("a record is damaged at byte {end}"));
    }
    Ok(SegmentSummary { preamble, marks, end, is_torn: written > end })
}

/// Returns the length of `bytes` without trailing zeros.
pub(super) fn length_without_trailing_zeros(bytes: &[u8]) -> usize {
    let zeros = bytes
        .rchunks_exact(SECTOR_BYTES)
        .take_while(|sector| **sector == [0; SECTOR_BYTES])
        .count();
    let rest = &bytes[..bytes.len() - zeros * SECTOR_BYTES];
    rest.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns whether `part` of the record at offset `record` touches an unwritten sector: one that
/// has only zeros from the record's start on.
fn touches_unwritten_sector(bytes: &[u8], record: usize, part: &Range<usize>) -> bool {
    (part.start / SECTOR_BYTES..part.end.div_ceil(SECTOR_BYTES)).any(|sector| {
        let start = record.max(sector * SECTOR_BYTES);
        let end = bytes.len().min((sector + 1) * SECTOR_BYTES);
        bytes[start..end].iter().all(|byte| *byte == 0)
    })
}
