//! [`EtcdLog`]: reads the records of etcd's WAL, and resolves them into log entries.
//!
//! The WAL is append-only, so an entry replaces those at and after its index. Only the positions
//! of entries stay in memory.

use std::io::{Read, Seek};

use prost::Message;

use super::unfit::{TakeoverError, damaged_wal_error};
use super::wal::{self, WalReader};
use crate::consensus::{Identity, transfer};
use crate::store::stock::{
    EtcdEntryKind, EtcdMetadata, UnreadableEtcdData, is_etcd_entry, subject,
};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::etcd_log::record::Kind;
use kat_proto::kat::etcd_log::{self, Record, SnapshotRecord};
use kat_proto::kat::peer::{self, EntryType};

/// The exclusive upper bound of an index or term in a WAL, so that raft's sums cannot overflow.
const INDEX_OR_TERM_MAX: u64 = 1 << 62;

/// The metadata of one WAL entry: its index, term and size, and its location in the WAL files.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalEntryLocation {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) bytes: u64,
    /// The kind of state that the entry changes; `None` if kat cannot read the entry.
    pub(super) subject: Option<EtcdEntryKind>,
    file: usize,
    offset: u64,
}

#[derive(Clone, Copy)]
enum WalEvent {
    Entry(WalEntryLocation),
    /// A snapshot record, with its index and term.
    Snapshot(u64, u64),
}

/// The WAL of a stopped etcd member.
pub struct EtcdLog<F> {
    files: Vec<F>,
    identity: Identity,
    hard_state: peer::HardState,
    events: Vec<WalEvent>,
    has_commands: bool,
}

/// The entries and the hard state of a WAL, aligned with the applied index of etcd's database.
pub(super) struct AlignedLog {
    /// The index and term of the last entry that the database holds.
    pub(super) position: (LogIndex, Term),
    /// The WAL's consecutive entries. If there are any, they include `position` or begin right
    /// after it.
    pub(super) entries: Vec<WalEntryLocation>,
    pub(super) hard_state: peer::HardState,
}

impl<F: Read + Seek> EtcdLog<F> {
    /// Reads and verifies the files of a WAL, given as `(name, file)` with the oldest first.
    pub fn read(files: Vec<(String, F)>) -> Result<EtcdLog<F>, TakeoverError> {
        let mut log = EtcdLog {
            files: Vec::new(),
            identity: Identity { cluster: ClusterId(0), member: MemberId(0) },
            hard_state: peer::HardState::default(),
            events: Vec::new(),
            has_commands: false,
        };

        let mut reader = WalReader::default();
        let count = files.len();
        for (name, mut file) in files {
            let is_last = log.files.len() + 1 == count;
            let read = reader
                .visit_records(&mut file, is_last, |offset, record| log.add_record(offset, record));
            read.map_err(|why| match why {
                TakeoverError::Damaged(why) => {
                    TakeoverError::DamagedFile { position: log.files.len(), name, why }
                }
                other => other,
            })?;
            log.files.push(file);
        }

        if log.identity.member.0 == 0 || log.identity.cluster.0 == 0 {
            return Err(damaged_wal_error("it names no member"));
        }
        Ok(log)
    }

    /// Notes the contents of the record at `offset` in the file being read, and checks the range of
    /// its index and term.
    fn add_record(&mut self, offset: u64, record: Record) -> Result<(), TakeoverError> {
        let index_and_term = match record.kind() {
            Kind::Identity => {
                let etcd_log::Identity { member, cluster } = decode_record_data(record)?;
                let identity = Identity { cluster: ClusterId(cluster), member: MemberId(member) };
                if self.identity.member.0 != 0 && self.identity != identity {
                    return Err(damaged_wal_error(
                        "it belongs to another member than the files before",
                    ));
                }
                self.identity = identity;
                return Ok(());
            }
            Kind::Entry => {
                let entry: peer::Entry = decode_record_data(record)?;
                let index = entry.index;
                let term = entry.term;
                // `is_restored` needs this: a snapshot restore writes only membership changes.
                self.has_commands |= entry.r#type() != EntryType::ConfChange;
                self.events.push(WalEvent::Entry(WalEntryLocation {
                    index,
                    term,
                    bytes: entry.data.len() as u64,
                    subject: classify_etcd_entry(entry).ok(),
                    file: self.files.len(),
                    offset,
                }));
                // There is no entry 0 and no term 0: both wrap around, and fail the check below.
                [index.wrapping_sub(1), term.wrapping_sub(1)]
            }
            Kind::HardState => {
                self.hard_state = decode_record_data(record)?;
                [self.hard_state.commit, self.hard_state.term]
            }
            Kind::Snapshot => {
                let snapshot: SnapshotRecord = decode_record_data(record)?;
                self.events.push(WalEvent::Snapshot(snapshot.index(), snapshot.term()));
                [snapshot.index(), snapshot.term()]
            }
            Kind::Checksum | Kind::None => return Ok(()),
        };

        if index_and_term.iter().any(|number| *number >= INDEX_OR_TERM_MAX) {
            return Err(damaged_wal_error(format!(
                "the record at byte {offset} has a bad index or term"
            )));
        }
        Ok(())
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the index and term of each committed snapshot record, the newest first. A crash may
    /// have left the record of a snapshot that was never committed.
    pub fn snapshots(&self) -> impl Iterator<Item = (LogIndex, Term)> {
        self.events.iter().rev().filter_map(|event| match *event {
            WalEvent::Snapshot(index, term) if (1..=self.hard_state.commit).contains(&index) => {
                Some((LogIndex(index), Term(term)))
            }
            _ => None,
        })
    }

    /// Whether a snapshot restore has written this WAL, and etcd has not served from it since.
    pub fn is_restored(&self) -> bool {
        let newest = self.snapshots().next().map(|(index, _)| index.0);
        !self.has_commands && self.hard_state.term == 1 && newest == Some(self.hard_state.commit)
    }

    /// Reads a whole entry from its location in the WAL files.
    pub(super) fn read_entry(
        &mut self,
        located: &WalEntryLocation,
    ) -> Result<peer::Entry, TakeoverError> {
        decode_record_data(wal::read_record_at(&mut self.files[located.file], located.offset)?)
    }

    /// Fails if kat cannot decode the WAL entry at `located`.
    pub(super) fn check_entry_readable(
        &mut self,
        located: &WalEntryLocation,
    ) -> Result<(), TakeoverError> {
        if located.subject.is_none() {
            classify_etcd_entry(self.read_entry(located)?)
                .map_err(|why| TakeoverError::from_unreadable_entry(located.index, why))?;
        }
        Ok(())
    }

    /// Finds the WAL entries that continue from the applied index of etcd's bbolt `database`, and
    /// the matching raft hard state.
    pub(super) fn align_with_database(
        &self,
        database: &EtcdMetadata,
    ) -> Result<AlignedLog, TakeoverError> {
        let applied = database.index.0;
        if applied.max(database.term.0) >= INDEX_OR_TERM_MAX {
            return Err(damaged_wal_error("the database has a bad index or term"));
        }
        let mut entries = self.surviving_entries(applied)?;

        // The term of the applied entry comes from a snapshot record, the entry or the database.
        let applied_snapshot = self.snapshots().find(|(index, _)| index.0 == applied);
        let applied_entry = find_entry_by_index(&entries, applied);
        let term = match (applied_snapshot, applied_entry, database.term.0) {
            _ if applied == 0 => 0,
            (Some((_, term)), _, _) => term.0,
            // The term 0 means unknown. An uncommitted entry may differ from the applied one.
            (None, Some(entry), term) if term == 0 || applied <= self.hard_state.commit => {
                entry.term
            }
            (None, None, 0) => {
                return Err(damaged_wal_error(format!("entry {applied} is missing")));
            }
            // The database may be ahead of the log: etcd applies what a quorum has written.
            (None, _, term) => term,
        };

        // The WAL's entries are kept only if they continue from the applied entry.
        let continues = match (entries.first(), applied_entry) {
            (_, Some(entry)) => entry.term == term,
            (Some(first), None) if first.index > applied + 1 => {
                return Err(damaged_wal_error(format!("entry {} is missing", applied + 1)));
            }
            (first, None) => first.is_some_and(|first| first.index > applied && first.term >= term),
        };
        if !continues {
            entries.clear();
        }

        let (last_index, last_term) =
            entries.last().map_or((applied, term), |entry| (entry.index, entry.term));
        let mut hard_state = self.hard_state;
        if hard_state.commit > last_index {
            return Err(damaged_wal_error(format!(
                "entry {} is committed, and missing",
                last_index + 1
            )));
        }
        // etcd writes its commit index late, but an applied entry was committed.
        hard_state.commit = hard_state.commit.max(applied);
        // No log may be ahead of its term, and the recorded vote belongs to the earlier term.
        if last_term > hard_state.term {
            hard_state.term = last_term;
            hard_state.vote = 0;
        }
        Ok(AlignedLog { position: (LogIndex(applied), Term(term)), entries, hard_state })
    }

    /// Returns the WAL entries that no later record has overwritten, starting after the last gap in
    /// their indexes. `applied` is the database's applied index.
    fn surviving_entries(&self, applied: u64) -> Result<Vec<WalEntryLocation>, TakeoverError> {
        let mut entries: Vec<WalEntryLocation> = Vec::new();
        for event in &self.events {
            match *event {
                // An entry overwrites those at and after its index. A gap before it is harmless
                // only if the database has applied the missing entries.
                WalEvent::Entry(entry) => {
                    entries
                        .truncate(entries.partition_point(|earlier| earlier.index < entry.index));
                    match entries.last() {
                        Some(last) if last.index + 1 == entry.index && last.term <= entry.term => {}
                        Some(last) if entry.index > applied + 1 => {
                            let index = entry.index;
                            let last = last.index;
                            return Err(damaged_wal_error(format!(
                                "entry {index} does not follow {last}"
                            )));
                        }
                        _ => entries.clear(),
                    }
                    entries.push(entry);
                }
                // A snapshot of the leader has replaced the log.
                WalEvent::Snapshot(index, term) if index <= applied.min(self.hard_state.commit) => {
                    let is_older = entries.first().is_some_and(|first| index < first.index);
                    let is_in_log = find_entry_by_index(&entries, index)
                        .is_some_and(|entry| entry.term == term);
                    if !is_older && !is_in_log {
                        entries.clear();
                    }
                }
                WalEvent::Snapshot(..) => {}
            }
        }
        Ok(entries)
    }
}

/// Returns the member that a file of a WAL belongs to. Returns `None` if a crash has torn the file
/// before that record.
///
/// # Errors
/// Fails if the file cannot be read up to that record.
pub fn wal_owner(file: &mut (impl Read + Seek)) -> Result<Option<Identity>, TakeoverError> {
    let mut owner = None;
    let visited = WalReader::default().visit_records(file, true, |_offset, record| {
        if record.kind() == Kind::Identity {
            let etcd_log::Identity { member, cluster } = decode_record_data(record)?;
            owner = Some(Identity { cluster: ClusterId(cluster), member: MemberId(member) });
        }
        Ok(())
    });

    if owner.is_some() { Ok(owner) } else { visited.map(|()| None) }
}

/// Returns the entry with `index` in a slice of consecutive entries.
fn find_entry_by_index(entries: &[WalEntryLocation], index: u64) -> Option<&WalEntryLocation> {
    entries.get(usize::try_from(index.checked_sub(entries.first()?.index)?).ok()?)
}

fn decode_record_data<T: Message + Default>(record: Record) -> Result<T, TakeoverError> {
    T::decode(record.data).map_err(damaged_wal_error)
}

/// Returns the kind of state that an entry changes. Fails unless it is an etcd entry that kat can
/// apply.
pub(super) fn classify_etcd_entry(entry: peer::Entry) -> Result<EtcdEntryKind, UnreadableEtcdData> {
    let is_known = entry.r#type() != EntryType::ConfChangeV2 && entry.context.is_empty();
    let data = transfer::entry_data_for_store(entry).map_err(UnreadableEtcdData::Malformed)?;
    if !is_known || (!data.is_empty() && !is_etcd_entry(&data)) {
        return Err(UnreadableEtcdData::Malformed("etcd writes no such entry".to_owned()));
    }
    subject(&data)
}
