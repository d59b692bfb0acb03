//! [`SyncedEndFile`]: a file beside the raft log that says how far the log was synced.
//!
//! A log whose end the disk has lost looks like a log with a torn write. This file distinguishes
//! the two. Another thread writes it after the log's fsync, so it is a lower bound.
//!
//! The file is a CRC-32C and a length-delimited message, padded to whole sectors. It is overwritten
//! in place. Without a valid one, a log is judged by its own records alone.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crc32c::crc32c;
use prost::Message;

use super::pinned;
use super::synced::{sync_data, sync_directory};

/// The name of the file that records the log's synced position. It sorts before the segments, so a
/// copy of a directory that is in use usually reads it first.
pub(super) const DURABLE_FILE_NAME: &str = "durable";
const SECTOR_BYTES: usize = 512;
/// The most bytes that are read from the file: far more than a log's metadata rows need.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The position up to which the raft log is known to be synced, as stored in the file `durable`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SyncedEndFile {
    /// The last synced sequence number of a log on RocksDB.
    #[prost(uint64, tag = "1")]
    pub(super) sequence: u64,
    /// The synced position of a log in segments; `None` for a log on RocksDB.
    #[prost(message, optional, tag = "2")]
    pub(super) position: Option<SyncedPosition>,
    /// Set by a clean shutdown, and removed by the next startup: the log has no records after the
    /// recorded position. Releases up to 0.7.0 did not remove it, so it counts only while it equals
    /// `manifest_generation_checksum`, which each of their starts has changed.
    #[prost(fixed32, optional, tag = "3")]
    pub(super) stopped: Option<u32>,
    /// Set by a clean shutdown of a log on RocksDB: the log's last key and its metadata rows.
    #[prost(message, optional, tag = "4")]
    pub(super) summary: Option<SyncedPosition>,
}

/// The point up to which the raft log's segment files are synced, with the last key and the
/// metadata rows, which a startup needs to skip damage before that point.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SyncedPosition {
    #[prost(uint64, tag = "1")]
    pub(super) segment: u64,
    /// The random salt of the file `segment`. If the file has a different salt, the log was
    /// recreated.
    #[prost(fixed32, tag = "2")]
    pub(super) salt: u32,
    /// The byte offset in the segment at which the last synced record ends.
    #[prost(uint32, tag = "3")]
    pub(super) end: u32,
    /// The key of the last raft entry; 0 if the log has no entries.
    #[prost(uint64, tag = "4")]
    pub(super) last_key: u64,
    /// All metadata rows: the rows of every column family but the first.
    #[prost(message, repeated, tag = "5")]
    pub(super) small: Vec<MetadataRow>,
}

/// A metadata row of the raft log: a row of any column family but the first.
#[derive(Clone, PartialEq, Message)]
pub(super) struct MetadataRow {
    #[prost(uint32, tag = "1")]
    pub(super) family: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) value: Vec<u8>,
}

impl SyncedEndFile {
    /// Returns the record of a running log that is synced up to `position`.
    pub(super) fn at(position: SyncedPosition) -> SyncedEndFile {
        SyncedEndFile { position: Some(position), ..SyncedEndFile::default() }
    }

    /// Reads the file from a log's directory. Returns `None` if it is missing or invalid.
    pub(super) fn read(directory: &Path) -> Option<SyncedEndFile> {
        let mut bytes = Vec::new();
        File::open(directory.join(DURABLE_FILE_NAME))
            .ok()?
            .take(FILE_BYTES_MAX)
            .read_to_end(&mut bytes)
            .ok()?;
        let durable = SyncedEndFile::decode_length_delimited(bytes.get(4..)?).ok()?;
        bytes.starts_with(&durable.encode_with_checksum()).then_some(durable)
    }

    /// Writes and fsyncs the file, unless it already has these contents.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let before = SyncedEndFile::read(directory);
        if before.as_ref() == Some(self) {
            return Ok(());
        }

        let mut bytes = self.encode_with_checksum();
        bytes.resize(bytes.len().next_multiple_of(SECTOR_BYTES), 0);
        let path = directory.join(DURABLE_FILE_NAME);
        let file = pinned::open(&path, |options| options.create(true).truncate(false))?;
        file.write_all_at(&bytes, 0)?;
        sync_data(&file)?;

        // A file that could not be read may be new, and its name must be durable too.
        if before.is_none() { sync_directory(directory) } else { Ok(()) }
    }

    fn encode_with_checksum(&self) -> Vec<u8> {
        let message = self.encode_length_delimited_to_vec();
        [&crc32c(&message).to_le_bytes()[..], &message].concat()
    }
}
