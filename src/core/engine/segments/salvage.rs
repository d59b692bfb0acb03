//! Reads the valid records of damaged segments.
//!
//! A damaged record may have replaced any earlier row. So only the entries after the last damage
//! are kept. The metadata rows come from the first record of the last segment, or from the recorded
//! [`SyncedPosition`] if the damage is in that segment. Damage after that position cannot be
//! skipped: it may hide a vote.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::names;
use super::record::{
    ENTRIES_FAMILY, PREAMBLE_BYTES, RECORD_END_MARKER, Record, SegmentPreamble, SyncMarks,
};
use super::recovery::{length_without_trailing_zeros, read_records_from};
use super::rows::RowIndex;
use crate::engine::durable::SyncedPosition;
use crate::engine::{Batch, Change, Engine, Memory, Options};

/// The usable part of a damaged log: all metadata rows, and the entries after the last damage.
pub(super) struct SalvagedLog {
    pub(super) rows: RowIndex,
    /// The number of the last segment.
    pub(super) newest: u64,
    /// The key of the last entry that the log had, even if that entry was lost.
    pub(super) last_key: u64,
}

/// A callback that gets a segment number, a record, and whether damage precedes the record.
type RecordVisitor<'a> = dyn FnMut(u64, &Record<'_>, bool) + 'a;

/// Reads damaged segments, and skips the damage. Returns `None` if the damage hides the metadata
/// rows or the last key. `position` is how far the log is known to be synced, and `is_final` means
/// that nothing was written after it.
pub(super) fn salvage_segments(
    directory: &Path,
    position: Option<&SyncedPosition>,
    is_final: bool,
) -> Option<SalvagedLog> {
    let mut files = names::list_segments(directory).ok()?;
    let newest_file = files.last().map(|(number, _)| *number);
    let newest = newest_file.max(position.map(|synced| synced.segment))?;
    let bytes = match files.pop_if(|(number, _)| *number == newest) {
        Some((_, path)) if names::is_unsealed(&path) => read_or_empty_on_eio(&path)?,
        // The newest file is sealed, so its successor is missing.
        Some(_) => return None,
        None => Vec::new(),
    };

    let mut rows = RowIndex::default();
    // `before` is the number of the last earlier segment, and the end of its valid records.
    let before = visit_records_in_files(&files, None, &mut |number, record, follows_damage| {
        apply_record(&mut rows, number, record, follows_damage);
    })?;
    let preamble = SegmentPreamble::decode(&bytes, newest);
    // Records between the segments were lost, and may have replaced any earlier entry.
    if !follows_previous_segment(preamble, before) {
        rows.clear_entries();
    }

    let is_of_segment = |position: &&SyncedPosition| {
        position.segment == newest && preamble.is_none_or(|preamble| preamble.salt == position.salt)
    };
    let Some(position) = position.filter(is_of_segment) else {
        // Without a recorded position, the last segment must be intact. Its first record has all
        // metadata rows.
        rows.set_metadata_rows(&[]);
        read_records_from(&bytes, preamble?, PREAMBLE_BYTES, None, &mut |record| {
            rows.apply_record(newest, record);
        })
        .ok()?;
        return Some(SalvagedLog { last_key: rows.last_key()?, rows, newest });
    };
    salvage_last_segment(&bytes, position, is_final, &mut rows)?;
    Some(SalvagedLog { last_key: rows.last_key().unwrap_or(position.last_key), rows, newest })
}

/// Reads the last segment into `rows`, and skips damage before `position`. Returns `None` if the
/// damage cannot be skipped.
fn salvage_last_segment(
    bytes: &[u8],
    position: &SyncedPosition,
    is_final: bool,
    rows: &mut RowIndex,
) -> Option<()> {
    let number = position.segment;
    let salt = position.salt;
    let synced = position.end as usize;
    let end = visit_valid_records(bytes, salt, synced, &mut |record, follows_damage| {
        apply_record(rows, number, record, follows_damage);
    });
    if end != synced {
        // Damage that reaches the position may also have destroyed later records.
        let ends_before = bytes.get(synced.checked_sub(1)?) == RECORD_END_MARKER.first()
            || Record::decode(bytes, salt, synced).is_ok();
        if end > synced || !(is_final || ends_before) {
            return None;
        }
        rows.clear_entries();
    }

    // The position has the metadata rows as of its time, and only later records can change them.
    rows.set_metadata_rows(&position.small);
    if !is_final {
        // The read uses only the salt; the other fields of the preamble are placeholders.
        let preamble = SegmentPreamble { number, previous_end: 0, salt };
        let marks = Some(SyncMarks { synced, oldest: number });
        read_records_from(bytes, preamble, synced, marks, &mut |record| {
            rows.apply_record(number, record);
        })
        .ok()?;
    }
    Some(())
}

fn apply_record(rows: &mut RowIndex, number: u64, record: &Record<'_>, follows_damage: bool) {
    if follows_damage {
        rows.clear_entries();
    }
    rows.apply_record(number, record);
}

/// Visits each run of consecutive valid records, as an in-memory engine with the rows that the run
/// wrote. Entries with keys below `from` are left out.
pub(in crate::engine) fn visit_intact_runs(
    directory: &Path,
    options: Options,
    position: Option<&SyncedPosition>,
    from: &[u8],
    visit: &mut dyn FnMut(&dyn Engine),
) {
    let empty = || Memory::new(Options { wal: false, ..options });
    let mut run = empty();
    let files = names::list_segments(directory).unwrap_or_default();

    visit_records_in_files(&files, position, &mut |_, record, follows_damage| {
        // A lost record may have replaced any earlier row, so damage ends the run.
        if follows_damage {
            visit(&std::mem::replace(&mut run, empty()));
        }

        let mut batch = Batch::default();
        for row in record.rows() {
            match row.change {
                Change::Put(key, _) if row.family == ENTRIES_FAMILY && key < from => {}
                Change::Put(key, value) => batch.put(row.family, key, value),
                Change::Delete(key) => batch.delete(row.family, key),
                Change::DeleteRange(first, end) => batch.delete_range(row.family, first, end),
            }
        }
        run.write(batch);
    });
    visit(&run);
}

/// The number of a segment, and the end of its last valid record.
type SegmentEnd = Option<(u64, usize)>;

/// Visits all valid records of `files`, and returns where the last one ends. Returns `None` if a
/// file cannot be read.
fn visit_records_in_files(
    files: &[(u64, PathBuf)],
    position: Option<&SyncedPosition>,
    visit: &mut RecordVisitor<'_>,
) -> Option<SegmentEnd> {
    let mut before = None;
    for (number, path) in files {
        let bytes = read_or_empty_on_eio(path)?;
        let preamble = SegmentPreamble::decode(&bytes, *number);
        let mut is_broken = !follows_previous_segment(preamble, before);
        before = None;

        // Without its salt, no record of a segment can be verified.
        let salt = match (preamble, position) {
            (Some(preamble), _) => preamble.salt,
            (None, Some(position)) if position.segment == *number => position.salt,
            (None, _) => continue,
        };
        let end = visit_valid_records(&bytes, salt, usize::MAX, &mut |record, follows_damage| {
            // A break between segments counts as damage before the first record only.
            visit(*number, record, std::mem::take(&mut is_broken) || follows_damage);
        });
        if end > PREAMBLE_BYTES {
            before = Some((*number, end));
        }
    }
    Some(before)
}

/// Tells whether a segment begins where the valid records of the previous one end.
fn follows_previous_segment(preamble: Option<SegmentPreamble>, before: SegmentEnd) -> bool {
    preamble.zip(before).is_some_and(|(preamble, (number, end))| {
        number.checked_add(1) == Some(preamble.number) && end as u64 == preamble.previous_end
    })
}

/// Visits the valid records that begin before `limit`, each with whether damage precedes it.
/// Returns the end of the last one.
fn visit_valid_records(
    bytes: &[u8],
    salt: u32,
    limit: usize,
    visit: &mut dyn FnMut(&Record<'_>, bool),
) -> usize {
    let limit = limit.min(length_without_trailing_zeros(bytes));
    let mut end = PREAMBLE_BYTES;
    while let Some(record) = (end..limit).find_map(|at| Record::decode(bytes, salt, at).ok()) {
        visit(&record, record.start != end);
        end = record.end_offset();
    }
    end
}

/// Reads a file. A file with a bad sector (`EIO`) counts as empty; other errors give `None`.
fn read_or_empty_on_eio(path: &Path) -> Option<Vec<u8>> {
    match fs::read(path) {
        Err(why) if Errno::from_io_error(&why) == Some(Errno::IO) => Some(Vec::new()),
        read => read.ok(),
    }
}

#[cfg(test)]
mod tests;
