//! Removes the unfinished write that a power cut leaves at the end of RocksDB's MANIFEST, or of the
//! write-ahead log of a raft log that is not yet converted, before RocksDB opens them.
//!
//! A power cut keeps any part of what was written since the last sync: a file
//! may have its full length while sectors in the middle read as zeros. RocksDB
//! either refuses such a file or drops all that follows the first bad record,
//! synced or not. To tell the two apart each batch of a raft log begins with a
//! [`SyncMark`], which says up to which sequence number everything was synced when
//! the batch was written.
//!
//! | the first bad record | behind it | outcome |
//! |---|---|---|
//! | any | a batch whose mark covers it | it was synced: refused |
//! | ends with the file, or has a sector of zeros | no such batch | cut off there |
//! | any other, such as a flipped bit | no such batch | refused |
//!
//! - Files are not recycled, so what was never written reads as zeros.
//! - Records without marks, which are those of earlier versions, cover all that is
//!   before them.
//! - RocksDB writes several records into the MANIFEST before it syncs them, and a power cut may
//!   keep only the later ones. All records of one sync name the same next file number
//!   (`LogAndApplyHelper` in RocksDB's `db/version_set.cc`), and those of a later flush a higher
//!   one. So two different numbers after the first bad record prove that it was synced.
//! - Not detectable here: the *last* synced batch reads as zeros or is cut short, and nothing was
//!   written after it. Only a disk that loses synced data does this. The log is then compared with
//!   `durable.rs`, and with the store's position. The same goes for a flipped bit in that batch, if
//!   it holds a sector of zeros, and for a MANIFEST record that is followed only by the records of
//!   one sync.
//!
//! The format of the files: <https://github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format>.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crc32c::crc32c;

use super::rocks_files::{CURRENT_FILE, wal_files};
use super::{Damage, ScratchDir, pinned, synced};
use kat_proto::varint;

const BLOCK_BYTES: usize = 32 << 10;
const SECTOR_BYTES: usize = 512;
/// The size of a fragment's header, in bytes: checksum, length and kind.
const FRAGMENT_HEADER_BYTES: usize = 7;
/// Kinds of fragments: a whole record, or the first, a middle or the last part.
const FULL_FRAGMENT: u8 = 1;
const FIRST_FRAGMENT: u8 = 2;
const MIDDLE_FRAGMENT: u8 = 3;
const LAST_FRAGMENT: u8 = 4;

/// The size of the header of each batch, in bytes: the sequence number and the number of rows.
const BATCH_HEADER_BYTES: usize = 12;
/// RocksDB's tag for data that only the write-ahead log holds, followed by the length of a
/// `SyncMark`.
const SYNC_MARK_TAG: [u8; 2] = [3, 12];
/// The number of leading bytes of a batch that are examined: its header and its mark. They may span
/// two blocks.
const BATCH_PREFIX_BYTES: usize = BATCH_HEADER_BYTES + SYNC_MARK_TAG.len() + 12;

/// RocksDB's tags of fields in a record of the MANIFEST.
const LOG_NUMBER_TAG: u64 = 2;
const NEXT_FILE_NUMBER_TAG: u64 = 3;
const PREVIOUS_LOG_NUMBER_TAG: u64 = 9;

/// A marker in each batch of RocksDB's write-ahead log that records how far the log was synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SyncMark {
    /// A number that differs between engines and is known to no client, so that a client's value
    /// cannot be mistaken for a batch.
    key: u32,
    /// The sequence number up to which the log was synced before this batch was written.
    synced: u64,
}

impl SyncMark {
    /// Decodes the sync mark at the start of a RocksDB write batch, if the batch has one.
    fn from_batch(batch: &[u8]) -> Option<SyncMark> {
        let rows = batch.get(BATCH_HEADER_BYTES..)?.strip_prefix(&SYNC_MARK_TAG)?;
        let (key, rest) = rows.split_first_chunk()?;
        let synced = rest.first_chunk()?;
        Some(SyncMark { key: u32::from_le_bytes(*key), synced: u64::from_le_bytes(*synced) })
    }
}

/// The first invalid record in a write-ahead log file or MANIFEST.
#[derive(Debug)]
struct BadRecord {
    /// The byte offset at which the last valid record ends.
    end: usize,
    /// Whether a power cut can have caused the invalid record.
    is_torn: bool,
}

/// The state of a scan of RocksDB's write-ahead log, gathered from the valid records read so far.
#[derive(Clone, Copy, Debug, Default)]
struct WalScanState {
    /// The last RocksDB sequence number that was read.
    last: u64,
    /// The `SyncMark::key` of the last batch, or `None` if that batch has no mark.
    key: Option<u32>,
}

/// An unfinished write at the end of a file.
pub(super) struct TornWrite {
    path: PathBuf,
    end: usize,
    size: usize,
    /// The later files of the same log. Nothing in them was synced.
    later: Vec<PathBuf>,
}

impl TornWrite {
    /// Truncates the torn write, and empties the later files. The caller holds the engine's lock.
    pub(super) fn remove(&self) -> Result<(), Damage> {
        let TornWrite { path, end, size, later } = self;
        // The last file first: a power cut in between leaves the flaw in place.
        for path in later.iter().rev() {
            truncate_file(path, 0)?;
        }
        truncate_file(path, *end)?;
        let event = "torn_write_removed";
        let file = path.display().to_string();
        tracing::warn!(event, file, end, size, "removed a torn write left by a power failure");
        Ok(())
    }
}

/// Finds the torn writes that a power cut left in the engine at `folder`, and changes nothing.
/// RocksDB creates a write-ahead log even if `has_wal` is false. That log holds no rows, so if it
/// is damaged, all of it counts as torn.
///
/// # Errors
/// Fails if synced data is damaged, or on an I/O error.
pub(super) fn find_torn_writes(folder: &Path, has_wal: bool) -> Result<Vec<TornWrite>, Damage> {
    let failed = |why: io::Error| Damage::Io(format!("{}: {why}", folder.display()));
    let manifest = match fs::read(folder.join(CURRENT_FILE)) {
        Ok(name) => folder.join(String::from_utf8_lossy(&name).trim_end()),
        // An engine that was never created has no `CURRENT` file.
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(why) => return Err(failed(why)),
    };

    let mut torn = Vec::new();
    if manifest.is_file() {
        // The records of a MANIFEST have no sync marks, and those of a write-ahead log do.
        torn.extend(find_torn_write_in(&[manifest], false)?);
    }

    let logs = wal_files(folder).map_err(failed)?;
    match (find_torn_write_in(&logs, true), logs.split_first()) {
        (Err(Damage::Corrupt(_)), Some((path, later))) if !has_wal => {
            let size = read_file(path)?.len();
            torn.push(TornWrite { path: path.clone(), end: 0, size, later: later.to_vec() });
        }
        (checked, _) => torn.extend(checked?),
    }
    Ok(torn)
}

/// Finds the first invalid record of the write-ahead log, synced or not, and returns the log from
/// there on as a `TornWrite`.
pub(super) fn tail_from_first_damage(folder: &Path) -> Option<TornWrite> {
    let logs = wal_files(folder).ok()?;
    let mut known = WalScanState::default();
    logs.iter().enumerate().find_map(|(number, path)| {
        let bytes = fs::read(path).ok()?;
        let BadRecord { end, .. } = find_bad_record(&bytes, &mut known, true)?;
        let later = logs[number + 1..].to_vec();
        Some(TornWrite { path: path.clone(), end, size: bytes.len(), later })
    })
}

/// Makes a temporary directory that shows an engine without its torn writes: shortened copies of
/// the files that have one, and links to the others.
pub(super) fn mirror_without_torn_writes(
    folder: &Path,
    torn: &[TornWrite],
) -> io::Result<ScratchDir> {
    let preview_in = |parent: &Path| {
        let preview = ScratchDir::create_in(parent)?;
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let path = entry.path();
            let target = preview.path().join(entry.file_name());
            if let Some(torn) = torn.iter().find(|torn| torn.path == path) {
                let mut copy = pinned::open(&target, |it| it.create_new(true))?;
                io::copy(&mut File::open(path)?.take(torn.end as u64), &mut copy)?;
            } else if !torn.iter().any(|torn| torn.later.contains(&path)) {
                symlink(std::path::absolute(path)?, target)?;
            }
        }
        io::Result::Ok(preview)
    };

    // A container may have no temporary directory.
    preview_in(&std::env::temp_dir())
        .or_else(|_| preview_in(Path::new("/dev/shm")))
        .or_else(|_| preview_in(folder.parent().unwrap_or(folder)))
}

/// Finds the torn write like [`find_torn_writes`], in the consecutive files of one log.
fn find_torn_write_in(paths: &[PathBuf], has_marks: bool) -> Result<Option<TornWrite>, Damage> {
    let mut known = WalScanState::default();
    for (number, path) in paths.iter().enumerate() {
        let bytes = read_file(path)?;
        let Some(BadRecord { end, is_torn }) = find_bad_record(&bytes, &mut known, has_marks)
        else {
            continue;
        };

        let later = &paths[number + 1..];
        let behind = &bytes[end..];
        // Only a later record can prove that the invalid one was synced.
        let mut was_synced =
            if has_marks { has_proof_of_sync(behind, known) } else { spans_several_syncs(behind) };
        for path in later {
            was_synced = was_synced || has_proof_of_sync(&read_file(path)?, known);
        }

        let file = path.display();
        let size = bytes.len();
        if was_synced || !is_torn {
            let why = if was_synced { "synced data is damaged" } else { "a record is damaged" };
            return Err(Damage::Corrupt(format!("{file}: {why} at byte {end} of {size}")));
        }
        return Ok(Some(TornWrite { path: path.clone(), end, size, later: later.to_vec() }));
    }
    Ok(None)
}

fn read_file(path: &Path) -> Result<Vec<u8>, Damage> {
    fs::read(path).map_err(|why| Damage::Io(format!("{}: {why}", path.display())))
}

fn truncate_file(path: &Path, length: usize) -> Result<(), Damage> {
    let cut = |file: File| file.set_len(length as u64).and_then(|()| synced::sync_all(&file));
    let outcome = pinned::open(path, |it| it).and_then(cut);
    outcome.map_err(|why| Damage::Io(format!("{}: {why}", path.display())))
}

/// Scans the records of a log file, and updates `known` from the valid ones. Returns the first
/// invalid record, if any. `has_marks` is true for a write-ahead log, and false for a MANIFEST.
fn find_bad_record(bytes: &[u8], known: &mut WalScanState, has_marks: bool) -> Option<BadRecord> {
    let mut end = 0;
    loop {
        let (head, next) = match read_record(bytes, end) {
            Ok(Some(record)) => record,
            Ok(None) => return None,
            Err(is_torn) => return Some(BadRecord { end, is_torn }),
        };

        if has_marks && let Some((first, rows)) = sequence_and_row_count(&head) {
            let mark = SyncMark::from_batch(&head);
            // If two files were written since the last sync, the second may have survived without
            // the end of the first.
            if mark.is_some_and(|mark| known.last > 0 && mark.synced <= known.last)
                && first > known.last + 1
            {
                return Some(BadRecord { end, is_torn: true });
            }
            known.last = first.saturating_add(u64::from(rows)).saturating_sub(1);
            known.key = mark.map(|mark| mark.key);
        }
        end = next;
    }
}

/// Returns the sequence number of a batch's first row, and its number of rows.
fn sequence_and_row_count(batch: &[u8]) -> Option<(u64, u32)> {
    let (first, rest) = batch.split_first_chunk()?;
    Some((u64::from_le_bytes(*first), u32::from_le_bytes(*rest.first_chunk()?)))
}

/// A physical record of RocksDB's log format: all or part of a logical record, within one block.
struct Fragment<'a> {
    kind: u8,
    data: &'a [u8],
    /// The byte offset in the file at which the fragment ends.
    end: usize,
}

/// The leading bytes of a record, and the byte offset at which the record ends.
type RecordPrefix<'a> = (Cow<'a, [u8]>, usize);

/// Reads the record at offset `start`, or `None` at the end of the file. For an invalid record, the
/// error is true if a power cut can have caused it.
fn read_record(bytes: &[u8], start: usize) -> Result<Option<RecordPrefix<'_>>, bool> {
    let Some(Fragment { kind, data, mut end }) = read_fragment(bytes, start)? else {
        return Ok(None);
    };

    let mut head = Cow::Borrowed(data);
    match kind {
        FIRST_FRAGMENT => {}
        // A power cut cannot leave a valid continuation without its first fragment.
        MIDDLE_FRAGMENT | LAST_FRAGMENT => return Err(false),
        FULL_FRAGMENT => return Ok(Some((head, end))),
        // RocksDB's own records.
        _ => return Ok(Some((Cow::Borrowed(&[]), end))),
    }

    loop {
        // The file ends inside the record, as after a power cut.
        let Some(next) = read_fragment(bytes, end)? else { return Err(true) };
        if !matches!(next.kind, MIDDLE_FRAGMENT | LAST_FRAGMENT) {
            return Err(false);
        }
        // The caller needs only the batch's header and mark, which may span two fragments.
        if head.len() < BATCH_PREFIX_BYTES {
            head.to_mut().extend(next.data.iter().take(BATCH_PREFIX_BYTES));
        }
        end = next.end;
        if next.kind == LAST_FRAGMENT {
            return Ok(Some((head, end)));
        }
    }
}

/// Reads the fragment at offset `start`, or `None` at the end of the file. For an invalid fragment,
/// the error is true if a power cut can have caused it.
fn read_fragment(bytes: &[u8], start: usize) -> Result<Option<Fragment<'_>>, bool> {
    let left = BLOCK_BYTES - start % BLOCK_BYTES;
    // No header spans two blocks.
    let start = if left < FRAGMENT_HEADER_BYTES { start + left } else { start };
    if start >= bytes.len() {
        return Ok(None);
    }

    let limit = bytes.len().min(start - start % BLOCK_BYTES + BLOCK_BYTES);
    let Some(header) = bytes[start..limit].first_chunk::<FRAGMENT_HEADER_BYTES>() else {
        return Err(true);
    };

    // A header has a checksum (4 bytes), the length of the data (2) and the kind (1).
    let end =
        start + FRAGMENT_HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
    if end > limit {
        // The fragment was truncated with the file, unless only its length field is wrong.
        let is_cut = limit == bytes.len() && !has_valid_checksum(&bytes[start..limit]);
        return Err(is_cut || has_zeroed_sector(bytes, start..limit));
    }
    if !has_valid_checksum(&bytes[start..end]) {
        return Err(has_zeroed_sector(bytes, start..end));
    }
    Ok(Some(Fragment { kind: header[6], data: &bytes[start + FRAGMENT_HEADER_BYTES..end], end }))
}

/// Returns whether a fragment's checksum is valid. RocksDB masks the CRC, because a CRC of data
/// that contains CRCs is weak.
fn has_valid_checksum(fragment: &[u8]) -> bool {
    let sum =
        crc32c(&fragment[FRAGMENT_HEADER_BYTES - 1..]).rotate_right(15).wrapping_add(0xa282_ead8);
    fragment.starts_with(&sum.to_le_bytes())
}

/// Returns whether, in some sector, all bytes of `range` are zero.
fn has_zeroed_sector(bytes: &[u8], range: Range<usize>) -> bool {
    let Range { mut start, end } = range;
    while start < end {
        let next = end.min(start - start % SECTOR_BYTES + SECTOR_BYTES);
        if bytes[start..next].iter().all(|byte| *byte == 0) {
            return true;
        }
        start = next;
    }
    false
}

/// Returns whether `bytes`, which begin at an invalid record, contain a later record that proves
/// the invalid one was synced. `known` describes the valid records before it.
fn has_proof_of_sync(bytes: &[u8], known: WalScanState) -> bool {
    candidate_records(bytes).any(|(fragment, head)| {
        let proves = known.key.is_none_or(|key| {
            let mark = SyncMark::from_batch(&head);
            mark.is_some_and(|mark| mark.key == key && mark.synced > known.last)
        });
        proves && has_valid_checksum(fragment)
    })
}

/// Returns whether the MANIFEST records in `bytes`, after the invalid record at their start, come
/// from more than one sync.
fn spans_several_syncs(bytes: &[u8]) -> bool {
    let records = candidate_records(bytes).filter(|(fragment, _)| has_valid_checksum(fragment));
    let numbers: BTreeSet<_> = records.map(|(_, head)| next_file_number(&head)).collect();
    // Records without a number begin a MANIFEST, which is synced before it is used.
    numbers.len() > 1 || numbers.contains(&None)
}

/// Yields the first fragment and the leading bytes of each record that may start after the first
/// byte. Every offset is tried, because a damaged length hides where the next record starts.
fn candidate_records(bytes: &[u8]) -> impl Iterator<Item = (&[u8], Cow<'_, [u8]>)> {
    let headers = bytes.windows(FRAGMENT_HEADER_BYTES).enumerate().skip(1);
    let starts = headers.filter(|(_, header)| matches!(header[6], FULL_FRAGMENT | FIRST_FRAGMENT));
    starts.filter_map(|(start, header)| {
        let end =
            start + FRAGMENT_HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
        let fragment = bytes.get(start..end)?;
        let mut head = Cow::Borrowed(&fragment[FRAGMENT_HEADER_BYTES..]);
        if header[6] == FIRST_FRAGMENT && head.len() < BATCH_PREFIX_BYTES {
            // The next fragment begins with the next block.
            let next = bytes.get(end + FRAGMENT_HEADER_BYTES..).unwrap_or_default();
            head.to_mut().extend(next.iter().take(BATCH_PREFIX_BYTES));
        }
        Some((fragment, head))
    })
}

/// Returns the next file number that a MANIFEST record names. Returns `None` if any field other
/// than a write-ahead log number precedes it.
fn next_file_number(mut record: &[u8]) -> Option<u64> {
    loop {
        let tag = varint::take(&mut record)?;
        let value = varint::take(&mut record)?;
        match tag {
            LOG_NUMBER_TAG | PREVIOUS_LOG_NUMBER_TAG => {}
            NEXT_FILE_NUMBER_TAG => return Some(value),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests;
