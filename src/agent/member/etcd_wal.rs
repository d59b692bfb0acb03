//! Reads the write-ahead log of stock etcd, as far as it tells whether a data directory was made
//! by `etcdutl snapshot restore`: then it names the member, its cluster, and nothing else.
//!
//! ```text
//! record   length and padding (8, little endian) · walpb.Record · up to 7 zeros
//! file     records, and zeros behind them
//! ```
//!
//! Each record has a CRC-32C over the data of all records so far. Deliberately not here: entries
//! with changes of keys. The first of them ends the reading.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use prost::Message;

use crate::ids::{ClusterId, LogIndex, MemberId};
use crate::replica::Identity;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const CRC: i64 = 4;
/// The kind of entries that change the members.
const CHANGE_OF_MEMBERS: i32 = 1;
/// No record of a restore is longer.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// The log of a member that has only been restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RestoredLog {
    pub(super) identity: Identity,
    /// The last entry.
    pub(super) last: LogIndex,
}

/// walpb.Record.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// etcdserverpb.Metadata.
#[derive(Clone, Copy, PartialEq, Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

/// raftpb.Entry, without its data.
#[derive(Clone, Copy, PartialEq, Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
}

/// Lists the files of the log in a directory, which may not exist.
pub(super) fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    Ok(files)
}

/// Whether a directory holds a log. One that cannot be read may hold one.
pub(super) fn exists(directory: &Path) -> bool {
    directory.is_dir() && !files(directory).is_ok_and(|files| files.is_empty())
}

/// Reads the log in a directory; `None` if the member has served since it was restored.
pub(super) fn read(directory: &Path) -> io::Result<Option<RestoredLog>> {
    match &files(directory)?[..] {
        [file] => read_records(BufReader::new(File::open(file)?)),
        // A restore writes one file.
        _ => Ok(None),
    }
}

fn read_records(mut file: impl Read) -> io::Result<Option<RestoredLog>> {
    let (mut metadata, mut last, mut crc) = (None, 0, 0);
    loop {
        let record = match next(&mut file)? {
            Next::Record(record) => record,
            Next::End => break,
            Next::Long => return Ok(None),
        };
        if record.kind == CRC {
            crc = record.crc;
            continue;
        }
        crc = crc32c::crc32c_append(crc, &record.data);
        if crc != record.crc {
            return Err(bad("a record does not match its checksum"));
        }
        match record.kind {
            METADATA => metadata = Some(decode::<Metadata>(&record)?),
            ENTRY => {
                let entry: Entry = decode(&record)?;
                if entry.kind != CHANGE_OF_MEMBERS {
                    return Ok(None);
                }
                last = entry.index;
            }
            _ => {}
        }
    }
    let Metadata { member, cluster } = metadata.ok_or_else(|| bad("it names no member"))?;
    let identity = Identity { cluster: ClusterId(cluster), member: MemberId(member) };
    Ok(Some(RestoredLog { identity, last: LogIndex(last) }))
}

enum Next {
    Record(Record),
    End,
    /// The record is too long for a restore.
    Long,
}

fn next(file: &mut impl Read) -> io::Result<Next> {
    let mut length = [0; 8];
    match file.read_exact(&mut length) {
        Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => return Ok(Next::End),
        read => read?,
    }
    let length = u64::from_le_bytes(length);
    // The highest bit says that there is padding, and the lowest three of that byte how much.
    let padding = if length >> 63 == 1 { length >> 56 & 7 } else { 0 };
    let length = length & (u64::MAX >> 8);
    if length == 0 {
        return Ok(Next::End);
    }
    if length > RECORD_BYTES_MAX {
        return Ok(Next::Long);
    }
    let mut bytes = Vec::new();
    file.take(length + padding).read_to_end(&mut bytes)?;
    let record = usize::try_from(length).ok().and_then(|length| bytes.get(..length));
    let record = record.ok_or_else(|| bad("it is cut off"))?;
    Ok(Next::Record(Record::decode(record).map_err(bad)?))
}

fn decode<T: Message + Default>(record: &Record) -> io::Result<T> {
    T::decode(&record.data[..]).map_err(bad)
}

fn bad(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log of these records, as etcd writes it.
    fn log(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        let mut crc = 0;
        let mut log = Vec::new();
        for (kind, data) in records {
            crc = crc32c::crc32c_append(crc, data);
            let record = Record { kind: *kind, crc, data: data.clone() }.encode_to_vec();
            let padding = (8 - record.len() % 8) % 8;
            let marked = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
            log.extend((record.len() as u64 | marked).to_le_bytes());
            log.extend(&record);
            log.resize(log.len() + padding, 0);
        }
        log.resize(log.len() + 4096, 0);
        log
    }

    #[test]
    fn a_restored_log_names_the_member_and_its_cluster() {
        let metadata = (METADATA, Metadata { member: 5, cluster: 6 }.encode_to_vec());
        let entry = |kind, index| (ENTRY, Entry { kind, index }.encode_to_vec());
        let records = [(CRC, vec![]), metadata.clone(), entry(1, 1), entry(1, 2), (3, vec![])];
        let bytes = log(&records);
        let identity = Identity { cluster: ClusterId(6), member: MemberId(5) };
        let expected = RestoredLog { identity, last: LogIndex(2) };
        assert_eq!(read_records(&bytes[..]).unwrap(), Some(expected));

        let served = [metadata, entry(1, 1), entry(0, 2)];
        assert_eq!(read_records(&log(&served)[..]).unwrap(), None);
        assert!(read_records(&bytes[..30]).is_err(), "it is cut off");
        assert!(read_records(&[][..]).is_err(), "it names no member");
        for at in 0..100 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            // Any outcome but a panic.
            drop(read_records(&damaged[..]));
        }
    }
}
