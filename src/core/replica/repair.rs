//! Replaces the store of a closed member with a copy of another member's store.
//!
//! - The member is closed while its store is replaced, so it neither votes nor acknowledges.
//! - The source needs no quorum: its store holds only committed entries.
//! - A crash before [`commit`] leaves the old store and log; a crash after it leaves the new ones.
//!
//! The crate `upkeep` decides when these steps run.

use std::fmt::Display;
use std::io::Read;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::consensus::{self, History, Identity};
use crate::engine::{Batch, Engine, tolerate};
use crate::replica::open::{Engines, UnusableMember};
use crate::replica::replica::Replica;
use crate::store::{ImportError, Store};
use kat_proto::ids::{LogIndex, Term};

/// The part of a member that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// Only the store is damaged, so the member can keep its id.
    Store,
    /// The log is damaged, and perhaps the store too. The member may have lost a vote or an entry.
    Log,
}

/// The metadata of a raft log that has passed all checks.
#[derive(Clone, Copy, Debug)]
pub struct IntactLog {
    /// The ids of the cluster and the member.
    pub identity: Identity,
    /// The origin of the cluster, if the log records it.
    pub history: Option<History>,
    /// The index before the log's first entry. A new store must have applied at least this index.
    pub cut: LogIndex,
    /// The store generation (a numbered store directory) that the log names as current.
    pub generation: u64,
}

/// A copy of another member's store, fetched to repair this member. It is durable and matches the
/// raft log, but is not in use yet.
#[derive(Clone, Copy, Debug)]
pub struct FetchedStore {
    /// The generation (directory number) that holds the fetched store.
    pub generation: u64,
    /// The index of the last entry that the store has applied.
    pub index: LogIndex,
    /// The term of the last entry that the store has applied.
    pub term: Term,
}

/// A guard that prevents the truncation of a running member's log, as long as the disk has room.
pub struct LogHold {
    _count: Arc<()>,
}

impl Replica {
    /// Whether a torn write was removed from the end of the raft log at startup.
    pub fn was_log_torn(&self) -> bool {
        self.shared_state().scrubs.log.upgrade().is_some_and(|log| log.was_torn())
    }

    /// Prevents the truncation of the raft log until the returned guard is dropped. A member that
    /// fetches this member's store for a repair needs the later entries.
    pub fn hold_log(&self) -> LogHold {
        LogHold { _count: Arc::clone(&self.shared_state().progress.log_holds) }
    }
}

/// Finds whether the raft log or only the store is damaged, for a member that fails to open.
pub fn diagnose(engines: &Engines) -> Fault {
    // The outer error is a disk failure during the check, and the inner one a damaged log.
    let Ok(Ok(IntactLog { generation, .. })) = tolerate(|| intact(&engines.log)) else {
        return Fault::Log;
    };

    let read_applied = || {
        if !engines.states.exists(generation) {
            return None;
        }
        let state = engines.states.inspect(generation).ok()?;
        Store::read_applied_index(&*state)
    };
    // A missing or unreadable store counts as index 0, so it casts no doubt on the log.
    let applied = tolerate(read_applied).ok().flatten().unwrap_or_default();
    match consensus::last_entry(&*engines.log) {
        Ok((last, _)) if applied <= last => Fault::Store,
        // The log has lost entries that were applied.
        Ok(_) | Err(_) => Fault::Log,
    }
}

/// Checks a raft log without its store, and returns the log's metadata. No file changes.
///
/// # Errors
/// Fails if the log is damaged.
pub fn intact(log: &Arc<dyn Engine>) -> Result<IntactLog, UnusableMember> {
    let cut = consensus::check_log_without_store(log).map_err(damaged_member_error)?;
    let identity = consensus::identity(&**log).expect("the check has read it");
    let generation = consensus::generation(&**log).map_err(damaged_member_error)?;
    Ok(IntactLog { identity, history: History::read_from_log(&**log), cut, generation })
}

/// Imports another member's store from `stream` into the next store generation (a numbered
/// directory). The log must be [`intact`]; neither the log nor the current store changes.
///
/// # Errors
/// Fails if the stream is incomplete, damaged or too new, or its store does not match the log. The
/// partial import is then deleted.
pub fn import(engines: &Engines, stream: impl Read) -> Result<FetchedStore, UnusableMember> {
    let log = &*engines.log;
    let states = &engines.states;
    let identity =
        consensus::identity(log).ok_or_else(|| damaged_member_error("the log has no identity"))?;
    let generation = consensus::generation(log).map_err(damaged_member_error)? + 1;
    // Only the current store stays: an interrupted import may have left the next generation.
    states.retain(generation - 1);

    let fill = || {
        let engine = states.open(generation).map_err(damaged_member_error)?;
        let imported = Store::import_stream(&*engine, stream, identity.cluster);
        let imported = imported.map_err(|why| match why {
            ImportError::Newer(writer) => UnusableMember::Newer(writer),
            ImportError::Damaged(why) => damaged_member_error(why),
        })?;

        let members = &imported.membership;
        let own = &identity.member;
        if !members.voters.contains(own) && !members.learners.contains(own) {
            return Err(damaged_member_error("the new store does not list this member"));
        }

        // The batch is built only as a check that the store matches the log. `commit` writes it.
        let index = imported.index;
        let term = imported.term;
        consensus::build_rebase_batch(log, index, term, generation)
            .map_err(damaged_member_error)?;
        Ok(FetchedStore { generation, index, term })
    };
    fill().inspect_err(|_why| states.remove(generation))
}

/// Switches the member to a fetched store, with one synced batch in the log. The next start removes
/// the old store.
///
/// # Errors
/// Fails if the log cannot be written, or does not match the fetched store.
pub fn commit(engines: &Engines, fetched: &FetchedStore) -> Result<(), UnusableMember> {
    let FetchedStore { generation, index, term } = *fetched;
    let batch = consensus::build_rebase_batch(&*engines.log, index, term, generation)
        .map_err(damaged_member_error)?;
    // A separate write, because `resume` takes only metadata rows.
    engines.log.resume(Batch::default()).map_err(damaged_member_error)?;
    engines.log.write_synced(batch);
    Ok(())
}

fn damaged_member_error(why: impl Display) -> UnusableMember {
    UnusableMember::Damaged(why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::found_in_memory;
    use crate::store::Options;
    use kat_proto::etcdserverpb::Member;
    use kat_proto::ids::MemberId;

    fn voter(id: u64) -> Member {
        Member { id, ..Member::default() }
    }

    /// Returns the snapshot stream of member 2, whose store lists itself and `other`.
    fn stream_listing(other: Member) -> Vec<u8> {
        let source = found_in_memory(MemberId(2), vec![voter(2), other]);
        let store = Store::open(source.states.open(0).unwrap(), &Options::default()).unwrap();
        let mut stream = Vec::new();
        store.reader().write_stream(&mut stream).unwrap();
        stream
    }

    #[test]
    fn a_store_that_does_not_list_this_member_is_refused_and_deleted() {
        let engines = found_in_memory(MemberId(1), vec![voter(1), voter(2)]);
        let refusal = import(&engines, &*stream_listing(voter(3))).unwrap_err();
        assert_eq!(refusal.to_string(), "the new store does not list this member");
        assert!(engines.states.exists(0) && !engines.states.exists(1));

        for own in [voter(1), Member { is_learner: true, ..voter(1) }] {
            assert_eq!(import(&engines, &*stream_listing(own)).unwrap().generation, 1);
        }
    }
}
