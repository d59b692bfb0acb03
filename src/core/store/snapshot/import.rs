//! Makes a store of a snapshot: of a file that `export.rs` writes, of a stream that `stream.rs`
//! writes, or of the database of a stock etcd 3.5, 3.6 or 3.7.
//!
//! The file is read once, and its rows go to the engine in batches, so that memory does not grow
//! with the file. The rows that identify a store are written last, so the remains of a crash or an
//! error are never mistaken for a store.
//!
//! - All that the store relies on later is checked here. A file that can be imported can be
//!   opened, and no command panics on what it held.
//! - A file of a newer version of kat is refused as such: its rows may only look damaged.
//! - Unknown buckets are skipped, and so are unknown rows of `auth`, `cluster` and `meta`.
//! - The bucket `members` decides who belongs to the cluster: after a restore, `confState` may
//!   still describe the previous cluster. But `confState` decides who is a learner. etcd before
//!   3.5.20 leaves a promoted member a learner in `members`, and older releases list a learner
//!   whose URLs change as a voter. A member that continues with etcd's log knows raft's
//!   configuration itself (`stock/votes.rs`).

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::ops::ControlFlow;

use prost::Message as _;

use super::export::{
    self, EtcdConfStateJson, EtcdDowngradeJson, EtcdLeaseRow, parse_etcd_revision_key,
    parse_major_minor,
};
use super::stream;
use crate::engine::bolt::{self, Item, malformed_error};
use crate::engine::{Batch, Engine, Family};
use crate::store::alarm;
use crate::store::apply::Store;
use crate::store::auth::{self, ROLE_KEY_PREFIX, USER_KEY_PREFIX};
use crate::store::body::KeyValueRef;
use crate::store::lease::TTL_SECONDS_MAX;
use crate::store::members::{self, Genesis};
use crate::store::open::{self, FIRST_REVISION, NEVER_COMPACTED};
use crate::store::outcome::{ImportError, Membership, StoreDamage};
use crate::store::rows::stored::{
    ValueCompression, import_stub_and_value, is_stub, write_split_row,
};
use crate::store::schema::{
    AUTH_FAMILY, COMPRESSED_STREAM_FORMAT, CONVERSION_DONE_MARKER, ENGINE, FIRST_STORAGE_FORMAT,
    FORMAT, LEASES_FAMILY, META_FAMILY, REVISIONS_FAMILY, SPLIT_ROWS_FORMAT, Version, decode_i64,
    decode_storage_format, encode_i64_pair, is_etcd_34_to_36, meta,
};
use crate::store::stock::{Roster, TakeoverPosition, names};
use kat_proto::etcdserverpb::{AlarmMember, Member};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::mvccpb::KeyValue;

/// The bytes of imported rows that are written to the engine in one batch.
const IMPORT_BATCH_BYTES: usize = 2 << 20;
/// The most members that a snapshot may list. They are kept in memory until the end of the file.
pub(crate) const SNAPSHOT_MEMBERS_MAX: usize = 1000;
/// The exclusive limit for a snapshot's revisions, index and term, so that later additions cannot
/// overflow.
const COUNTER_VALUE_MAX: i64 = i64::MAX / 2;
/// The newest etcd release, as major and minor version, whose database can be imported.
const NEWEST_ETCD_RELEASE: (u32, u32) = (3, 7);

/// Whether an imported snapshot continues its cluster, or starts a new cluster.
#[derive(Clone, Debug)]
pub enum ImportAs {
    /// A member of the cluster with this ID, which continues from the snapshot's raft index.
    Member(ClusterId),
    /// A member of a new cluster, which keeps the snapshot's data but not its member list.
    NewCluster {
        /// The new cluster's ID, members and raft position, which replace those of the snapshot.
        genesis: Genesis,
        /// The amount by which the revision is raised, so that clients do not see it go back. All
        /// older revisions then count as compacted, so that watchers start over. 0 does neither.
        /// This matches `etcdutl snapshot restore --bump-revision --mark-compacted`.
        revisions_skipped: u64,
        /// Changes of distinct keys to write at the raised revision. A `KeyValue` with version 0
        /// deletes its key. Without changes, an empty row is written there, as by `etcdutl`, so
        /// that HashKV equals that of an etcd restored in the same way.
        changes: Vec<KeyValue>,
        /// Whether alarms stay, as with `etcdutl`. They name members of the old cluster, and
        /// a NOSPACE alarm refuses all puts.
        keeps_alarms: bool,
    },
}

/// A summary of the store that an import has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportSummary {
    /// The index of the last entry that the store has applied.
    pub index: LogIndex,
    /// The term of the last applied entry.
    pub term: Term,
    /// The members of the cluster.
    pub membership: Membership,
    /// The revision of the keyspace.
    pub revision: i64,
    /// The number of versions of all keys, deletions included.
    pub versions: u64,
}

impl Store {
    /// Writes the rows of a snapshot into an empty engine, and makes them durable. The store
    /// can be opened then.
    ///
    /// # Errors
    /// Fails if the engine is not empty, or if the file cannot be read or is not a valid snapshot.
    /// The engine may then hold some of the rows, so its directory must be removed.
    pub fn import(
        engine: &dyn Engine,
        file: impl Read + Seek,
        import_as: &ImportAs,
    ) -> Result<ImportSummary, ImportError> {
        import(engine, |take| bolt::read(file, take), import_as)
    }

    /// Imports the snapshot stream of another member of `cluster` into an empty engine, as it
    /// arrives.
    ///
    /// # Errors
    /// Fails in the same cases as [`Store::import`].
    pub fn import_stream(
        engine: &dyn Engine,
        source: impl Read,
        cluster: ClusterId,
    ) -> Result<ImportSummary, ImportError> {
        import(
            engine,
            |take| stream::read_snapshot_stream(source, take),
            &ImportAs::Member(cluster),
        )
    }
}

/// A callback that gets the buckets and rows of a snapshot, in order.
type SnapshotItemVisitor<'a> = dyn FnMut(Item<'_>) -> io::Result<()> + 'a;

fn import(
    engine: &dyn Engine,
    read: impl FnOnce(&mut SnapshotItemVisitor<'_>) -> io::Result<()>,
    import_as: &ImportAs,
) -> Result<ImportSummary, ImportError> {
    if !is_engine_empty(engine) {
        return Err(StoreDamage("a snapshot is imported into an empty folder only".into()).into());
    }

    // The store's engine has no WAL, so only the flush makes the rows durable.
    let imported = convert_snapshot_rows(read, import_as, None, &mut |batch| engine.write(batch))?;
    engine.flush();
    Ok(imported)
}

/// Reads and validates a snapshot, and passes the store's rows to `write` in batches.
pub(crate) fn convert_snapshot_rows(
    read: impl FnOnce(&mut SnapshotItemVisitor<'_>) -> io::Result<()>,
    import_as: &ImportAs,
    source: Option<&TakeoverPosition>,
    write: &mut dyn FnMut(Batch),
) -> Result<ImportSummary, ImportError> {
    // Full batches are written during the read, so that memory does not grow with the snapshot.
    let mut rows = RowImporter::new(import_as, source);
    let read = read(&mut |item| {
        rows.import_item(item)?;
        if rows.batch.bytes() >= IMPORT_BATCH_BYTES {
            write(std::mem::take(&mut rows.batch));
        }
        Ok(())
    });

    // This check precedes the result of the read: the rows of a newer format may only look damaged.
    if rows.format > FORMAT {
        return Err(ImportError::Newer(rows.writer));
    }

    // The last batch has the rows that identify a store, so a failed import leaves none.
    read.map_err(bad_snapshot_error)?;
    let (batch, imported) = rows.finish(import_as, source).map_err(bad_snapshot_error)?;
    write(batch);
    Ok(imported)
}

/// Converts the database of a stock etcd member into batches of rows. The raft position and the
/// members come from `source`, because the member's WAL is more reliable than its database.
pub(crate) fn convert_etcd_database(
    file: impl Read + Seek,
    source: &TakeoverPosition,
    write: &mut dyn FnMut(Batch),
) -> Result<ImportSummary, ImportError> {
    convert_snapshot_rows(
        |take| bolt::read(file, take),
        &ImportAs::Member(source.cluster),
        Some(source),
        write,
    )
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
pub(super) fn bad_snapshot_error(why: io::Error) -> StoreDamage {
    StoreDamage(format!("bad snapshot: {why}"))
}

fn is_engine_empty(engine: &dyn Engine) -> bool {
    let mut is_empty = true;
    for (family, _) in (0..).map(Family).zip(ENGINE.families) {
        engine.scan(family, &[], None, &mut |_, _| {
            is_empty = false;
            ControlFlow::Break(())
        });
    }
    is_empty
}

/// A function that imports one row of a bucket, or returns `None` if the row is invalid.
type ImportRowFn = fn(&mut RowImporter, &[u8], &[u8]) -> Option<()>;

const BUCKET_IMPORTERS: &[(&str, ImportRowFn)] = &[
    ("alarm", RowImporter::import_alarm),
    ("auth", RowImporter::import_auth_status),
    ("authRoles", RowImporter::import_role),
    ("authUsers", RowImporter::import_user),
    ("cluster", RowImporter::import_cluster_row),
    ("key", RowImporter::import_key_version),
    ("lease", RowImporter::import_lease),
    ("members", RowImporter::import_member),
    ("members_removed", RowImporter::import_removed_member),
    ("meta", RowImporter::import_meta_row),
];

/// The buckets that every etcd database has. A file without them is refused.
const REQUIRED_BUCKETS: [&str; 2] = ["key", "meta"];

/// The state of an import: the current batch of rows, and the metadata to write at the end.
#[derive(Default)]
struct RowImporter {
    batch: Batch,
    /// Whether the store keeps the snapshot's member list.
    keeps_members: bool,
    keeps_removed: bool,
    keeps_alarms: bool,
    /// The number of nested buckets that enclose the next row.
    depth: usize,
    /// The current bucket's name and import function; `None` in an unknown bucket.
    bucket: Option<&'static (&'static str, ImportRowFn)>,
    /// The required buckets that have not been seen yet.
    missing: Vec<&'static str>,
    revision: i64,
    versions: u64,
    scheduled: i64,
    finished: i64,
    index: i64,
    term: i64,
    members: BTreeMap<u64, Member>,
    voters: Vec<u64>,
    learners: Vec<u64>,
    release: (u32, u32),
    cluster_version: Vec<u8>,
    /// The snapshot's storage format.
    format: u32,
    /// The kat version that introduced the snapshot's storage format.
    writer: String,
}

impl RowImporter {
    fn new(import_as: &ImportAs, source: Option<&TakeoverPosition>) -> RowImporter {
        let keeps_alarms = match import_as {
            ImportAs::Member(_) => true,
            ImportAs::NewCluster { keeps_alarms, .. } => *keeps_alarms,
        };
        let keeps_members = matches!(import_as, ImportAs::Member(_));
        RowImporter {
            keeps_members,
            keeps_removed: keeps_members && source.is_none_or(|source| source.roster.is_none()),
            keeps_alarms,
            missing: REQUIRED_BUCKETS.to_vec(),
            revision: FIRST_REVISION,
            scheduled: NEVER_COMPACTED,
            finished: NEVER_COMPACTED,
            release: NEWEST_ETCD_RELEASE,
            format: FIRST_STORAGE_FORMAT,
            ..RowImporter::default()
        }
    }

    /// Imports the next item of the snapshot: the start of a bucket, a row, or the end of a bucket.
    fn import_item(&mut self, item: Item<'_>) -> io::Result<()> {
        match (item, self.bucket) {
            (Item::Bucket(_), Some((name, _))) => {
                return Err(malformed_error(format!("there is a bucket in the bucket {name}")));
            }
            (Item::Bucket(name), None) => {
                self.depth += 1;
                if self.depth == 1 {
                    self.bucket =
                        BUCKET_IMPORTERS.iter().find(|(known, _)| known.as_bytes() == name);
                    self.missing.retain(|missing| missing.as_bytes() != name);
                }
            }
            (Item::Row(key, row), Some((name, import_row))) => {
                if import_row(self, key, row).is_none() {
                    let shown = key[..key.len().min(32)].escape_ascii();
                    let why = format!("bad row \"{shown}\" in the bucket {name}");
                    return Err(malformed_error(why));
                }
            }
            // The rows of an unknown bucket are skipped.
            (Item::Row(..), None) => {}
            (Item::End, _) => {
                self.depth -= 1;
                self.bucket = None;
            }
        }
        Ok(())
    }

    /// Returns whether large rows are stored as a stub and a compressed value. That depends on the
    /// storage format, whose bucket precedes the bucket `key`.
    fn splits_large_rows(&self) -> bool {
        self.keeps_members && SPLIT_ROWS_FORMAT <= self.format
    }

    /// Imports one version of a key. Versions arrive in ascending order.
    fn import_key_version(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let version = parse_etcd_revision_key(key).filter(|version| version.main > 0)?;
        let key = version.row_key();

        // Another member sends a large row as it is stored: the stub and the compressed value.
        let arrives_split =
            self.keeps_members && COMPRESSED_STREAM_FORMAT <= self.format && is_stub(row);
        let whole = if arrives_split {
            Some(import_stub_and_value(&key, row, stream::FRAME_BYTES_MAX, &mut self.batch)?)
        } else {
            None
        };

        // Later commands add to these numbers, and must not overflow.
        let body = KeyValueRef::parse(whole.as_deref().unwrap_or(row))?;
        let counts = [version.main, body.create_revision, body.mod_revision, body.version];
        if !counts.iter().all(|count| (0..COUNTER_VALUE_MAX).contains(count)) {
            return None;
        }

        if !arrives_split {
            let is_split = self.splits_large_rows()
                && write_split_row(&key, row, ValueCompression::Untried, &mut self.batch).is_some();
            if !is_split {
                self.batch.put(REVISIONS_FAMILY, &key, row);
            }
        }

        self.revision = version.main;
        self.versions += 1;
        Some(())
    }

    fn import_lease(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let EtcdLeaseRow { id, ttl, remaining_ttl } = EtcdLeaseRow::decode(row).ok()?;
        if id == 0 || *key != id.to_be_bytes() {
            return None;
        }
        let ttl = ttl.clamp(1, TTL_SECONDS_MAX);
        // A lease's checkpoint holds its remaining TTL. In a new cluster, each lease starts again
        // with its whole TTL.
        let remaining = if self.keeps_members { remaining_ttl.clamp(0, ttl) } else { 0 };
        self.batch.put(LEASES_FAMILY, key, &encode_i64_pair(ttl, remaining));
        Some(())
    }

    fn import_alarm(&mut self, key: &[u8], _: &[u8]) -> Option<()> {
        let alarm = AlarmMember::decode(key).ok()?;
        if self.keeps_alarms {
            alarm::write_alarm_row(&alarm, &mut self.batch);
        }
        Some(())
    }

    fn import_auth_status(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        match key {
            b"authEnabled" if *row == [1] => {
                self.batch.put(AUTH_FAMILY, auth::AUTH_ENABLED_KEY, &[1]);
            }
            // The store has this row from the first change on.
            b"authRevision" if decode_counter(row)?.cast_unsigned() > auth::FIRST_AUTH_REVISION => {
                self.batch.put(AUTH_FAMILY, auth::AUTH_REVISION_KEY, row);
            }
            _ => {}
        }
        Some(())
    }

    fn import_user(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        self.import_user_or_role(USER_KEY_PREFIX, key, row)
    }

    fn import_role(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        self.import_user_or_role(ROLE_KEY_PREFIX, key, row)
    }

    fn import_user_or_role(&mut self, kind: &str, name: &[u8], row: &[u8]) -> Option<()> {
        let (name, row) = names::import_account_row(kind, name, row)?;
        self.batch.put(AUTH_FAMILY, &auth::account_row_key(kind, &name), &row);
        Some(())
    }

    /// Imports a row of the bucket `cluster`, and skips an unknown key; `None` for a malformed row.
    fn import_cluster_row(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        match key {
            b"clusterVersion" => {
                parse_major_minor(row)?;
                self.batch.put(META_FAMILY, meta::CLUSTER_VERSION, row);
                row.clone_into(&mut self.cluster_version);
            }
            b"origin" if is_etcd_34_to_36(row) => {
                self.batch.put(META_FAMILY, meta::ORIGIN_ETCD_VERSION, row);
            }
            b"katFormat" => self.format = decode_storage_format(row)?,
            b"katWriter" => {
                // An error message shows this text to the operator, so it must be printable.
                let writer = std::str::from_utf8(row).ok();
                let writer = writer.filter(|text| text.bytes().all(|b| b.is_ascii_graphic()))?;
                writer.clone_into(&mut self.writer);
                self.batch.put(META_FAMILY, meta::FORMAT_WRITER_VERSION, row);
            }
            b"downgrade" => {
                let EtcdDowngradeJson { target, enabled } = serde_json::from_slice(row).ok()?;
                if enabled {
                    parse_major_minor(target.as_bytes())?;
                    self.batch.put(META_FAMILY, meta::DOWNGRADE_TARGET, target.as_bytes());
                }
            }
            _ => {}
        }
        Some(())
    }

    fn import_member(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let member = serde_json::from_slice::<export::EtcdMemberJson>(row).ok()?.into_member();
        if member.id != parse_member_id(key)? || self.members.len() == SNAPSHOT_MEMBERS_MAX {
            return None;
        }
        self.members.insert(member.id, member);
        Some(())
    }

    fn import_removed_member(&mut self, key: &[u8], _: &[u8]) -> Option<()> {
        let id = parse_member_id(key)?;
        if self.keeps_removed {
            members::write_removed_member_row(MemberId(id), &mut self.batch);
        }
        Some(())
    }

    /// Records a row of the bucket `meta`, and skips an unknown key; `None` for a malformed row.
    fn import_meta_row(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let compaction = || {
            let revision = parse_etcd_revision_key(row)?.main;
            (0..COUNTER_VALUE_MAX).contains(&revision).then_some(revision)
        };
        match key {
            b"consistent_index" => self.index = decode_counter(row)?,
            b"term" => self.term = decode_counter(row)?,
            b"scheduledCompactRev" => self.scheduled = compaction()?,
            b"finishedCompactRev" => self.finished = compaction()?,
            b"confState" => {
                let EtcdConfStateJson { voters, learners, .. } =
                    serde_json::from_slice(row).ok()?;
                self.voters = voters;
                self.learners = learners;
            }
            // etcd before 3.6 does not write it.
            b"storageVersion" => self.release = parse_major_minor(row).unwrap_or(self.release),
            _ => {}
        }
        Some(())
    }

    /// Validates the collected metadata. Returns the last batch of rows, and the import's summary.
    fn finish(
        mut self,
        import_as: &ImportAs,
        source: Option<&TakeoverPosition>,
    ) -> io::Result<(Batch, ImportSummary)> {
        if let Some(name) = self.missing.first() {
            return Err(malformed_error(format!("it is not etcd's: it has no bucket {name}")));
        }
        let (major, minor) = self.release;
        if self.release > NEWEST_ETCD_RELEASE {
            return Err(malformed_error(format!(
                "etcd {major}.{minor} wrote it, and that version is too new"
            )));
        }

        // The newest version may be a deletion that a compaction has removed.
        let compacted = self.scheduled.max(self.finished);
        self.revision = self.revision.max(compacted);
        self.scheduled = compacted;

        let genesis = match import_as {
            ImportAs::Member(cluster) => self.members_and_raft_position(*cluster, source)?,
            ImportAs::NewCluster { genesis, revisions_skipped, changes, .. } => {
                if *revisions_skipped > 0 {
                    self.bump_revision(*revisions_skipped, changes)?;
                }
                genesis.clone()
            }
        };

        // These rows follow the raising of the revision, which also compacts.
        for (name, revision) in [
            (meta::SCHEDULED_COMPACTION, self.scheduled),
            (meta::FINISHED_COMPACTION, self.finished),
        ] {
            if revision != NEVER_COMPACTED {
                self.batch.put(META_FAMILY, name, &revision.to_be_bytes());
            }
        }

        // In a snapshot from another kat member, an older cluster version means a downgrade.
        if (source.is_some() || !self.keeps_members) && is_etcd_34_to_36(&self.cluster_version) {
            self.batch.put(META_FAMILY, meta::ORIGIN_ETCD_VERSION, &self.cluster_version);
        }

        // The initial rows name the first storage format, so the snapshot's format is written after
        // them.
        open::write_initial_rows(&genesis, self.revision, &mut self.batch);
        self.batch.put(META_FAMILY, meta::FORMAT, &self.format.to_be_bytes());
        if self.splits_large_rows() {
            self.batch.put(META_FAMILY, meta::CONVERSION_PROGRESS, CONVERSION_DONE_MARKER);
        }

        let imported = ImportSummary {
            index: genesis.index,
            term: genesis.term,
            membership: members::split_voters_and_learners(genesis.members.iter()),
            revision: self.revision,
            versions: self.versions,
        };
        Ok((self.batch, imported))
    }

    /// Returns the members and the raft position with which the imported store continues.
    fn members_and_raft_position(
        &mut self,
        cluster: ClusterId,
        source: Option<&TakeoverPosition>,
    ) -> io::Result<Genesis> {
        // `source` is set in a takeover, and has the position that etcd's WAL gives.
        let own = (LogIndex(self.index.cast_unsigned()), Term(self.term.cast_unsigned()));
        let (index, term) = source.map_or(own, |source| source.position);
        let is_missing = source.is_none() && (index.0 == 0 || term.0 == 0);
        if is_missing || index.0.max(term.0) >= COUNTER_VALUE_MAX.cast_unsigned() {
            return Err(malformed_error("it has no valid raft index and term"));
        }

        // In a takeover, etcd's WAL is more reliable than its database.
        let mut members: Vec<_> = std::mem::take(&mut self.members).into_values().collect();
        if let Some(Roster(roster)) = source.and_then(|source| source.roster.as_ref()) {
            for id in roster.removed_ids() {
                members::write_removed_member_row(id, &mut self.batch);
            }
            if let Some(version) = roster.cluster_version() {
                self.batch.put(META_FAMILY, meta::CLUSTER_VERSION, version.as_bytes());
            }
            members = roster.all().cloned().collect();
        }
        if let Some(source) = source {
            return Ok(Genesis {
                cluster,
                members: source.votes.members_with_raft_roles(members),
                index,
                term,
            });
        }

        // `confState` decides who is a learner, because older etcd releases leave the flag in the
        // bucket `members` wrong.
        for member in &mut members {
            member.is_learner |= self.learners.contains(&member.id);
            member.is_learner &= !self.voters.contains(&member.id);
        }
        Ok(Genesis { cluster, members, index, term })
    }

    /// Raises the revision by `revisions`, compacts there, and writes `changes` at the new
    /// revision.
    fn bump_revision(&mut self, revisions: u64, changes: &[KeyValue]) -> io::Result<()> {
        let raised = i64::try_from(revisions).ok().and_then(|more| self.revision.checked_add(more));
        let raised = raised.filter(|revision| *revision < COUNTER_VALUE_MAX);
        let main = raised.ok_or_else(|| malformed_error("the raised revision is too large"))?;

        if changes.is_empty() {
            self.write_bumped_row(Version { main, sub: 0, deleted: false }, &[]);
        }
        for (sub, change) in (0..).zip(changes) {
            // A change with version 0 stands for the deletion of its key.
            let deleted = change.version == 0;
            let row = if deleted {
                KeyValue { key: change.key.clone(), ..KeyValue::default() }
            } else if change.version == 1 {
                // The first version of a key creates it.
                KeyValue { create_revision: main, mod_revision: main, ..change.clone() }
            } else {
                KeyValue { mod_revision: main, ..change.clone() }
            };
            self.write_bumped_row(Version { main, sub, deleted }, &row.encode_to_vec());
        }

        self.revision = main;
        self.scheduled = main;
        Ok(())
    }

    fn write_bumped_row(&mut self, version: Version, row: &[u8]) {
        self.batch.put(REVISIONS_FAMILY, &version.row_key(), row);
        self.versions += 1;
    }
}

/// Decodes a row that is a non-negative number below `COUNTER_VALUE_MAX`.
fn decode_counter(row: &[u8]) -> Option<i64> {
    decode_i64(row).filter(|count| (0..COUNTER_VALUE_MAX).contains(count))
}

/// Parses a nonzero member ID in hexadecimal.
pub(crate) fn parse_member_id(key: &[u8]) -> Option<u64> {
    let id = u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()?;
    (id != 0).then_some(id)
}
