//! Reads and writes etcd's `.snap` files, which hold a raft snapshot with the v2 store.

use bytes::Bytes;
use prost::Message as _;

use super::members::SnapMembership;
use crate::replica::snapshots::membership_to_conf_state;
use crate::store::stock::{ExportPosition, RaftConfState, Roster, UnreadableEtcdData};
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::etcd_log::SnapshotFile;
use kat_proto::kat::peer;

/// The maximum size of a `.snap` file that is read, in bytes: etcd's limit between members. A v2
/// store with only the member list takes kilobytes.
pub const SNAP_BYTES_MAX: u64 = 64 << 20;

/// Decodes etcd's `.snap` file for the log index `index`. Returns raft's configuration and, if
/// `needs_roster`, the member list of etcd's v2 store.
pub fn read_base(
    index: LogIndex,
    file: Bytes,
    needs_roster: bool,
) -> Result<SnapMembership, UnreadableEtcdData> {
    let snapshot = decode_snap_file(file)?;
    let roster = if needs_roster { Some(Roster::from_json(&snapshot.data)?) } else { None };
    Ok(SnapMembership { index, roster, votes: RaftConfState::from_snapshot(&snapshot) })
}

/// Reads the member list and the cluster version from the v2 store in etcd's `.snap` file.
#[cfg(any(test, feature = "testing"))]
pub fn read_snap(file: Bytes) -> Result<Roster, UnreadableEtcdData> {
    Ok(read_base(LogIndex(0), file, true)?.roster.unwrap_or_default())
}

fn decode_snap_file(file: Bytes) -> Result<peer::Snapshot, UnreadableEtcdData> {
    let malformed = |why: prost::DecodeError| UnreadableEtcdData::Malformed(why.to_string());
    let file = SnapshotFile::decode(file).map_err(malformed)?;
    if crc32c::crc32c(&file.data) != file.checksum() {
        return Err(UnreadableEtcdData::Malformed("it does not match its checksum".to_owned()));
    }
    peer::Snapshot::decode(file.data).map_err(malformed)
}

/// Encodes etcd's `.snap` file for the log position and the membership of an exported store.
pub(super) fn encode_snap_file(view: &ExportPosition) -> Vec<u8> {
    let data = Bytes::from(view.raft_snapshot().encode_to_vec());
    SnapshotFile { checksum: Some(crc32c::crc32c(&data)), data }.encode_to_vec()
}

impl ExportPosition {
    /// Returns the raft snapshot that stock etcd expects with this store.
    pub fn raft_snapshot(&self) -> peer::Snapshot {
        let (LogIndex(index), Term(term)) = self.position;
        let conf_state = Some(membership_to_conf_state(&self.membership()));
        let metadata = Some(peer::SnapshotMetadata { conf_state, index, term });
        peer::Snapshot { data: self.roster.to_json().into(), metadata }
    }
}
