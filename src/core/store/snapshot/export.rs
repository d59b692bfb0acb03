//! The store as a file that etcd reads: a bbolt database with etcd's buckets.
//!
//! ```text
//! alarm            encoded AlarmMember           empty
//! auth             authEnabled                   1 (1), if accounts are enforced
//!                  authRevision                  8 BE
//! authRoles        name                          authpb.Role
//! authUsers        name                          authpb.User
//! cluster          clusterVersion                as text
//!                  downgrade                     JSON, if it is put back
//!                  katFormat                     4 BE, if it is not the first
//!                  katWriter                     the version of kat that began this format
//!                  origin                        between members only: see below
//! key              main (8 BE) · '_' · sub (8 BE), and 't' behind a deletion's
//!                                                KeyValue
//! lease            id (8 BE)                     leasepb.Lease
//! members          id in hex                     JSON
//! members_removed  id in hex                     "removed"
//! meta             confState                     JSON of raft's
//!                  consistent_index, term        8 BE each
//!                  finishedCompactRev, scheduledCompactRev
//!                                                a key of `key`
//!                  storageVersion                as text
//! ```
//!
//! All rows come from one engine snapshot, and an entry is one batch. So the file is exactly as of
//! the entry that it names, while writes continue.
//!
//! etcd refuses a file of a newer version. So if the data came from an older etcd, the file names
//! that older version as its cluster and storage version. Newer versions upgrade it when they
//! start.
//!
//! The file has the store's whole state, except the cluster ID, which the importer must know
//! (`import.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::ops::ControlFlow;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::engine::bolt::{self, Writer};
use crate::engine::{Family, Frozen};
use crate::store::alarm::Alarms;
use crate::store::auth::{self, ROLE_KEY_PREFIX, USER_KEY_PREFIX};
use crate::store::members::Members;
use crate::store::rows::reading::WholeRowReader;
use crate::store::rows::stored::StoredRow;
use crate::store::schema::{
    ALARMS_FAMILY, AUTH_FAMILY, COMPRESSED_STREAM_FORMAT, FIRST_STORAGE_FORMAT, GRANTS_FORMAT,
    LEASES_FAMILY, MEMBERS_FAMILY, META_FAMILY, REVISIONS_FAMILY, SEGMENTS_FORMAT, Version,
    decode_i64, decode_i64_pair, decode_storage_format, meta, revision_start_key,
};
use crate::store::stock::names;
use crate::store::view::SharedStore;
use kat_proto::etcdserverpb as pb;

/// Writes the store as a bbolt snapshot file. `begin` gets the file's size in bytes and its
/// revision, and returns the sink.
pub(crate) fn write_snapshot_file<W: Write>(
    shared: &SharedStore,
    begin: impl FnOnce(u64, i64) -> W,
) -> io::Result<W> {
    // `bolt::write` reads the rows twice, first to measure the file. Both passes must see the same
    // rows, while the applier continues.
    let frozen = shared.engine.freeze();
    let rows = RowExporter(&*frozen);
    let revision =
        rows.read_i64_row(META_FAMILY, meta::REVISION).expect("every store has a revision");
    bolt::write(
        |file| rows.write_all_buckets(file, SnapshotRecipient::Any),
        |bytes| begin(bytes, revision),
    )
}

/// The kind of program that will read a snapshot, which decides the rows that it gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotRecipient {
    /// A snapshot restore by kat or etcd, or a kat member of a cluster that was migrated from etcd.
    Any,
    /// Another kat member, which also needs the cluster's storage format.
    Member,
    /// A stock etcd member that runs the cluster version, and keeps the file as its database. It
    /// gets only the rows that its release keeps up to date.
    StockMember,
}

/// A sink for a snapshot's buckets and rows, in order: a bbolt file, or a stream (`stream.rs`).
pub(crate) trait BucketSink {
    /// Writes the bucket `name`, whose rows `fill` writes.
    fn bucket(
        &mut self,
        name: &[u8],
        fill: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()>;

    /// Writes a row into the current bucket.
    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()>;

    /// Returns whether this pass only measures the file, so that only the lengths of values matter.
    fn is_measuring(&self) -> bool {
        false
    }
}

impl BucketSink for Writer<'_> {
    fn bucket(
        &mut self,
        name: &[u8],
        fill: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        Writer::bucket(self, name, fill)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        Writer::put(self, key, value)
    }

    fn is_measuring(&self) -> bool {
        self.is_measuring
    }
}

/// An exporter that converts the rows of an engine snapshot to etcd's buckets.
#[derive(Clone, Copy)]
pub(crate) struct RowExporter<'a>(pub(crate) &'a dyn Frozen);

impl RowExporter<'_> {
    /// Writes all buckets, in ascending order of their names.
    pub(crate) fn write_all_buckets(
        self,
        file: &mut impl BucketSink,
        recipient: SnapshotRecipient,
    ) -> io::Result<()> {
        // etcd refuses a file of a newer version, so a file for a restore names the older etcd
        // version that the data came from.
        let mut members = self.read_members()?;
        let mut origin = self.0.get(META_FAMILY, meta::ORIGIN_ETCD_VERSION);

        // A store that is still compatible with etcd keeps its own cluster version.
        if origin.is_some() && self.0.get(META_FAMILY, meta::IS_ETCD_COMPATIBLE).is_some() {
            origin = None;
        }
        let version =
            members.cluster_version().and_then(|version| parse_major_minor(version.as_bytes()));
        if recipient == SnapshotRecipient::Any
            && let Some(origin) = &origin
            && parse_major_minor(origin) < version
        {
            members.load_cluster_version(origin);
        }

        file.bucket(b"alarm", |file| self.write_alarms(file))?;
        file.bucket(b"auth", |file| self.write_auth_status(file))?;
        file.bucket(b"authRoles", |file| self.write_users_or_roles(ROLE_KEY_PREFIX, file))?;
        file.bucket(b"authUsers", |file| self.write_users_or_roles(USER_KEY_PREFIX, file))?;
        file.bucket(b"cluster", |file| {
            write_version_and_downgrade(&members, file)?;
            self.write_storage_format(recipient, file)?;
            match &origin {
                Some(origin) if recipient == SnapshotRecipient::Member => {
                    file.put(b"origin", origin)
                }
                _ => Ok(()),
            }
        })?;

        // The storage format precedes the keys, so the importer knows whether to expect stubs.
        let is_split = recipient == SnapshotRecipient::Member
            && Some(COMPRESSED_STREAM_FORMAT) <= self.storage_format();
        file.bucket(b"key", |file| {
            if is_split {
                self.write_compressed_key_bucket(file)
            } else {
                self.write_key_bucket(recipient, file)
            }
        })?;

        file.bucket(b"lease", |file| self.write_leases(file))?;
        file.bucket(b"members", |file| write_members(&members, file))?;
        file.bucket(b"members_removed", |file| write_removed_members(&members, file))?;
        file.bucket(b"meta", |file| self.write_meta_bucket(&members, recipient, file))
    }

    /// Visits the rows of a family, until the first error.
    pub(super) fn each(
        self,
        family: Family,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut outcome = Ok(());
        self.0.scan(family, &[], None, &mut |key, row| {
            outcome = visit(key, row);
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        outcome
    }

    pub(super) fn read_i64_row(self, family: Family, name: &[u8]) -> Option<i64> {
        self.0.get(family, name).and_then(|row| decode_i64(&row))
    }

    pub(in crate::store) fn read_members(self) -> io::Result<Members> {
        let mut members = Members::default();
        self.each(MEMBERS_FAMILY, |key, row| members.load_row(key, row).map_err(io::Error::other))?;
        if let Some(version) = self.0.get(META_FAMILY, meta::CLUSTER_VERSION) {
            members.load_cluster_version(&version);
        }
        if let Some(target) = self.0.get(META_FAMILY, meta::DOWNGRADE_TARGET) {
            members.load_downgrade_target(&target);
        }
        Ok(members)
    }

    fn storage_format(self) -> Option<u32> {
        self.0.get(META_FAMILY, meta::FORMAT).and_then(|row| decode_storage_format(&row))
    }

    /// Writes the storage format and the kat version that introduced it, so that an older version
    /// can say why it refuses the snapshot.
    fn write_storage_format(
        self,
        recipient: SnapshotRecipient,
        file: &mut impl BucketSink,
    ) -> io::Result<()> {
        let is_named = |format: &u32| match recipient {
            SnapshotRecipient::StockMember => false,
            // A file has no raft log and no split rows, so earlier releases can restore it.
            SnapshotRecipient::Any => {
                !matches!(*format, FIRST_STORAGE_FORMAT | SEGMENTS_FORMAT..=GRANTS_FORMAT)
            }
            SnapshotRecipient::Member => *format != FIRST_STORAGE_FORMAT,
        };
        let Some(format) = self.storage_format().filter(is_named) else { return Ok(()) };

        file.put(b"katFormat", &format.to_be_bytes())?;
        file.put(
            b"katWriter",
            &self.0.get(META_FAMILY, meta::FORMAT_WRITER_VERSION).unwrap_or_default(),
        )
    }

    fn write_alarms(self, file: &mut impl BucketSink) -> io::Result<()> {
        let mut alarms = Alarms::default();
        self.each(ALARMS_FAMILY, |key, _| alarms.load_row(key).map_err(io::Error::other))?;
        let keys: BTreeSet<_> = alarms.all().iter().map(Message::encode_to_vec).collect();
        keys.iter().try_for_each(|key| file.put(key, &[]))
    }

    pub(super) fn write_auth_status(self, file: &mut impl BucketSink) -> io::Result<()> {
        if self.0.get(AUTH_FAMILY, auth::AUTH_ENABLED_KEY).is_some() {
            file.put(b"authEnabled", &[1])?;
        }
        let revision = self.read_i64_row(AUTH_FAMILY, auth::AUTH_REVISION_KEY);
        let revision = revision.map_or(auth::FIRST_AUTH_REVISION, i64::cast_unsigned);
        file.put(b"authRevision", &revision.to_be_bytes())
    }

    pub(super) fn write_users_or_roles(
        self,
        kind: &str,
        file: &mut impl BucketSink,
    ) -> io::Result<()> {
        let mut rows = Vec::new();
        self.each(AUTH_FAMILY, |key, row| {
            if let Some(name) = key.strip_prefix(kind.as_bytes()) {
                rows.push(names::export_account_row(kind, name, row));
            }
            Ok(())
        })?;
        rows.sort();
        rows.iter().try_for_each(|(name, row)| file.put(name, row))
    }

    /// Returns whether the last purge kept rows for this member's unfinished range responses. The
    /// snapshot then reports that purge as unfinished.
    fn has_unpurged_rows(self) -> bool {
        self.read_i64_row(META_FAMILY, meta::HAS_UNPURGED_ROWS).is_some_and(|left| left != 0)
    }

    /// Returns the last version of each key that was put at the compact revision.
    fn last_versions_at_compaction(self) -> BTreeMap<Vec<u8>, Version> {
        let mut last = BTreeMap::new();
        let Some(compacted) = self.read_i64_row(META_FAMILY, meta::SCHEDULED_COMPACTION) else {
            return last;
        };

        let from = revision_start_key(compacted);
        let end = revision_start_key(compacted + 1);
        self.0.scan(REVISIONS_FAMILY, &from, Some(&end), &mut |key, row| {
            let (version, StoredRow { body, .. }) = StoredRow::parse_with_version(key, row);
            if !version.deleted || last.contains_key(body.key) {
                last.insert(body.key.to_vec(), version);
            }
            ControlFlow::Continue(())
        });
        last
    }

    /// Writes the rows of all revisions uncompressed, under etcd's revision keys.
    fn write_key_bucket(
        self,
        recipient: SnapshotRecipient,
        file: &mut impl BucketSink,
    ) -> io::Result<()> {
        // etcd purges the live row of a key that the compact revision has deleted and put again
        // (etcd-io/etcd#22376), and hashes it differently. So a stock etcd member gets only the
        // last row of such a key, as does a file whose finished purge etcd would repeat.
        let keeps_all = recipient == SnapshotRecipient::Member
            || recipient == SnapshotRecipient::Any && !self.has_unpurged_rows();
        let last = if keeps_all { BTreeMap::new() } else { self.last_versions_at_compaction() };

        // The measuring pass needs only lengths, which the stubs have. It passes zeros in place of
        // the rows, and so reads no large value.
        let is_measuring = file.is_measuring();
        let mut zeros = Vec::new();
        let mut outcome = Ok(());
        let mut put = |key: &[u8], row: &[u8]| {
            let (version, stored) = StoredRow::parse_with_version(key, row);
            if last.get(stored.body.key).is_some_and(|last| version < *last) {
                return ControlFlow::Continue(());
            }

            let (key, len) = encode_etcd_revision_key(version);
            let whole_len = stored.uncompressed_len();
            zeros.resize(whole_len.max(zeros.len()), 0);
            outcome = file.put(&key[..len], if is_measuring { &zeros[..whole_len] } else { row });
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };

        if is_measuring {
            self.0.scan(REVISIONS_FAMILY, &[], None, &mut put);
        } else {
            WholeRowReader::Frozen(self.0).scan((&[], None), None, &mut put);
        }
        outcome
    }

    /// Writes the bucket `key` of a stream, with large values as they are compressed in the store.
    fn write_compressed_key_bucket(self, file: &mut impl BucketSink) -> io::Result<()> {
        let mut outcome = Ok(());
        WholeRowReader::Frozen(self.0).scan_compressed_rows(&mut |key, row| {
            let (key, len) =
                encode_etcd_revision_key(Version::parse(key).expect("the store wrote the key"));
            outcome = file.put(&key[..len], row);
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        outcome
    }

    fn write_leases(self, file: &mut impl BucketSink) -> io::Result<()> {
        self.each(LEASES_FAMILY, |key, row| {
            let (Some(id), Some((ttl, remaining_ttl))) = (decode_i64(key), decode_i64_pair(row))
            else {
                panic!("bad row of a lease: {key:?}");
            };
            // A negative number is a lease checkpoint, valid only in this cluster's next raft term.
            let remaining_ttl = remaining_ttl.max(0);
            file.put(key, &EtcdLeaseRow { id, ttl, remaining_ttl }.encode_to_vec())
        })
    }

    /// Writes etcd's `meta` bucket: the applied position, the compactions and the storage version.
    fn write_meta_bucket(
        self,
        members: &Members,
        recipient: SnapshotRecipient,
        file: &mut impl BucketSink,
    ) -> io::Result<()> {
        let version =
            members.cluster_version().and_then(|version| parse_major_minor(version.as_bytes()));

        // A stock etcd member below 3.5 gets neither the term nor the raft configuration.
        let reads_term = recipient != SnapshotRecipient::StockMember
            || version.is_none_or(|version| version >= (3, 5));
        let place =
            self.0.get(META_FAMILY, meta::APPLIED_POSITION).and_then(|row| decode_i64_pair(&row));
        let (index, term) = place.expect("every store stands somewhere");

        // The rows of a bucket are written in ascending order of their keys.
        if reads_term {
            file.put(b"confState", &to_json_bytes(&EtcdConfStateJson::from_members(members)))?;
        }
        file.put(b"consistent_index", &index.to_be_bytes())?;

        // A purge that has kept rows counts as unfinished, so that the recipient purges them.
        let mut finished = self.read_i64_row(META_FAMILY, meta::FINISHED_COMPACTION);
        if finished.is_some() && self.has_unpurged_rows() {
            finished = None;
        }
        let scheduled = self.read_i64_row(META_FAMILY, meta::SCHEDULED_COMPACTION);
        for (name, main) in [("finishedCompactRev", finished), ("scheduledCompactRev", scheduled)] {
            if let Some(main) = main {
                let (key, len) = encode_etcd_revision_key(Version { main, sub: 0, deleted: false });
                file.put(name.as_bytes(), &key[..len])?;
            }
        }

        // As in etcd, the storage version is the cluster version, and exists from 3.6 on.
        if version >= Some((3, 6))
            && let Some(version) = members.cluster_version()
        {
            file.put(b"storageVersion", version.as_bytes())?;
        }
        if reads_term { file.put(b"term", &term.to_be_bytes()) } else { Ok(()) }
    }
}

/// Encodes a version as a key of etcd's bucket `key`. Returns the buffer and the length used.
fn encode_etcd_revision_key(version: Version) -> ([u8; 18], usize) {
    let mut key = [b't'; 18];
    key[..8].copy_from_slice(&version.main.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&u64::from(version.sub).to_be_bytes());
    (key, if version.deleted { 18 } else { 17 })
}

/// Parses a version from a key of etcd's bucket `key`.
pub(crate) fn parse_etcd_revision_key(key: &[u8]) -> Option<Version> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
    let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
    let deleted = match mark {
        [] => false,
        b"t" => true,
        _ => return None,
    };
    Some(Version { main: i64::from_be_bytes(*main), sub, deleted })
}

/// Writes the members, sorted by their hexadecimal IDs as text, which differs from numeric order.
fn write_members(members: &Members, file: &mut impl BucketSink) -> io::Result<()> {
    let rows = members.all().map(|member| {
        (format!("{:x}", member.id), to_json_bytes(&EtcdMemberJson::from_member(member)))
    });
    let rows: BTreeMap<_, _> = rows.collect();
    rows.iter().try_for_each(|(id, row)| file.put(id.as_bytes(), row))
}

fn write_removed_members(members: &Members, file: &mut impl BucketSink) -> io::Result<()> {
    let ids: BTreeSet<_> = members.removed_ids().map(|id| format!("{:x}", id.0)).collect();
    ids.iter().try_for_each(|id| file.put(id.as_bytes(), b"removed"))
}

fn write_version_and_downgrade(members: &Members, file: &mut impl BucketSink) -> io::Result<()> {
    if let Some(version) = members.cluster_version() {
        file.put(b"clusterVersion", version.as_bytes())?;
    }
    if let Some(target) = members.downgrade_target() {
        let row = EtcdDowngradeJson { target: target.clone(), enabled: true };
        file.put(b"downgrade", &to_json_bytes(&row))?;
    }
    Ok(())
}

fn to_json_bytes(row: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(row).expect("numbers, lists and text are JSON")
}

/// A row of etcd's bucket `lease`: the message `leasepb.Lease`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct EtcdLeaseRow {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl: i64,
    #[prost(int64, tag = "3")]
    pub(crate) remaining_ttl: i64,
}

/// A member as JSON, as in etcd's bucket `members`.
#[derive(Serialize, Deserialize)]
pub(crate) struct EtcdMemberJson {
    pub(crate) id: u64,
    /// The peer URLs. etcd writes `null` if there are none.
    #[serde(rename = "peerURLs", default)]
    pub(crate) peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) client_urls: Vec<String>,
}

impl EtcdMemberJson {
    pub(crate) fn from_member(member: &pb::Member) -> EtcdMemberJson {
        let pb::Member { id, name, peer_ur_ls, client_ur_ls, is_learner } = member.clone();
        EtcdMemberJson {
            id,
            peer_urls: Some(peer_ur_ls),
            is_learner,
            name,
            client_urls: client_ur_ls,
        }
    }

    pub(crate) fn into_member(self) -> pb::Member {
        let EtcdMemberJson { id, peer_urls, is_learner, name, client_urls } = self;
        let peer_ur_ls = peer_urls.unwrap_or_default();
        pb::Member { id, name, peer_ur_ls, client_ur_ls: client_urls, is_learner }
    }
}

/// Parses the major and minor number of a version: (3, 7) from "3.7.0".
pub(crate) fn parse_major_minor(version: &[u8]) -> Option<(u32, u32)> {
    let mut numbers = std::str::from_utf8(version).ok()?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// The JSON of the row `downgrade` in etcd's bucket `cluster`.
#[derive(Serialize, Deserialize)]
pub(crate) struct EtcdDowngradeJson {
    #[serde(rename = "target-version")]
    pub(crate) target: String,
    pub(crate) enabled: bool,
}

/// Raft's voters and learners, as JSON in the row `confState` of etcd's bucket `meta`.
#[derive(Serialize, Deserialize)]
pub(crate) struct EtcdConfStateJson {
    #[serde(default)]
    pub(crate) voters: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) learners: Vec<u64>,
    #[serde(default)]
    auto_leave: bool,
}

impl EtcdConfStateJson {
    fn from_members(members: &Members) -> EtcdConfStateJson {
        let ids = |is_learner| {
            let those = members.all().filter(|member| member.is_learner == is_learner);
            those.map(|member| member.id).collect()
        };
        EtcdConfStateJson { voters: ids(false), learners: ids(true), auto_leave: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Engine as _, Memory};
    use crate::store::ENGINE;
    use kat_proto::etcdserverpb as pb;

    fn members() -> Members {
        let mut members = Members::default();
        for (id, is_learner) in [(0x9, true), (0x10, false)] {
            let peer_ur_ls = vec!["http://h:1".to_owned()];
            let row = pb::Member { id, is_learner, peer_ur_ls, ..pb::Member::default() };
            members.load_row(&id.to_be_bytes(), &row.encode_to_vec()).unwrap();
        }
        members
    }

    #[test]
    fn members_stand_in_the_order_of_their_names() {
        let members = members();
        let fill = |file: &mut Writer<'_>| write_members(&members, file);
        let file = bolt::write(fill, |_| Vec::new()).unwrap();
        let text = String::from_utf8_lossy(&file);
        let first = r#"10{"id":16,"peerURLs":["http://h:1"]}"#;
        let second = r#"9{"id":9,"peerURLs":["http://h:1"],"isLearner":true}"#;
        assert!(text.contains(&format!("{first}{second}")), "{text}");
    }

    #[test]
    fn learners_are_told_from_voters() {
        let told =
            String::from_utf8(to_json_bytes(&EtcdConfStateJson::from_members(&members()))).unwrap();
        assert_eq!(told, r#"{"voters":[16],"learners":[9],"auto_leave":false}"#);
    }

    #[test]
    fn accounts_are_parted_into_users_and_roles() {
        let engine = Memory::new(ENGINE);
        let mut batch = Batch::default();
        let accounts: [(&[u8], &[u8]); 5] = [
            (b"on", &[1]),
            (b"revision", &[0, 0, 0, 0, 0, 0, 0, 9]),
            (b"role/r", b"ROLE"),
            (b"user/a", b"FIRST"),
            (b"user/b", b"SECOND"),
        ];
        for (key, row) in accounts {
            batch.put(AUTH_FAMILY, key, row);
        }
        engine.write(batch);
        let frozen = engine.freeze();
        let fill = |file: &mut Writer<'_>| {
            let rows = RowExporter(&*frozen);
            file.bucket(b"auth", |file| rows.write_auth_status(file))?;
            file.bucket(b"authRoles", |file| rows.write_users_or_roles(ROLE_KEY_PREFIX, file))?;
            file.bucket(b"authUsers", |file| rows.write_users_or_roles(USER_KEY_PREFIX, file))
        };
        let file = bolt::write(fill, |_| Vec::new()).unwrap();
        // Each bucket is one leaf page, after the file's header pages.
        let leaves = file.chunks(4096).skip(3).map(|page| {
            String::from_utf8_lossy(&page[16..]).replace(|c: char| !c.is_alphanumeric(), "")
        });
        let leaves: Vec<_> = leaves.collect();
        assert!(leaves[0].ends_with("authEnabledauthRevision"), "{leaves:?}");
        assert!(leaves[1].ends_with("rROLE"), "{leaves:?}");
        assert!(leaves[2].ends_with("aFIRSTbSECOND"), "{leaves:?}");
    }

    #[test]
    fn alarms_are_keys_in_the_order_of_their_bytes() {
        let engine = Memory::new(ENGINE);
        let mut batch = Batch::default();
        // The store sorts CORRUPT before NOSPACE, but their encoded keys sort the other way.
        for key in [[2, 0, 0, 0, 0, 0, 0, 0, 7], [1, 0, 0, 0, 0, 0, 0, 0, 7]] {
            batch.put(ALARMS_FAMILY, &key, &[]);
        }
        engine.write(batch);
        let frozen = engine.freeze();
        let file =
            bolt::write(|file| RowExporter(&*frozen).write_alarms(file), |_| Vec::new()).unwrap();
        let keys = [8, 7, 16, 1, 8, 7, 16, 2];
        assert!(file.windows(keys.len()).any(|bytes| bytes == keys));
    }
}
