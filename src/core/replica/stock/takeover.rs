//! [`Takeover`]: creates a kat member from the database and the WAL of a stock etcd member.
//!
//! A takeover keeps every entry after the database's applied index, and applies none. etcd writes
//! its commit index late, so dropping those entries could lose acknowledged writes. A new leader
//! may still overwrite them, so applying them would be wrong too.

use std::io::{Read, Seek};

use super::log::{AlignedLog, EtcdLog, WalEntryLocation};
use super::members::{EtcdMembership, MembershipEntry, SnapMembership};
use super::unfit::{TakeoverError, damaged_wal_error};
use crate::consensus::{Identity, transfer};
use crate::engine::Engine;
use crate::store::stock::{
    EtcdEntryKind, EtcdMetadata, Limits, Roster, TakeoverPosition, WalReview,
};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, Term};

/// How many applied entries are copied from etcd's WAL for lagging members, as etcd keeps them.
/// `KEPT_APPLIED_BYTES_MAX` limits their total size.
const KEPT_APPLIED_ENTRIES_MAX: usize = 5000;
const KEPT_APPLIED_BYTES_MAX: u64 = 16 << 20;

/// An etcd WAL that was verified against its database, and is ready to be converted to kat's log.
pub struct Takeover<F> {
    log: EtcdLog<F>,
    aligned: AlignedLog,
    source: TakeoverPosition,
    /// The member list and the cluster version after the last entry, including unapplied changes.
    newest: Roster,
    mislisted: Vec<Member>,
}

impl<F: Read + Seek> Takeover<F> {
    /// Checks that kat can continue from an etcd WAL and database. `base` is the membership in the
    /// newest `.snap` file. State such as alarms in `database` is updated to the WAL's last entry.
    pub fn new(
        mut log: EtcdLog<F>,
        database: &mut EtcdMetadata,
        base: SnapMembership,
        limits: Limits,
    ) -> Result<Takeover<F>, TakeoverError> {
        let aligned = log.align_with_database(database)?;
        let entries = &aligned.entries;
        let (LogIndex(applied), _) = aligned.position;
        let (before, after) =
            entries.split_at(entries.partition_point(|entry| entry.index <= applied));

        // The membership at the applied index results from the `.snap` file and the entries after
        // it.
        let snap_index = base.index.0;
        let has_roster = base.roster.is_some();
        let first = before.first().map_or(applied + 1, |first| first.index);
        let continues_snap = first <= snap_index + 1;
        if has_roster && !before.is_empty() && !continues_snap {
            return Err(damaged_wal_error(format!("no .snap file goes with entry {first}")));
        }
        let later = &before[before.partition_point(|entry| entry.index <= snap_index)..];
        let changes = read_membership_entries(&mut log, later, has_roster)?;
        let changes = if continues_snap { Some(&changes[..]) } else { None };
        let mut members = EtcdMembership::from_snap_and_wal(base, changes, database, limits)?;
        members.check_list_matches_raft()?;
        if members.roster.version().is_none() {
            members.roster.set_cluster_version(database.cluster_version.as_ref());
        }

        // kat may have to apply any of the later entries, so it must be able to read all of them.
        for entry in after {
            log.check_entry_readable(entry)?;
            // Such an entry changes state like the alarms, which `database` must show as of the
            // end.
            if entry.subject == Some(EtcdEntryKind::Condition) {
                database.apply_wal_entry(&log.read_entry(entry)?.data);
            }
        }
        let newest =
            members.member_list_after(&read_membership_entries(&mut log, after, true)?, limits)?;

        let mislisted = members.members_with_wrong_role();
        let EtcdMembership { roster, votes } = members;
        let source = TakeoverPosition {
            cluster: log.identity().cluster,
            position: aligned.position,
            roster: has_roster.then_some(roster),
            votes,
        };
        Ok(Takeover { log, aligned, source, newest, mislisted })
    }

    /// Returns the index of the first unapplied entry whose result depends on the etcd release.
    pub fn review(
        &mut self,
        review: &mut WalReview<impl Read + Seek>,
    ) -> Result<Option<LogIndex>, TakeoverError> {
        let kept = entries_to_copy(&self.aligned).1.len();
        super::releases::find_release_dependent_entry(
            &mut self.log,
            &mut self.aligned,
            kept,
            review,
        )
    }

    pub fn identity(&self) -> Identity {
        self.log.identity()
    }

    /// Returns the cluster id, log position and membership with which the database is imported.
    pub fn source(&self) -> &TakeoverPosition {
        &self.source
    }

    /// Returns the member list as of the log's last entry.
    pub fn members(&self) -> Vec<Member> {
        self.newest.members()
    }

    /// Returns the members that etcd lists with another role, voter or learner, than raft has.
    pub fn mislisted(&self) -> &[Member] {
        &self.mislisted
    }

    /// Returns the cluster version as of the log's last entry.
    pub fn cluster_version(&self) -> Option<&String> {
        self.newest.version()
    }

    /// Returns the total bytes of the entries that are copied to the new log.
    pub fn log_bytes(&self) -> u64 {
        entries_to_copy(&self.aligned).1.iter().map(|entry| entry.bytes).sum()
    }

    /// Writes kat's log: all unapplied entries, committed or not, and the newest applied ones.
    pub fn write_log(&mut self, engine: &dyn Engine) -> Result<(), TakeoverError> {
        let (cut, entries) = entries_to_copy(&self.aligned);
        let identity = self.identity();
        let entries = entries.iter().map(|entry| self.log.read_entry(entry));
        transfer::import_etcd_entries(engine, identity, cut, self.aligned.hard_state, entries)
    }
}

/// Returns the index and term before the new log's first entry, and the entries to copy.
fn entries_to_copy(aligned: &AlignedLog) -> ((LogIndex, Term), &[WalEntryLocation]) {
    let AlignedLog { position, entries, .. } = aligned;
    let (LogIndex(applied_index), _) = *position;
    let applied = entries.partition_point(|entry| entry.index <= applied_index);

    let mut bytes = 0;
    let fits = |entry: &&WalEntryLocation| {
        bytes += entry.bytes;
        bytes <= KEPT_APPLIED_BYTES_MAX && entry.subject.is_some()
    };
    // The first entry only supplies the truncation point, so a new member always gets a snapshot.
    let candidates = entries[..applied].iter().skip(1).rev().take(KEPT_APPLIED_ENTRIES_MAX);
    let begin = applied - candidates.take_while(fits).count();

    let cut = entries[..begin].last().map(|entry| (LogIndex(entry.index), Term(entry.term)));
    (cut.unwrap_or(*position), &entries[begin..])
}

/// Reads those of `entries` that change the membership or the cluster version.
fn read_membership_entries<F: Read + Seek>(
    log: &mut EtcdLog<F>,
    entries: &[WalEntryLocation],
    has_v2_store: bool,
) -> Result<Vec<MembershipEntry>, TakeoverError> {
    let mut changes = Vec::new();
    for entry in entries {
        match entry.subject {
            Some(EtcdEntryKind::Members | EtcdEntryKind::MembersSince35) => {
                let data = transfer::entry_data_for_store(log.read_entry(entry)?)
                    .map_err(damaged_wal_error)?;
                changes.push((entry.index, data));
            }
            // The database has the result of any unreadable request, except one of the v2 API.
            None if has_v2_store
                && matches!(log.check_entry_readable(entry), Err(TakeoverError::V2Data)) =>
            {
                return Err(TakeoverError::V2Data);
            }
            _ => {}
        }
    }
    Ok(changes)
}
