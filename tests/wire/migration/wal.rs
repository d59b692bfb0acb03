//! [`Wal`]: the write-ahead log of a stopped stock etcd, to which a test adds records and damage.
//!
//! It shares no code with kat's reader, so that one mistake cannot hide in both.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::PathBuf;

use prost::Message;

use super::files::{list, path};
use crate::support::server::Builder;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The logs of these tests are shorter; the rest of the file is preallocated.
const BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// A normal entry.
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    vote: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// The record of a snapshot in the log.
#[derive(Clone, PartialEq, Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "3")]
    members: Vec<u8>,
}

/// The content of a `.snap` file.
#[derive(Clone, PartialEq, Message)]
struct SnapshotFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(bytes = "vec", tag = "1")]
    v2_store: Vec<u8>,
    #[prost(message, required, tag = "2")]
    metadata: SnapshotMetadata,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotMetadata {
    #[prost(bytes = "vec", tag = "1")]
    members: Vec<u8>,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}

/// The last file of a log. Changes reach the disk with [`Wal::save`].
pub(super) struct Wal {
    member: Builder,
    file: PathBuf,
    /// The records, without the zeros after them.
    pub(super) bytes: Vec<u8>,
    crc: u32,
    metadata: Vec<u8>,
    state: HardState,
    pub(super) last_index: u64,
}

impl Wal {
    /// Reads a log of one file.
    pub(super) fn open(member: &Builder) -> Wal {
        let file = path(member, &format!("wal/{:016x}-{:016x}.wal", 0, 0));
        let mut bytes = Vec::new();
        File::open(&file).unwrap().take(BYTES_MAX).read_to_end(&mut bytes).unwrap();
        let (mut crc, mut metadata, mut state, mut last_index) = Default::default();
        let mut at = 0;
        while let frame @ 1.. = u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap()) {
            let length = usize::try_from(frame & (u64::MAX >> 8)).unwrap();
            let record = Record::decode(&bytes[at + 8..at + 8 + length]).unwrap();
            crc = record.crc;
            match record.kind {
                METADATA => metadata = record.data,
                ENTRY => last_index = Entry::decode(&record.data[..]).unwrap().index,
                HARD_STATE => state = HardState::decode(&record.data[..]).unwrap(),
                _ => {}
            }
            at += 8 + length.next_multiple_of(8);
        }
        bytes.truncate(at);
        Wal { member: member.clone(), file, bytes, crc, metadata, state, last_index }
    }

    fn append(&mut self, kind: i64, data: Vec<u8>) {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let record = Record { kind, crc: self.crc, data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let mark = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        self.bytes.extend((record.len() as u64 | mark).to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len() + padding, 0);
    }

    /// Appends an entry with one field of an `InternalRaftRequest`, after its header.
    pub(super) fn append_request(&mut self, field: u32, message: &[u8]) {
        self.last_index += 1;
        let mut data = Vec::new();
        // The header holds the request id.
        prost::encoding::bytes::encode(100, &self.last_index.encode_to_vec(), &mut data);
        prost::encoding::bytes::encode(field, &message.to_vec(), &mut data);
        let entry = Entry { term: self.state.term, index: self.last_index, data };
        self.append(ENTRY, entry.encode_to_vec());
    }

    /// Commits all entries.
    pub(super) fn commit(&mut self) {
        self.state.commit = self.last_index;
        self.append(HARD_STATE, self.state.encode_to_vec());
    }

    /// Records a snapshot at the last entry, and writes its `.snap` file from the newest one.
    pub(super) fn append_snapshot(&mut self) {
        let (index, term, folder) = (self.last_index, self.state.term, path(&self.member, "snap"));
        let is_snapshot = |file: &PathBuf| file.extension().is_some_and(|it| it == "snap");
        let newest =
            list(&folder).into_iter().rfind(is_snapshot).expect("etcd has made a snapshot");
        let file = SnapshotFile::decode(&fs::read(newest).unwrap()[..]).unwrap();
        let mut snapshot = Snapshot::decode(&file.snapshot[..]).unwrap();
        (snapshot.metadata.index, snapshot.metadata.term) = (index, term);
        let bytes = snapshot.encode_to_vec();
        let file = SnapshotFile { crc: crc32c::crc32c(&bytes), snapshot: bytes };
        fs::write(folder.join(format!("{term:016x}-{index:016x}.snap")), file.encode_to_vec())
            .unwrap();
        let members = snapshot.metadata.members;
        self.append(SNAPSHOT, SnapshotRecord { index, term, members }.encode_to_vec());
        self.commit();
    }

    /// Writes the file as it is, without zeros after it, and begins the second one.
    pub(super) fn cut(&mut self) {
        self.save_with(0);
        self.file.set_file_name(format!("{:016x}-{:016x}.wal", 1, self.last_index + 1));
        self.bytes.clear();
        self.append(CRC, Vec::new());
        self.append(METADATA, self.metadata.clone());
        self.append(HARD_STATE, self.state.encode_to_vec());
    }

    /// Writes the file, with zeros after the records as in a preallocated one.
    pub(super) fn save(&self) {
        self.save_with(BYTES_MAX);
    }

    pub(super) fn save_with(&self, zeros: u64) {
        fs::write(&self.file, &self.bytes).unwrap();
        let file = File::options().write(true).open(&self.file).unwrap();
        file.set_len(self.bytes.len() as u64 + zeros).unwrap();
    }
}
