//! The format of every row of the state engine.
//!
//! ```text
//! family     key                              value
//! revisions  main (8 BE) · sub (8 BE)         KeyValue, as on the wire
//!                                             or a stub: 0 (1) · the length and the CRC-32C of
//!                                             that row, the length of its value in `values`
//!                                             (4 BE each) · the KeyValue without its value
//!            main (8 BE) · sub (8 BE) · 't'   KeyValue with nothing but the key
//! values     the key of a stub                the length of the row (4 BE) · the row, or its
//!                                             shorter LZ4 block
//! leases     id (8 BE)                        TTL (8 BE) · remaining TTL (8 BE)
//! auth       on                               1 (1), if accounts are enforced
//!            revision                         of accounts (8 BE), if they ever changed
//!            user/ · name                     authpb.User
//!            role/ · name                     authpb.Role
//! members    id (8 BE)                        etcdserverpb.Member
//!            id (8 BE) · 'r'                  empty: it was removed
//! alarms     type (1) · member (8 BE)         empty
//!            0 · type (4 BE) · member (8 BE)  empty: an unknown type
//! meta       format                           the newest of entries and rows (4 BE)
//!            writer                           the version of kat that began it, as text
//!            cluster                          cluster id (8 BE)
//!            applied                          index (8 BE) · term (8 BE)
//!            revision                         the revision of the keyspace (8 BE)
//!            scheduled                        the last compaction (8 BE)
//!            finished                         the last that gave its space back (8 BE)
//!            allocated                        bytes at their highest (8 BE)
//!            version                          the version the cluster speaks, as text
//!            downgrade                        the version it is put back to, as text
//!            compatible                       empty: stock etcd may be a member
//!            origin                           the older version of etcd that the data came from
//!            stock                            the release of the stock members, as text
//!            converted                        the key before which large rows are split
//!            leftovers                        1 (8 BE), if a purge left rows for slow readers
//! ```
//!
//! At the same log index, all members have the same rows, with these exceptions: `applied`,
//! `finished`, `allocated`, `stock`, `converted` and `leftovers`; the remaining TTL of leases;
//! whether a row of `revisions` is split; and compacted rows that are not purged yet.

use std::ops::Deref;

use crate::engine::{self, Family};

/// The options with which the store's engine is opened: its column families, and no WAL.
pub const ENGINE: engine::Options = engine::Options {
    families: &["revisions", "leases", "auth", "members", "alarms", "meta", "default"],
    wal: false,
};

/// The column family with one row for each version of a key, sorted by revision.
pub(super) const REVISIONS_FAMILY: Family = Family(0);
/// The column family of leases. The attached keys are not stored there.
pub(super) const LEASES_FAMILY: Family = Family(1);
/// The column family of users, roles and the auth status.
pub(super) const AUTH_FAMILY: Family = Family(2);
/// The prefix of a user's row key. `ROLE_KEY_PREFIX` is the prefix for a role.
pub(super) const USER_KEY_PREFIX: &str = "user/";
pub(super) const ROLE_KEY_PREFIX: &str = "role/";
/// The column family of current and removed members.
pub(super) const MEMBERS_FAMILY: Family = Family(3);
/// The column family of active alarms.
pub(super) const ALARMS_FAMILY: Family = Family(4);
/// The column family of metadata, such as the applied index and the revision.
pub(super) const META_FAMILY: Family = Family(5);
/// The column family of large rows, compressed. It is RocksDB's `default` family, because an
/// earlier release cannot open a store that has a new family.
pub(super) const VALUES_FAMILY: Family = Family(6);

/// The newest storage format that this kat release supports. It rises by one with each release that
/// adds a command, a row or a rule. A store adopts a format once all members of its cluster support
/// it, so members can be upgraded one by one, and rolled back until the last one is upgraded.
pub const FORMAT: u32 = 5;
/// The storage format of a cluster that was migrated from etcd. Its raft log has entries in etcd's
/// format, and its store has the row `compatible` until the migration is finished.
pub const MIGRATED_FORMAT: u32 = 2;
/// The storage format from which releases up to 0.7.0 kept the raft log in segment files. The
/// store's rows are unchanged.
pub(super) const SEGMENTS_FORMAT: u32 = 3;
/// The storage format from which a large row is split into a stub and a compressed value (`rows/`).
/// Snapshot files have whole rows.
pub(super) const SPLIT_ROWS_FORMAT: u32 = 4;
/// The storage format from which granting a permission replaces all of the role's permissions for
/// the same key range. This format also shows that no member runs kat 0.5.0 or older.
pub const GRANTS_FORMAT: u32 = 5;
/// The storage format from which a snapshot stream sends large values without decompressing them.
pub(super) const COMPRESSED_STREAM_FORMAT: u32 = 5;
/// The storage format from which the raft log has compressed values (`compressed_write.rs`).
pub(super) const COMPRESSED_LOG_FORMAT: u32 = 5;
/// The value of the metadata row `converted` once all large rows are in storage format 4. It sorts
/// after all row keys.
pub(super) const CONVERSION_DONE_MARKER: &[u8] = &[0xff];
/// The format with which every store begins.
pub(super) const FIRST_STORAGE_FORMAT: u32 = 1;

/// Names of rows in [`META_FAMILY`].
pub(super) mod meta {
    pub(in crate::store) const FORMAT: &[u8] = b"format";
    pub(in crate::store) const FORMAT_WRITER_VERSION: &[u8] = b"writer";
    pub(in crate::store) const CLUSTER_ID: &[u8] = b"cluster";
    pub(in crate::store) const APPLIED_POSITION: &[u8] = b"applied";
    pub(in crate::store) const REVISION: &[u8] = b"revision";
    pub(in crate::store) const SCHEDULED_COMPACTION: &[u8] = b"scheduled";
    pub(in crate::store) const FINISHED_COMPACTION: &[u8] = b"finished";
    /// The row that says whether the last purge kept compacted rows for the next purge.
    pub(in crate::store) const HAS_UNPURGED_ROWS: &[u8] = b"leftovers";
    pub(in crate::store) const ALLOCATED_BYTES: &[u8] = b"allocated";
    pub(in crate::store) const CLUSTER_VERSION: &[u8] = b"version";
    pub(in crate::store) const DOWNGRADE_TARGET: &[u8] = b"downgrade";
    pub(in crate::store) const IS_ETCD_COMPATIBLE: &[u8] = b"compatible";
    /// The row with the older etcd version that the data came from. Only snapshot files depend on
    /// this row, and earlier kat releases ignore it.
    pub(in crate::store) const ORIGIN_ETCD_VERSION: &[u8] = b"origin";
    pub(in crate::store) const STOCK_ETCD_RELEASE: &[u8] = b"stock";
    pub(in crate::store) const CONVERSION_PROGRESS: &[u8] = b"converted";
}

/// The identity of one change of one key: etcd's main revision, the sub-revision within the
/// transaction, and whether the change is a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) main: i64,
    pub(super) sub: u32,
    pub(super) deleted: bool,
}

/// The overhead of a row of [`REVISIONS_FAMILY`] beyond its encoded `KeyValue`, in bytes. The
/// number is that of etcd's file, and about right for kat's.
pub(super) const ROW_OVERHEAD_BYTES: usize = 33;

/// The last byte of the row key of a deletion.
const TOMBSTONE_KEY_SUFFIX: u8 = b't';

/// The key of a row of [`REVISIONS_FAMILY`].
#[derive(Clone, Copy)]
pub(super) struct RevisionKey {
    bytes: [u8; 17],
    len: usize,
}

impl Deref for RevisionKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Version {
    /// Returns the key of this version's row.
    pub(super) fn row_key(self) -> RevisionKey {
        let mut bytes = [TOMBSTONE_KEY_SUFFIX; 17];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8..16].copy_from_slice(&u64::from(self.sub).to_be_bytes());
        RevisionKey { bytes, len: if self.deleted { 17 } else { 16 } }
    }

    /// Parses a version from the key of its row; `None` if the key is malformed.
    pub(super) fn parse(key: &[u8]) -> Option<Version> {
        let deleted = match key.get(16..)? {
            [] => false,
            [TOMBSTONE_KEY_SUFFIX] => true,
            _ => return None,
        };
        let sub = u32::try_from(decode_i64(&key[8..16])?).ok()?;
        Some(Version { main: decode_i64(&key[..8])?, sub, deleted })
    }
}

/// Returns the smallest row key of revision `main`.
pub(super) fn revision_start_key(main: i64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&main.max(0).to_be_bytes());
    key
}

/// Decodes a big-endian number; `None` unless there are exactly eight bytes.
pub(super) fn decode_i64(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.try_into().ok()?))
}

/// Decodes the storage format from its row of four bytes.
pub(super) fn decode_storage_format(row: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(row.try_into().ok()?))
}

/// Returns whether a cluster version is 3.4, 3.5 or 3.6, which the row `origin` can record.
pub(super) fn is_etcd_34_to_36(version: &[u8]) -> bool {
    matches!(version, [b'3', b'.', b'4'..=b'6', b'.', ..])
}

/// Decodes two big-endian numbers of eight bytes each.
pub(super) fn decode_i64_pair(bytes: &[u8]) -> Option<(i64, i64)> {
    Some((decode_i64(bytes.get(..8)?)?, decode_i64(&bytes[8..])?))
}

/// Encodes two numbers as a row, big-endian.
pub(super) fn encode_i64_pair(first: i64, second: i64) -> [u8; 16] {
    let mut row = [0; 16];
    row[..8].copy_from_slice(&first.to_be_bytes());
    row[8..].copy_from_slice(&second.to_be_bytes());
    row
}

/// Converts a length to `i64`, the type of etcd's counts and sizes.
pub(super) fn len_to_i64(len: u64) -> i64 {
    i64::try_from(len).expect("memory holds fewer")
}
