//! The raft log: rows in the log engine, with the recent entries in memory.
//!
//! raft reads through [`Log`] and never waits: the entries that it has appended in a turn are in
//! the in-memory tail at once. The rows on disk (`rows.rs`) are written by [`super::persist`],
//! which the writer calls.
//!
//! - Every entry above `persisted` is in the tail. So is every entry that the store has not applied
//!   yet, unless the entry was already in the log at startup.
//! - `cut.0 < tail`'s first index `<= last + 1`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::change::Change;
use super::codec;
use super::committed::CommittedEntry;
use super::fetch::{EntryFetchCache, Fetch, FetchedEntries};
use super::rows::{
    ENTRIES_FAMILY, Identity, META_FAMILY, RaftLogError, decode_entry, encode_u64_pair,
    entry_memory_bytes, read_boot_number, read_hard_state, read_meta_pair,
};
use crate::budget;
use crate::engine::{Batch, Damage, Engine, Gap};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// The bytes of recent entries that stay in memory although they are on disk: enough for a follower
/// that lags by a few seconds. Older entries are read from the engine.
const MEMORY_TAIL_BYTES_MAX: usize = 4 << 20;

/// The raft log of one member.
pub struct Log {
    engine: Arc<dyn Engine>,
    identity: Identity,
    boot: u64,
    hard_state: HardState,
    voters: Vec<u64>,
    learners: Vec<u64>,
    /// The truncation point: index and term of the entry before the log's first entry.
    cut: (u64, u64),
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    last: (u64, u64),
    persisted: u64,
    /// The last index that may be evicted from the in-memory tail once it is on disk.
    released: u64,
    /// The total bytes of the entries that the log had at startup or has appended since.
    appended_bytes: u64,
    /// The store's applied index, which raft uses as the index of a snapshot.
    applied: u64,
    /// Old entries that were read from disk for followers. It is a `RefCell` because raft reads
    /// through a shared reference.
    fetches: RefCell<EntryFetchCache>,
}

impl Log {
    /// Writes and syncs an empty log that begins after `index`, the initial store's applied index.
    pub fn create(engine: &dyn Engine, identity: Identity, index: LogIndex, term: Term) {
        let hard_state = peer::HardState { term: term.0, vote: 0, commit: index.0 };
        let mut batch = Batch::default();
        batch.put(
            META_FAMILY,
            b"identity",
            &encode_u64_pair(identity.cluster.0, identity.member.0),
        );
        batch.put(META_FAMILY, b"cut", &encode_u64_pair(index.0, term.0));
        batch.put(META_FAMILY, b"boot", &0u64.to_be_bytes());
        batch.put(META_FAMILY, b"hard_state", &hard_state.encode_to_vec());
        engine.write_synced(batch);
    }

    /// Whether `engine` holds a raft log.
    pub fn exists(engine: &dyn Engine) -> bool {
        engine.get(META_FAMILY, b"identity").is_some()
    }

    /// Opens the log of a member whose store has applied all entries up to `applied`, and
    /// increments the boot number, which counts the member's starts.
    ///
    /// # Errors
    /// Fails if a row or an entry is missing, or the store is ahead of the log. Damage is never
    /// repaired by dropping data.
    pub fn open(
        engine: Arc<dyn Engine>,
        voters: &[MemberId],
        applied: LogIndex,
    ) -> Result<Log, RaftLogError> {
        let mut log = Log::open_read_only(engine, applied, None)?;
        log.set_members(voters, &[]);
        log.make_writable().map_err(|why| RaftLogError(why.to_string()))?;
        Ok(log)
    }

    /// Loads and checks the log like [`Log::open`], but writes nothing. `term` is the term of the
    /// entry at `applied`. If it is given, a log that has lost only applied entries is accepted,
    /// and begins after `applied`.
    pub(crate) fn open_read_only(
        engine: Arc<dyn Engine>,
        applied: LogIndex,
        term: Option<Term>,
    ) -> Result<Log, RaftLogError> {
        let (cluster, member) = read_meta_pair(&*engine, b"identity")?;
        let cut = read_meta_pair(&*engine, b"cut")?;
        let hard_state = read_hard_state(&*engine)?;
        let boot = read_boot_number(&*engine)? + 1;

        let mut log = Log {
            identity: Identity { cluster: ClusterId(cluster), member: MemberId(member) },
            boot,
            hard_state: codec::hard_state_to_raft(&hard_state),
            voters: Vec::new(),
            learners: Vec::new(),
            cut,
            tail: VecDeque::new(),
            tail_bytes: 0,
            last: cut,
            persisted: cut.0,
            released: u64::MAX,
            appended_bytes: 0,
            applied: applied.0,
            fetches: RefCell::default(),
            engine,
        };

        // A gap is damage that the engine has skipped when it read its files.
        match log.engine.gap() {
            Some(gap) => log.load_entries_after_gap(&gap, term)?,
            None => log.load_entries()?,
        }
        log.check_index_bounds(applied)?;

        // Entries that were in the log at startup may leave the tail before they are applied.
        log.released = log.last.0;
        // The commit index is written lazily; what is applied was committed.
        log.hard_state.commit = log.hard_state.commit.max(applied.0);
        Ok(log)
    }

    /// Makes a log that was opened read-only writable, and stores its incremented boot number.
    pub(crate) fn make_writable(&self) -> Result<(), Damage> {
        let mut batch = Batch::default();
        batch.put(META_FAMILY, b"boot", &self.boot.to_be_bytes());
        if self.engine.gap().is_some() {
            batch.put(META_FAMILY, b"cut", &encode_u64_pair(self.cut.0, self.cut.1));
            batch.delete_range(
                ENTRIES_FAMILY,
                &0u64.to_be_bytes(),
                &(self.cut.0 + 1).to_be_bytes(),
            );
        }
        self.engine.resume(batch)
    }

    /// Loads a damaged log from the applied index on, skipping the unreadable `gap`. Fails if an
    /// unapplied entry is missing: the member may have acknowledged it, and must not vote.
    fn load_entries_after_gap(
        &mut self,
        gap: &Gap,
        term: Option<Term>,
    ) -> Result<(), RaftLogError> {
        let applied = self.applied;
        let last = gap.last_key.max(self.cut.0);
        // The store replaces the entries up to `applied`, so only the later ones must be readable.
        if self.cut.0 <= applied
            && let Some(term) = term
        {
            self.cut = (applied, term.0);
            self.last = self.cut;
            self.persisted = applied;
            if self.load_entries().is_ok() && self.last.0 == last {
                return Ok(());
            }
        }

        let damage = &gap.damage;
        Err(RaftLogError(format!(
            "{damage}; it had entries up to {last}, the store up to {applied}"
        )))
    }

    /// Reads the entries after the truncation point, and checks that their indexes are consecutive
    /// and their terms never decrease.
    fn load_entries(&mut self) -> Result<(), RaftLogError> {
        let mut failure = None;
        let engine = self.engine.clone();
        engine.scan(ENTRIES_FAMILY, &(self.cut.0 + 1).to_be_bytes(), None, &mut |key, value| {
            let expected = self.last.0 + 1;
            match decode_entry(key, value) {
                Ok(entry) if entry.index == expected && entry.term < self.last.1 => {
                    let before = self.last.1;
                    let term = entry.term;
                    let terms = format!("term {term} follows an entry of term {before}");
                    failure = Some(format!("entry {expected} of {terms}"));
                }
                Ok(entry) if entry.index == expected => self.push_to_tail(entry),
                Ok(entry) => {
                    failure = Some(format!("entry {expected} is missing before {}", entry.index));
                }
                Err(why) => failure = Some(format!("entry {expected} cannot be read: {why}")),
            }

            // The tail shrinks after each entry, so that a long log is never all in memory.
            self.persisted = self.last.0;
            self.shrink_tail();
            if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        failure.map_or(Ok(()), |why| Err(RaftLogError(why)))
    }

    fn check_index_bounds(&self, applied: LogIndex) -> Result<(), RaftLogError> {
        let commit = self.hard_state.commit;
        let last = self.last.0;
        if applied.0 > last {
            return Err(RaftLogError(format!("it ends at {last}, but {applied} was applied")));
        }
        if applied.0 < self.cut.0 {
            let cut = self.cut.0;
            return Err(RaftLogError(format!(
                "it starts after {cut}, but only {applied} was applied"
            )));
        }
        if commit > last {
            return Err(RaftLogError(format!("it ends at {last}, but {commit} was committed")));
        }
        Ok(())
    }

    /// Visits the entries after `applied` that are known to be committed. They are streamed from
    /// disk, so only one entry is in memory at a time.
    ///
    /// # Errors
    /// Fails if an entry cannot be read.
    pub fn replay(
        &self,
        applied: LogIndex,
        visit: &mut dyn FnMut(CommittedEntry),
    ) -> Result<(), RaftLogError> {
        let from = applied.0 + 1;
        let to = self.hard_state.commit + 1;
        let mut failure = None;
        if from < to {
            let from = from.to_be_bytes();
            let to = to.to_be_bytes();
            self.engine.scan(ENTRIES_FAMILY, &from, Some(&to), &mut |key, value| {
                match decode_entry(key, value) {
                    Ok(entry) => visit(CommittedEntry::from_raft(entry)),
                    Err(why) => failure = Some(RaftLogError(format!("an entry to replay: {why}"))),
                }
                if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
        }
        failure.map_or(Ok(()), Err)
    }

    /// Marks all entries as committed. This is correct only while this member is the sole voter.
    pub fn commit_all(&mut self) {
        self.hard_state.commit = self.last.0;
    }

    /// Marks as committed every entry that may have been acknowledged to a client. For a member
    /// that will never hear from a leader again.
    ///
    /// The commit index on disk is only a lower bound: a power cut loses its last updates, and a
    /// follower learns of a commit after the client does. An upper bound is known only if this
    /// member recorded one when it stepped down as leader (`durable_commit.rs`).
    pub(crate) fn commit_possibly_acknowledged(&mut self) {
        let last = match read_meta_pair(&*self.engine, b"abandoned") {
            Ok((commit, term)) if term == self.last.1 => commit.min(self.last.0),
            _ => self.last.0,
        };
        self.hard_state.commit = self.hard_state.commit.max(last);
    }

    /// Returns the member's current raft term.
    pub(crate) fn current_term(&self) -> Term {
        Term(self.hard_state.term)
    }

    /// Replaces the uncommitted entries with the membership `changes`, commits those without a
    /// quorum, and syncs the log. Each change is paired with its encoded command for the store.
    pub fn force(&mut self, changes: Vec<(Change, Vec<u8>)>) {
        self.force_changes_as_member(self.identity.member, changes);
    }

    /// Forces membership changes like [`Log::force`], and changes this member's id to `member` in
    /// the same write.
    pub(crate) fn force_changes_as_member(
        &mut self,
        member: MemberId,
        changes: Vec<(Change, Vec<u8>)>,
    ) {
        self.identity.member = member;
        // A new term keeps these entries apart from those that other members still write.
        self.hard_state.term += 1;
        self.hard_state.vote = 0;

        let begin = self.hard_state.commit + 1;
        let term = self.hard_state.term;
        let entry = |(index, (change, data)): (u64, (Change, Vec<u8>))| Entry {
            entry_type: EntryType::EntryConfChangeV2,
            index,
            term,
            data: change.encode().into(),
            context: data.into(),
            ..Entry::default()
        };
        let entries: Vec<_> = (begin..).zip(changes).map(entry).collect();

        if begin <= self.last.0 {
            self.truncate_suffix(begin);
        }
        self.append(&entries);
        self.hard_state.commit = self.last.0;

        let mut batch = Batch::default();
        batch.delete_range(ENTRIES_FAMILY, &begin.to_be_bytes(), &u64::MAX.to_be_bytes());
        let mut value = Vec::new();
        for entry in &entries {
            value.clear();
            codec::encode_entry(entry, &mut value);
            batch.put(ENTRIES_FAMILY, &entry.index.to_be_bytes(), &value);
        }
        batch.put(META_FAMILY, b"identity", &encode_u64_pair(self.identity.cluster.0, member.0));
        let row = codec::hard_state_from_raft(&self.hard_state);
        batch.put(META_FAMILY, b"hard_state", &row.encode_to_vec());
        self.engine.write_synced(batch);
        self.persisted = self.last.0;
    }

    /// Sets the voters and learners with which raft starts: those as of the last replayed entry.
    pub fn set_members(&mut self, voters: &[MemberId], learners: &[MemberId]) {
        self.voters = voters.iter().map(|member| member.0).collect();
        self.learners = learners.iter().map(|member| member.0).collect();
    }

    /// Returns the term of an entry in the log, or of the last truncated entry.
    ///
    /// # Errors
    /// Fails if `index` is before the truncation point or after the last entry.
    pub fn term_at(&self, index: LogIndex) -> Result<Term, RaftLogError> {
        let term = self.term(index.0);
        term.map(Term).map_err(|why| RaftLogError(format!("the term of entry {index}: {why}")))
    }

    /// The cluster and the member that the log belongs to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the boot number, a counter of the member's starts that increases each time this log
    /// is opened.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Returns the storage engine that holds the log's rows, for the thread that writes them.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.engine.clone()
    }

    /// Returns the index of the last truncated entry, just before the log's first entry.
    pub(super) fn truncated_index(&self) -> u64 {
        self.cut.0
    }

    /// Returns the total bytes of the entries that the log had at startup or has appended since.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Records that the store has applied the entries up to `index`. The applied index never
    /// decreases: a store that a snapshot is replacing may still report an older one.
    pub(super) fn on_applied(&mut self, index: u64) {
        self.applied = self.applied.max(index);
        self.released = self.applied;
        self.shrink_tail();
    }

    /// Empties the log in memory, so that it continues after a snapshot's index and term.
    pub(super) fn reset_to_snapshot(&mut self, place: (u64, u64)) {
        self.cut = place;
        self.last = place;
        self.persisted = place.0;
        self.released = place.0;
        self.applied = self.applied.max(place.0);
        self.tail.clear();
        self.tail_bytes = 0;
        self.fetches.get_mut().clear();
    }

    /// Takes the requests for old entries that raft is waiting for, to be read from disk.
    pub(super) fn take_fetch_requests(&mut self) -> Vec<Fetch> {
        self.fetches.get_mut().take_requests()
    }

    /// Caches entries that were read from disk. Returns raft's context, which names the follower.
    pub(super) fn cache_fetched_entries(&mut self, fetched: FetchedEntries) -> GetEntriesContext {
        self.fetches.get_mut().insert(fetched)
    }

    /// Appends entries to the in-memory tail. Returns true if they overwrite existing entries.
    pub(super) fn append(&mut self, entries: &[Entry]) -> bool {
        let Some(first) = entries.first() else { return false };
        assert!(first.index > self.cut.0, "raft appended below the cut");
        let replaces = first.index <= self.last.0;
        if replaces {
            self.truncate_suffix(first.index);
            self.fetches.get_mut().clear();
        }

        for entry in entries {
            assert_eq!(entry.index, self.last.0 + 1, "raft appended with a gap");
            self.push_to_tail(entry.clone());
        }
        replaces
    }

    fn truncate_suffix(&mut self, from: u64) {
        let before = self.term(from - 1).expect("the entry before a conflict is in the log");
        while self.tail.back().is_some_and(|entry| entry.index >= from) {
            let entry = self.tail.pop_back().expect("the tail has a last entry");
            self.tail_bytes -= entry_memory_bytes(&entry);
        }
        self.last = (from - 1, before);
        self.persisted = self.persisted.min(from - 1);
    }

    fn push_to_tail(&mut self, entry: Entry) {
        self.last = (entry.index, entry.term);
        self.appended_bytes += entry_memory_bytes(&entry) as u64;
        self.tail_bytes += entry_memory_bytes(&entry);
        self.tail.push_back(entry);
    }

    pub(super) fn set_hard_state(&mut self, hard_state: &HardState) {
        self.hard_state = hard_state.clone();
    }

    /// Records that the entries up to `index` are on disk, unless they were overwritten since.
    pub(super) fn on_persisted(&mut self, index: u64, term: u64) {
        if self.term(index).is_ok_and(|held| held == term) {
            self.persisted = self.persisted.max(index);
            self.shrink_tail();
        }
    }

    fn shrink_tail(&mut self) {
        let bytes_max = budget::scaled(MEMORY_TAIL_BYTES_MAX).max(MEMORY_TAIL_BYTES_MAX / 2);
        while self.tail_bytes > bytes_max {
            match self.tail.front() {
                Some(entry) if entry.index <= self.persisted.min(self.released) => {
                    self.tail_bytes -= entry_memory_bytes(entry);
                    self.tail.pop_front();
                }
                _ => return,
            }
        }
    }

    /// Truncates the log in memory up to and including the entry with this index and term. Returns
    /// the truncation point, which [`super::persist`] has to write.
    pub(super) fn truncate_prefix(&mut self, place: (u64, u64)) -> (u64, u64) {
        let (index, _) = place;
        assert!(index <= self.persisted, "the log is cut only where it is on disk");
        self.cut = place;

        // The store has applied the entry, perhaps in a replay that was never reported.
        self.on_applied(index);
        while self.tail.front().is_some_and(|entry| entry.index <= index) {
            let entry = self.tail.pop_front().expect("the tail has a first entry");
            self.tail_bytes -= entry_memory_bytes(&entry);
        }
        self.cut
    }

    fn read_entry_from_disk(&self, index: u64) -> Entry {
        let key = index.to_be_bytes();
        let value = self.engine.get(ENTRIES_FAMILY, &key);
        let value = value.unwrap_or_else(|| panic!("raft log: entry {index} is missing on disk"));
        decode_entry(&key, &value).unwrap_or_else(|why| panic!("raft log: entry {index}: {why}"))
    }

    fn tail_first_index(&self) -> u64 {
        self.tail.front().map_or(self.last.0 + 1, |entry| entry.index)
    }

    fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            ..ConfState::default()
        }
    }

    fn entry_at(&self, index: u64) -> Entry {
        match index.checked_sub(self.tail_first_index()) {
            Some(at) => self.tail[usize::try_from(at).expect("the tail is in memory")].clone(),
            None => self.read_entry_from_disk(index),
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.cut.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last.0 + 1, "raft asked for entries that it never wrote");

        let max = max_size.into().unwrap_or(u64::MAX);
        let tail_first = self.tail_first_index();
        // raft allows a delayed answer only for entries that it sends to a follower.
        if low < tail_first && context.can_async() {
            let mut fetches = self.fetches.borrow_mut();
            if let Some(cached) = fetches.get(low, high, max) {
                return Ok(cached);
            }
            // The driver must not wait for the disk. raft asks again once the entries are read.
            fetches.request_entries(low, high.min(tail_first), context);
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }

        let mut bytes = 0u64;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.entry_at(index);
            bytes = bytes.saturating_add(entry_memory_bytes(&entry) as u64);
            // raft expects at least one entry, even if that entry exceeds the limit.
            if bytes > max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.last.0 {
            return Ok(self.last.1);
        }
        if index == self.cut.0 {
            return Ok(self.cut.1);
        }
        if index < self.cut.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last.0 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        Ok(self.entry_at(index).term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.cut.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.0)
    }

    /// Returns only snapshot metadata, as of the applied index. The store that is sent may be
    /// newer, so the follower takes the index and term from that store.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.applied;
        metadata.term = self.term(self.applied)?;
        metadata.set_conf_state(self.conf_state());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests;
