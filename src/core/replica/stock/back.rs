//! [`EtcdExport`]: exports a stopped member in the compatible phase as the files of stock etcd.
//!
//! The store becomes the bbolt database and a `.snap` file, at its current applied index. All later
//! entries go into the WAL, with the same term and vote.

use std::io::{self, Write};
use std::sync::Arc;

use prost::Message as _;

use super::log::classify_etcd_entry;
use super::snap::encode_snap_file;
use super::wal::Writer;
use crate::consensus::{self, Identity, transfer};
use crate::engine::Engine;
use crate::replica::open::{Engines, apply_committed_and_flush};
use crate::store::stock::{self, EtcdEntryKind, ExportPosition};
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::etcd_log::record::Kind;
use kat_proto::kat::etcd_log::{self, SnapshotRecord};

/// The reason why a member cannot be rolled back from kat to etcd.
#[derive(Debug, thiserror::Error)]
pub enum NoWayBack {
    #[error("its migration is finished, or kat has created its cluster")]
    Finished,
    #[error("its migration is finished, or the command that finishes it has begun")]
    Finishing,
    #[error("etcd 3.4 would misread entry {0}")]
    Misread(u64),
    #[error("{0}")]
    Damaged(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<consensus::RaftLogError> for NoWayBack {
    fn from(why: consensus::RaftLogError) -> NoWayBack {
        NoWayBack::Damaged(why.to_string())
    }
}

/// Exports a stopped member to etcd's files, after checking that it can be rolled back to etcd.
pub struct EtcdExport {
    log: Arc<dyn Engine>,
    state: Arc<dyn Engine>,
    identity: Identity,
    view: ExportPosition,
    log_bytes: u64,
}

impl EtcdExport {
    /// Checks that etcd can continue a member's log. If etcd 3.4 would misread an entry, the
    /// committed entries are applied first, and the check is repeated.
    pub fn new(engines: &Engines) -> Result<EtcdExport, NoWayBack> {
        match EtcdExport::check_and_prepare(engines) {
            Err(NoWayBack::Misread(_)) => {
                apply_committed_and_flush(engines)
                    .map_err(|why| NoWayBack::Damaged(why.to_string()))?;
                EtcdExport::check_and_prepare(engines)
            }
            checked => checked,
        }
    }

    /// Opens the store, and checks that the migration is unfinished and that etcd can read every
    /// entry after the applied index.
    fn check_and_prepare(engines: &Engines) -> Result<EtcdExport, NoWayBack> {
        let log = Arc::clone(&engines.log);
        let generation = consensus::generation(&*engines.log)?;
        let missing = |what: String| NoWayBack::Damaged(format!("{what} is missing"));
        if !engines.states.exists(generation) {
            return Err(missing(engines.states.place(generation)));
        }
        let state = engines.states.open(generation);
        let state = state.map_err(|why| NoWayBack::Damaged(why.to_string()))?;
        let identity = consensus::identity(&*log).ok_or_else(|| missing("its id".to_owned()))?;

        let view = stock::view(&*state)?;
        if !view.is_compatible {
            return Err(NoWayBack::Finished);
        }
        if transfer::is_etcd_rollback_forbidden(&*log) {
            return Err(NoWayBack::Finishing);
        }

        // This pass writes nothing: it only checks the entries, and sums their sizes.
        let is_etcd_3_4 = view.roster.version().is_some_and(|version| version.starts_with("3.4."));
        let mut log_bytes = 0;
        transfer::export_entries_for_etcd(&*log, view.position.0, |entry| {
            let index = entry.index;
            let data = &entry.data;
            log_bytes += data.len() as u64;
            // An entry that kat cannot read is a reason to go back, unless it is in kat's format.
            let is_own = entry.r#type == 0 && !data.is_empty() && !stock::is_etcd_entry(data);
            match classify_etcd_entry(entry) {
                _ if is_own => Err(NoWayBack::Finishing),
                Ok(EtcdEntryKind::MembersSince35 | EtcdEntryKind::PasswordHash) if is_etcd_3_4 => {
                    Err(NoWayBack::Misread(index))
                }
                _ => Ok(()),
            }
        })?;
        Ok(EtcdExport { log, state, identity, view, log_bytes })
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the index and term of the last entry that the exported database holds.
    pub fn position(&self) -> (LogIndex, Term) {
        self.view.position
    }

    pub fn cluster_version(&self) -> Option<&String> {
        self.view.roster.version()
    }

    /// Returns the approximate sizes of the exported database and WAL, in bytes.
    pub fn bytes(&self) -> (u64, u64) {
        (self.state.disk_bytes(), self.log_bytes)
    }

    pub fn write_database(&self, file: &mut impl Write) -> io::Result<()> {
        stock::export(&*self.state, |_view| file).map(drop)
    }

    /// Returns the contents of etcd's `.snap` file; `None` if the member has applied nothing.
    pub fn snap(&self) -> Option<Vec<u8>> {
        (self.view.position.0.0 > 0).then(|| encode_snap_file(&self.view))
    }

    /// Writes the whole WAL as a single file.
    pub fn write_wal(&self, file: &mut impl Write) -> Result<(), NoWayBack> {
        let mut wal = Writer::default();
        let Identity { cluster, member } = self.identity;
        wal.write_record(file, Kind::Checksum, &())?;
        let identity = etcd_log::Identity { member: member.0, cluster: cluster.0 };
        wal.write_record(file, Kind::Identity, &identity)?;

        // etcd begins each new WAL with a snapshot record at index 0.
        let start = SnapshotRecord { index: Some(0), term: Some(0), conf_state: None };
        wal.write_record(file, Kind::Snapshot, &start)?;
        if let Some(snapshot) = self.view.raft_snapshot().metadata
            && snapshot.index > 0
        {
            let conf_state = snapshot.conf_state.map(|members| members.encode_to_vec().into());
            let record = SnapshotRecord {
                index: Some(snapshot.index),
                term: Some(snapshot.term),
                conf_state,
            };
            wal.write_record(file, Kind::Snapshot, &record)?;
        }

        let hard_state =
            transfer::export_entries_for_etcd(&*self.log, self.view.position.0, |entry| {
                wal.write_record(file, Kind::Entry, &entry).map_err(NoWayBack::Io)
            })?;
        Ok(wal.write_record(file, Kind::HardState, &hard_state)?)
    }
}
