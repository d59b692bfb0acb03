//! Inspects, imports and exports the bbolt database of a member that continues with its log.

use std::io::{self, Read, Seek, Write};

use bytes::Bytes;
use prost::Message as _;

use super::decode::{EtcdCommand, decode_command};
use super::roster::Roster;
use super::votes::RaftConfState;
use crate::engine::bolt;
use crate::engine::{Batch, Engine, Frozen};
use crate::store::command::{AccountChange, Request};
use crate::store::outcome::{ImportError, Membership};
use crate::store::reader::Reader;
use crate::store::schema::{META_FAMILY, MIGRATED_FORMAT, decode_i64, decode_i64_pair, meta};
use crate::store::snapshot::export::{
    self as file, EtcdDowngradeJson, RowExporter, SnapshotRecipient, parse_major_minor,
};
use crate::store::snapshot::import::{self as rows, ImportSummary, SNAPSHOT_MEMBERS_MAX};
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::{AlarmMember, Member};
use kat_proto::ids::{ClusterId, LogIndex, Term};

/// The metadata of an etcd database: everything except its keys, leases, users and roles.
#[derive(Debug, Default)]
pub struct EtcdMetadata {
    /// The index of the last applied entry. etcd 3.4 does not record the entry's term.
    pub index: LogIndex,
    pub term: Term,
    /// The storage version, as major and minor number; `None` before etcd 3.6.
    pub storage: Option<(u32, u32)>,
    pub cluster_version: Option<String>,
    pub(crate) members: Vec<Member>,
    /// The raft `EtcdConfStateJson` after the last membership change; `None` before etcd 3.5. After
    /// a restore, it may still be that of the old cluster.
    pub(crate) votes: Option<RaftConfState>,
    pub is_auth_on: bool,
    pub alarms: Vec<AlarmMember>,
    pub is_downgrading: bool,
}

impl EtcdMetadata {
    /// Returns whether the database's member list may be outdated, so that the v2 store's list is
    /// needed.
    pub fn needs_roster(&self) -> bool {
        self.storage < Some((3, 6))
    }

    /// Clears the fields that etcd does not maintain at the database's cluster version. A restore
    /// by etcd 3.4 leaves a newer release's values in the database.
    pub fn forget_outdated(&mut self) {
        let Some(text) = &self.cluster_version else { return };
        let Some(version) = parse_major_minor(text.as_bytes()) else { return };

        if version < (3, 6) {
            self.storage = None;
        }
        if version == (3, 4) {
            self.term = Term(0);
            self.votes = None;
        }
    }

    /// Updates the metadata with a WAL entry that the database has not applied, if the entry
    /// changes alarms, a downgrade or whether authentication is on.
    pub(crate) fn apply_wal_entry(&mut self, data: &Bytes) {
        let Ok(Some(EtcdCommand { request, .. })) = decode_command(data) else { return };
        match request {
            // The alarm type 0 is `NONE`, which raises and clears nothing.
            Request::Alarm(request) if request.alarm != 0 => {
                let alarm = AlarmMember { member_id: request.member_id, alarm: request.alarm };
                match request.action() {
                    AlarmAction::Activate => self.alarms.push(alarm),
                    AlarmAction::Deactivate => self.alarms.retain(|it| *it != alarm),
                    AlarmAction::Get => {}
                }
            }
            Request::Downgrade(downgrade) => self.is_downgrading = !downgrade.target.is_empty(),
            Request::Accounts(accounts) => match accounts.change {
                Some(AccountChange::Enable(_)) => self.is_auth_on = true,
                Some(AccountChange::Disable(_)) => self.is_auth_on = false,
                _ => {}
            },
            _ => {}
        }
    }

    /// Updates the metadata from one row of the etcd database. An invalid row is ignored here, and
    /// reported by the import.
    fn record_row(&mut self, bucket: &[u8], key: &[u8], row: &[u8]) {
        let count = || decode_i64(row).unwrap_or_default().cast_unsigned();
        match (bucket, key) {
            (b"alarm", _) if self.alarms.len() < SNAPSHOT_MEMBERS_MAX => {
                self.alarms.extend(AlarmMember::decode(key));
            }
            (b"auth", b"authEnabled") => self.is_auth_on = *row == [1],
            (b"cluster", b"clusterVersion") => {
                self.cluster_version = Some(String::from_utf8_lossy(row).into_owned());
            }
            (b"cluster", b"downgrade") => {
                let downgrade = serde_json::from_slice::<EtcdDowngradeJson>(row);
                self.is_downgrading = downgrade.is_ok_and(|downgrade| downgrade.enabled);
            }
            (b"members", _) if self.members.len() < SNAPSHOT_MEMBERS_MAX => {
                self.members
                    .extend(serde_json::from_slice(row).map(file::EtcdMemberJson::into_member));
            }
            (b"meta", b"consistent_index") => self.index = LogIndex(count()),
            (b"meta", b"confState") => {
                let raft = serde_json::from_slice::<file::EtcdConfStateJson>(row).ok();
                self.votes = raft.and_then(|raft| RaftConfState::new(&raft.voters, &raft.learners));
            }
            (b"meta", b"term") => self.term = Term(count()),
            (b"meta", b"storageVersion") => self.storage = parse_major_minor(row),
            _ => {}
        }
    }
}

/// Reads the metadata of an etcd database, in a time that does not depend on its size.
pub fn inspect(database: impl Read + Seek) -> io::Result<EtcdMetadata> {
    let mut facts = EtcdMetadata::default();
    bolt::each_row(database, &[b"key", b"lease"], |bucket, key, row| {
        facts.record_row(bucket, key, row);
        Ok(())
    })?;
    Ok(facts)
}

/// The cluster ID, raft position and members that an import takes from etcd's log, not its
/// database.
pub struct TakeoverPosition {
    pub(crate) cluster: ClusterId,
    pub(crate) position: (LogIndex, Term),
    /// The members at `position`, if the database's member list may be outdated.
    pub(crate) roster: Option<Roster>,
    /// The raft voters and learners at `position`. The imported store lists only these members.
    pub(crate) votes: RaftConfState,
}

/// Imports an etcd member's bbolt database into an empty engine, and makes the rows durable.
pub fn import(
    engine: &dyn Engine,
    database: impl Read + Seek,
    source: &TakeoverPosition,
) -> Result<ImportSummary, ImportError> {
    let imported = rows::convert_etcd_database(database, source, &mut |batch| engine.write(batch))?;
    engine.flush();
    Ok(imported)
}

/// Reads a database as [`import`] does, without writing. Also returns the total bytes of its rows.
pub fn measure(
    database: impl Read + Seek,
    source: &TakeoverPosition,
) -> Result<(ImportSummary, u64), ImportError> {
    let mut bytes = 0;
    let imported =
        rows::convert_etcd_database(database, source, &mut |batch| bytes += batch.bytes() as u64)?;
    Ok((imported, bytes))
}

/// Durably marks a new store as migrating from etcd, so that stock etcd may be a member. Also sets
/// a storage format that kat releases refuse if they cannot read etcd's entries.
pub fn begin_compatible(engine: &dyn Engine) {
    let mut batch = Batch::default();
    batch.put(META_FAMILY, meta::IS_ETCD_COMPATIBLE, &[]);
    batch.put(META_FAMILY, meta::FORMAT, &MIGRATED_FORMAT.to_be_bytes());
    batch.put(META_FAMILY, meta::FORMAT_WRITER_VERSION, env!("CARGO_PKG_VERSION").as_bytes());
    engine.write(batch);
    engine.flush();
}

/// The raft position, members and migration phase of a store that is exported to etcd.
pub struct ExportPosition {
    pub(crate) position: (LogIndex, Term),
    pub(crate) roster: Roster,
    pub(crate) is_compatible: bool,
}

impl ExportPosition {
    fn read_from(rows: &dyn Frozen) -> io::Result<ExportPosition> {
        let applied =
            rows.get(META_FAMILY, meta::APPLIED_POSITION).and_then(|row| decode_i64_pair(&row));
        let (index, term) = applied.ok_or_else(|| io::Error::other("no applied index"))?;
        Ok(ExportPosition {
            position: (LogIndex(index.cast_unsigned()), Term(term.cast_unsigned())),
            roster: Roster(RowExporter(rows).read_members()?),
            is_compatible: rows.get(META_FAMILY, meta::IS_ETCD_COMPATIBLE).is_some(),
        })
    }

    pub(crate) fn membership(&self) -> Membership {
        self.roster.0.membership()
    }
}

/// Reads the raft position, members and migration phase of a store that is not open.
pub fn view(engine: &dyn Engine) -> io::Result<ExportPosition> {
    ExportPosition::read_from(&*engine.freeze())
}

/// Writes a store whose migration is unfinished as the bbolt database of a stock etcd member.
/// `begin` is called after the file's pages are counted, and returns the sink.
pub fn export<W: Write>(
    engine: &dyn Engine,
    begin: impl FnOnce(&ExportPosition) -> W,
) -> io::Result<W> {
    let frozen = engine.freeze();
    let view = ExportPosition::read_from(&*frozen)?;
    if !view.is_compatible {
        return Err(io::Error::other("the migration is finished"));
    }
    bolt::write(
        |file| RowExporter(&*frozen).write_all_buckets(file, SnapshotRecipient::StockMember),
        |_bytes| begin(&view),
    )
}

impl Reader {
    /// Writes an open store as a stock etcd member's database, like [`export`]. Writes to the store
    /// continue meanwhile.
    pub fn export_for_etcd<W: Write>(
        &self,
        begin: impl FnOnce(&ExportPosition) -> W,
    ) -> io::Result<W> {
        export(&*self.shared_store().engine, begin)
    }
}
