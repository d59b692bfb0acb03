//! Reads and writes the records of etcd's write-ahead log.
//!
//! ```text
//! frame   length and padding (8, little endian) · etcd_log.Record · up to 7 zeros
//! file    frames, then zeros
//! ```
//!
//! Each record has a CRC-32C of the data of all records up to it, in all files. A crash can tear
//! the last write: its frames are cut off, or some of its sectors are still zeros. That write was
//! never acknowledged, so it ends the log.
//!
//! A sector of zeros ends the log only if no synced write follows it. Otherwise it is damage, and
//! ending the log there would drop acknowledged entries.

use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use crc32c::crc32c_append;
use prost::Message;

use super::unfit::{TakeoverError, damaged_wal_error};
use kat_proto::kat::etcd_log::Record;
use kat_proto::kat::etcd_log::record::Kind;

/// The maximum size of a WAL record, which holds one request. A longer record counts as damage, so
/// no file can make the reader allocate more.
const RECORD_BYTES_MAX: u64 = 256 << 20;

/// The size of a disk sector, the unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// How many bytes after the apparent end of etcd's WAL are searched for later writes, to tell a
/// torn write from damage. At most `TAIL_SEARCH_FRAMES_MAX` frames are tried there.
const TAIL_SEARCH_BYTES_MAX: u64 = 4 << 20;
const TAIL_SEARCH_FRAMES_MAX: usize = 4096;

/// The size of the length field before each record, in bytes. Frames are aligned to this size.
const LENGTH_FIELD_BYTES: usize = 8;

/// Reads the files of a WAL in order, and verifies their running checksum.
#[derive(Default)]
pub(super) struct WalReader {
    /// The running CRC-32C; `None` before the oldest file, whose first checksum cannot be verified.
    checksum: Option<u32>,
}

/// The result of reading one frame, a length-prefixed record, from etcd's WAL.
enum FrameReadResult {
    Intact(Record),
    /// Zeros, or the end of the file.
    End,
    Torn,
    Corrupt,
}

impl WalReader {
    /// Verifies the records of one WAL file, and visits each with its byte offset. A torn write is
    /// allowed only at the end of the newest file (`is_last`).
    pub(super) fn visit_records(
        &mut self,
        file: &mut (impl Read + Seek),
        is_last: bool,
        mut visit: impl FnMut(u64, Record) -> Result<(), TakeoverError>,
    ) -> Result<(), TakeoverError> {
        let size = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        let mut file = BufReader::with_capacity(256 << 10, file);

        let mut offset = 0;
        loop {
            let (frame, bytes) = self.read_frame(&mut file, offset, size)?;
            let problem = match frame {
                FrameReadResult::Intact(record) => {
                    visit(offset, record)?;
                    offset += bytes;
                    continue;
                }
                FrameReadResult::Corrupt => "does not match its checksum",
                FrameReadResult::Torn if !is_last => "is incomplete, and later files follow",
                FrameReadResult::End if offset == 0 && !is_last => "is missing",
                _ if has_later_synced_writes(&mut file, offset)? => {
                    "is lost, and later writes follow"
                }
                FrameReadResult::Torn | FrameReadResult::End => return Ok(()),
            };
            return Err(damaged_wal_error(format!("the record at byte {offset} {problem}")));
        }
    }

    /// Reads the frame at `offset` in a file of `size` bytes. Returns it with its size in bytes.
    fn read_frame(
        &mut self,
        file: &mut impl Read,
        offset: u64,
        size: u64,
    ) -> io::Result<(FrameReadResult, u64)> {
        let Some(left) = (size - offset).checked_sub(LENGTH_FIELD_BYTES as u64) else {
            let frame = if offset == size { FrameReadResult::End } else { FrameReadResult::Torn };
            return Ok((frame, 0));
        };

        let (length, padding) = read_frame_header(file)?;
        match length {
            0 => return Ok((FrameReadResult::End, 0)),
            _ if length > RECORD_BYTES_MAX => return Ok((FrameReadResult::Corrupt, 0)),
            _ if length + padding > left => return Ok((FrameReadResult::Torn, 0)),
            _ => {}
        }

        let bytes = read_frame_body(file, length, padding)?;
        let frame = match Record::decode(bytes.clone()) {
            // Only a sector of zeros tells a torn write from damage.
            Ok(record) if self.verify_running_checksum(&record) => FrameReadResult::Intact(record),
            _ if has_zeroed_sector(offset + LENGTH_FIELD_BYTES as u64, &bytes) => {
                FrameReadResult::Torn
            }
            _ => FrameReadResult::Corrupt,
        };
        Ok((frame, LENGTH_FIELD_BYTES as u64 + length + padding))
    }

    fn verify_running_checksum(&mut self, record: &Record) -> bool {
        let expected = match (record.kind(), self.checksum) {
            (Kind::None, _) => return false,
            (Kind::Checksum, known) => known.unwrap_or(record.checksum()),
            (_, known) => crc32c_append(known.unwrap_or(0), &record.data),
        };
        self.checksum = Some(expected);
        expected == record.checksum()
    }
}

/// Reads the record at an offset that [`WalReader::visit_records`] has verified.
pub(super) fn read_record_at(
    file: &mut (impl Read + Seek),
    offset: u64,
) -> Result<Record, TakeoverError> {
    file.seek(SeekFrom::Start(offset))?;
    let (length, padding) = read_frame_header(file)?;
    Record::decode(read_frame_body(file, length.min(RECORD_BYTES_MAX), padding)?)
        .map_err(damaged_wal_error)
}

/// Reads a frame's length field, and returns the bytes of the record and of its padding.
fn read_frame_header(file: &mut impl Read) -> io::Result<(u64, u64)> {
    let mut head = [0; LENGTH_FIELD_BYTES];
    file.read_exact(&mut head)?;
    let head = u64::from_le_bytes(head);
    // The highest bit says that there is padding; the low three bits of the top byte say how much.
    let length = head & (u64::MAX >> 8);
    let padding = if head >> 63 == 1 { (head >> 56) & 7 } else { 0 };
    Ok((length, padding))
}

fn read_frame_body(file: &mut impl Read, length: u64, padding: u64) -> io::Result<Bytes> {
    let small = |bytes| usize::try_from(bytes).map_err(io::Error::other);
    let mut bytes = vec![0; small(length + padding)?];
    file.read_exact(&mut bytes)?;
    bytes.truncate(small(length)?);
    Ok(bytes.into())
}

/// Whether a record at `offset` has only zeros within some disk sector, as after a torn write.
fn has_zeroed_sector(offset: u64, record: &[u8]) -> bool {
    let before = usize::try_from(offset % SECTOR_BYTES as u64).unwrap_or(0);
    let (first, rest) = record.split_at((SECTOR_BYTES - before).min(record.len()));
    let mut parts = std::iter::once(first).chain(rest.chunks(SECTOR_BYTES));
    parts.any(|part| part.iter().all(|byte| *byte == 0))
}

/// Whether a sync is known to have followed the frame at `offset`, which then cannot be a torn
/// write. etcd syncs after entries and their hard state, before it writes anything else.
fn has_later_synced_writes(file: &mut (impl Read + Seek), offset: u64) -> io::Result<bool> {
    file.seek(SeekFrom::Start(offset))?;
    let mut rest = Vec::new();
    file.take(TAIL_SEARCH_BYTES_MAX).read_to_end(&mut rest)?;
    let rest = Bytes::from(rest);

    // A damaged length hides where the next frame begins, so every aligned offset is tried.
    let mut at = LENGTH_FIELD_BYTES;
    let mut tried = 0;
    let mut checksum = None;
    // `awaited` lists the kinds of records that the proof of a sync still lacks, in order.
    let mut awaited = &[Kind::Entry, Kind::HardState][..];
    while at < rest.len() && tried < TAIL_SEARCH_FRAMES_MAX {
        let Some((body, next)) = parse_frame_at(&rest, at) else {
            at += LENGTH_FIELD_BYTES;
            continue;
        };
        tried += 1;
        let Ok(record) = Record::decode(body) else {
            at += LENGTH_FIELD_BYTES;
            continue;
        };

        // A record counts only if its checksum continues that of the record before it. An entry, a
        // hard state and then any record prove a sync.
        if checksum.is_some_and(|sum| crc32c_append(sum, &record.data) == record.checksum()) {
            match awaited {
                [] => return Ok(true),
                [kind, later @ ..] if *kind == record.kind() => awaited = later,
                _ => {}
            }
        }
        at = next;
        checksum = record.checksum;
    }
    Ok(false)
}

/// If the bytes at offset `at` look like a WAL frame, returns its record and the offset after it.
fn parse_frame_at(bytes: &Bytes, at: usize) -> Option<(Bytes, usize)> {
    let (length, padding) = read_frame_header(&mut bytes.get(at..)?).ok()?;
    let begin = at + LENGTH_FIELD_BYTES;
    let next = begin.checked_add(usize::try_from(length + padding).ok()?)?;
    let is_frame = length > 0 && next <= bytes.len() && next % LENGTH_FIELD_BYTES == 0;
    if !is_frame {
        return None;
    }
    Some((bytes.slice(begin..next - usize::try_from(padding).unwrap_or(0)), next))
}

/// Writes records in etcd's WAL format, with their running checksum.
#[derive(Default)]
#[allow(unreachable_pub, reason = "exported with the feature `testing`")]
pub struct Writer {
    checksum: u32,
}

impl Writer {
    /// Writes one record. The `Checksum` record that begins a file takes `()` as its message.
    pub(crate) fn write_record(
        &mut self,
        file: &mut impl Write,
        kind: Kind,
        message: &impl Message,
    ) -> io::Result<()> {
        self.write_data(file, kind, message.encode_to_vec())
    }

    /// Writes one record with the already encoded `data`, as a padded frame.
    #[allow(unreachable_pub, reason = "exported with the feature `testing`")]
    pub fn write_data(
        &mut self,
        file: &mut impl Write,
        kind: Kind,
        data: Vec<u8>,
    ) -> io::Result<()> {
        let data = Bytes::from(data);
        self.checksum = crc32c_append(self.checksum, &data);
        let record = Record { kind: kind.into(), checksum: Some(self.checksum), data };

        let mut bytes = record.encode_to_vec();
        let length = bytes.len() as u64;
        bytes.resize(bytes.len().next_multiple_of(LENGTH_FIELD_BYTES), 0);
        let head = match bytes.len() as u64 - length {
            0 => length,
            // The highest bit says that there is padding, and the rest of the top byte how much.
            padding => length | (0x80 | padding) << 56,
        };
        file.write_all(&head.to_le_bytes())?;
        file.write_all(&bytes)
    }
}
