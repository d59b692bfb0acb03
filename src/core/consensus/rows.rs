//! The rows of the log engine, and how they are read.
//!
//! | family | key | value |
//! |---|---|---|
//! | `entries` | index, 8 bytes big-endian | `kat.peer.Entry` |
//! | `meta` | `hard_state` | `kat.peer.HardState` |
//! | `meta` | `cut` | index and term before the first entry, 8 bytes big-endian each |
//! | `meta` | `boot` | a number that rises with each opening, 8 bytes big-endian |
//! | `meta` | `identity` | cluster id and member id, 8 bytes big-endian each |
//! | `meta` | `former` | ids that the cluster had before, 8 bytes big-endian each; none if absent |
//! | `meta` | `state` | the generation of the state engine, 8 bytes big-endian; 0 if absent |
//! | `meta` | `history` | revision and checksum of the initial store (`history.rs`); optional |
//! | `meta` | `run` | index before the first entry, checksum of the first command; optional |
//! | `meta` | `abandoned` | last commit and term as a leader (`durable_commit.rs`); optional |
//! | `meta` | `no_way_back` | empty: the member may not go back to etcd (`transfer.rs`); optional |
//!
//! Rows of `entries` up to the truncation point `cut` may remain, with holes. They are not part of
//! the log.

use prost::Message as _;
use raft::eraftpb::Entry;

use super::codec;
use crate::engine::{Batch, Engine, Family};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// The column families of the log engine, in the order of their numbers.
pub const FAMILIES: &[&str] = &["entries", "meta"];
pub(super) const ENTRIES_FAMILY: Family = Family(0);
pub(super) const META_FAMILY: Family = Family(1);
/// The key of the log's metadata row that names the store generation (a numbered store directory)
/// in use.
pub(super) const GENERATION_ROW: &[u8] = b"state";

/// An error for a raft log that is damaged or does not match the store.
#[derive(Debug, thiserror::Error)]
#[error("raft log: {0}")]
pub struct RaftLogError(pub(super) String);

/// The cluster and the member that a log belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster that the log belongs to.
    pub cluster: ClusterId,
    /// The member that wrote the log.
    pub member: MemberId,
}

/// Reads the cluster id and member id from a log engine, if it has them.
pub fn identity(engine: &dyn Engine) -> Option<Identity> {
    let (cluster, member) = read_meta_pair(engine, b"identity").ok()?;
    Some(Identity { cluster: ClusterId(cluster), member: MemberId(member) })
}

/// Returns the index and term of the last entry of a log that is not open.
///
/// # Errors
/// Fails if a row of the log is missing or cannot be read.
pub fn last_entry(engine: &dyn Engine) -> Result<(LogIndex, Term), RaftLogError> {
    let (cut, term) = read_meta_pair(engine, b"cut")?;
    let row = |index: u64| engine.get(ENTRIES_FAMILY, &index.to_be_bytes());

    // The entries have no holes, so a binary search finds the last one.
    let mut step = 1_u64;
    while row(cut + step).is_some() {
        step *= 2;
    }
    let mut last = cut;
    while step > 1 {
        step /= 2;
        last += if row(last + step).is_some() { step } else { 0 };
    }

    let value = if last > cut { row(last) } else { None };
    let Some(value) = value else {
        return Ok((LogIndex(cut), Term(term)));
    };
    let entry = decode_entry(&last.to_be_bytes(), &value);
    let entry = entry.map_err(|why| RaftLogError(format!("entry {last} cannot be read: {why}")))?;
    Ok((LogIndex(last), Term(entry.term)))
}

/// Returns the ids that the log's cluster had before a recovery gave it a new id.
pub fn former_clusters(engine: &dyn Engine) -> Vec<ClusterId> {
    let row = engine.get(META_FAMILY, b"former").unwrap_or_default();
    let (ids, _) = row.as_chunks::<8>();
    ids.iter().map(|id| ClusterId(u64::from_be_bytes(*id))).collect()
}

/// Changes the cluster id in a log that is not open, records the former id, and syncs the log.
///
/// # Errors
/// Fails if the log's identity row is missing or cannot be read.
pub fn rename_cluster(engine: &dyn Engine, cluster: ClusterId) -> Result<(), RaftLogError> {
    let Identity { cluster: former, member } =
        identity(engine).ok_or_else(|| missing_row_error(b"identity"))?;
    let mut ids = engine.get(META_FAMILY, b"former").unwrap_or_default().to_vec();
    ids.extend_from_slice(&former.0.to_be_bytes());
    let mut batch = Batch::default();
    batch.put(META_FAMILY, b"former", &ids);
    batch.put(META_FAMILY, b"identity", &encode_u64_pair(cluster.0, member.0));
    engine.write_synced(batch);
    Ok(())
}

/// Estimates the memory that an entry uses, in bytes.
pub(super) fn entry_memory_bytes(entry: &Entry) -> usize {
    // The payload, plus the struct and the key of its row.
    entry.data.len() + entry.context.len() + 48
}

/// Encodes two numbers as a row value, 8 bytes big-endian each.
pub(super) fn encode_u64_pair(first: u64, second: u64) -> [u8; 16] {
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

/// Reads the log's metadata row `key`, which holds two big-endian `u64`s.
pub(super) fn read_meta_pair(engine: &dyn Engine, key: &[u8]) -> Result<(u64, u64), RaftLogError> {
    let row = engine.get(META_FAMILY, key).ok_or_else(|| missing_row_error(key))?;
    let Ok(bytes) = <[u8; 16]>::try_from(row.as_ref()) else {
        return Err(RaftLogError(format!(
            "row {} has {} bytes, not 16",
            row_key_text(key),
            row.len()
        )));
    };
    let (first, second) = bytes.split_at(8);
    let number = |half: &[u8]| u64::from_be_bytes(half.try_into().expect("half of 16 bytes is 8"));
    Ok((number(first), number(second)))
}

/// Reads the boot number, a counter of the member's starts that increases each time the log is
/// opened.
pub(super) fn read_boot_number(engine: &dyn Engine) -> Result<u64, RaftLogError> {
    read_meta_u64(engine, b"boot")?.ok_or_else(|| missing_row_error(b"boot"))
}

/// Reads from a raft log which store generation (a numbered store directory) belongs to that log.
///
/// # Errors
/// Fails if the row is malformed.
pub fn generation(engine: &dyn Engine) -> Result<u64, RaftLogError> {
    Ok(read_meta_u64(engine, GENERATION_ROW)?.unwrap_or(0))
}

fn read_meta_u64(engine: &dyn Engine, key: &[u8]) -> Result<Option<u64>, RaftLogError> {
    let Some(row) = engine.get(META_FAMILY, key) else { return Ok(None) };
    let bytes: Result<[u8; 8], _> = row.as_ref().try_into();
    let number = bytes.map(u64::from_be_bytes);
    number.map(Some).map_err(|why| RaftLogError(format!("row {}: {why}", row_key_text(key))))
}

/// Reads raft's hard state (term, vote and commit index) from the log.
pub(super) fn read_hard_state(engine: &dyn Engine) -> Result<peer::HardState, RaftLogError> {
    let row =
        engine.get(META_FAMILY, b"hard_state").ok_or_else(|| missing_row_error(b"hard_state"))?;
    peer::HardState::decode(row).map_err(|why| RaftLogError(format!("row hard_state: {why}")))
}

fn missing_row_error(key: &[u8]) -> RaftLogError {
    RaftLogError(format!("row {} is missing", row_key_text(key)))
}

fn row_key_text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Decodes a row of `entries`, and checks that the entry's index matches the row's key.
pub(super) fn decode_entry(key: &[u8], value: &[u8]) -> Result<Entry, String> {
    let Ok(index) = key.try_into().map(u64::from_be_bytes) else {
        return Err(format!("its key has {} bytes, not 8", key.len()));
    };
    let entry = peer::Entry::decode(bytes::Bytes::copy_from_slice(value));
    let entry = entry.map_err(|why| why.to_string())?;
    if entry.index != index {
        return Err(format!("it has index {}", entry.index));
    }
    codec::entry_to_raft(entry)
}
