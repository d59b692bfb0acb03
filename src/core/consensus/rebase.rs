//! Adapts the intact log of a closed member to a store that was fetched from another member.
//!
//! The fetched store holds the committed entries up to some index. This member must not lose its
//! vote or an entry that it has acknowledged:
//!
//! | the log at the store's index | result |
//! |---|---|
//! | is cut after it | refused: the entries in between would be missing |
//! | has an entry of the same term | all entries stay |
//! | has a committed entry of another term | refused: the store is of another history |
//! | ends before it, or has another entry | it begins after the store, as after a snapshot |
//!
//! In the last case each dropped entry is in the store, or conflicts with a committed one and can
//! never be committed (raft paper §7). The term never falls, and the vote stays with its term.

use std::sync::Arc;

use prost::Message as _;

use super::log::Log;
use super::rows::{
    ENTRIES_FAMILY, GENERATION_ROW, META_FAMILY, RaftLogError, decode_entry, encode_u64_pair,
    read_hard_state, read_meta_pair,
};
use crate::engine::{Batch, Engine};
use kat_proto::ids::{LogIndex, Term};

/// Checks a raft log for damage without opening the store. Returns the index before the log's first
/// entry.
pub(crate) fn check_log_without_store(engine: &Arc<dyn Engine>) -> Result<LogIndex, RaftLogError> {
    let cut = LogIndex(read_meta_pair(&**engine, b"cut")?.0);
    Log::open_read_only(Arc::clone(engine), cut, None).map(|_| cut)
}

/// Returns the write batch that makes a raft log continue from a store that was copied from another
/// member. That store holds the entries up to `index` and `term`, and is in the numbered store
/// directory `generation`.
pub(crate) fn build_rebase_batch(
    engine: &dyn Engine,
    LogIndex(index): LogIndex,
    Term(term): Term,
    generation: u64,
) -> Result<Batch, RaftLogError> {
    // The cut is the position just before the log's first entry.
    let (cut, cut_term) = read_meta_pair(engine, b"cut")?;
    let mut hard_state = read_hard_state(engine)?;
    if index < cut {
        return Err(RaftLogError(format!(
            "it starts after {cut}, and the new store ends at {index}"
        )));
    }

    let key = index.to_be_bytes();
    let own_term = match engine.get(ENTRIES_FAMILY, &key) {
        _ if index == cut => Some(cut_term),
        Some(row) => Some(decode_entry(&key, &row).map_err(RaftLogError)?.term),
        None => None,
    };

    let mut batch = Batch::default();
    // A log without the store's last entry is emptied, as after a snapshot.
    if own_term != Some(term) {
        if index <= hard_state.commit.max(cut) {
            return Err(RaftLogError(format!("its committed entry {index} is not of term {term}")));
        }
        batch.delete_range(ENTRIES_FAMILY, &0u64.to_be_bytes(), &u64::MAX.to_be_bytes());
        batch.put(META_FAMILY, b"cut", &encode_u64_pair(index, term));
    }

    // A vote is valid only in its own term; 0 means no vote.
    if hard_state.term < term {
        hard_state.term = term;
        hard_state.vote = 0;
    }
    hard_state.commit = hard_state.commit.max(index);
    batch.put(META_FAMILY, b"hard_state", &hard_state.encode_to_vec());
    batch.put(META_FAMILY, GENERATION_ROW, &generation.to_be_bytes());
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::super::rows::{FAMILIES, Identity, generation, last_entry};
    use super::*;
    use crate::engine::{Memory, Options};
    use kat_proto::ids::{ClusterId, MemberId};
    use kat_proto::kat::peer;

    /// Rebases a log that is cut at 10 and has entries 11 to 20, all of term 2. It has committed
    /// 15, and voted for member 7 in term 3. Returns first and last index, term, vote, commit.
    fn rebased(index: u64, term: u64) -> Result<[u64; 5], String> {
        let log: Arc<dyn Engine> = Arc::new(Memory::new(Options { families: FAMILIES, wal: true }));
        let identity = Identity { cluster: ClusterId(1), member: MemberId(1) };
        Log::create(&*log, identity, LogIndex(10), Term(2));
        let mut batch = Batch::default();
        for index in 11..=20_u64 {
            let entry = peer::Entry { index, term: 2, ..peer::Entry::default() };
            batch.put(ENTRIES_FAMILY, &index.to_be_bytes(), &entry.encode_to_vec());
        }
        let hard_state = peer::HardState { term: 3, vote: 7, commit: 15 };
        batch.put(META_FAMILY, b"hard_state", &hard_state.encode_to_vec());
        log.write_synced(batch);
        log.write_synced(
            build_rebase_batch(&*log, LogIndex(index), Term(term), 4).map_err(|why| why.0)?,
        );
        assert_eq!(generation(&*log).unwrap(), 4);
        Log::open_read_only(log.clone(), LogIndex(index), Some(Term(term))).unwrap();
        let peer::HardState { term, vote, commit } = read_hard_state(&*log).unwrap();
        let cut = check_log_without_store(&log).unwrap();
        let last = last_entry(&*log).unwrap().0;
        Ok([cut.0 + 1, last.0, term, vote, commit])
    }

    #[test]
    fn entries_and_the_vote_stay_with_a_store_that_the_log_contains() {
        assert_eq!(rebased(10, 2), Ok([11, 20, 3, 7, 15]));
        assert_eq!(rebased(12, 2), Ok([11, 20, 3, 7, 15]));
        assert_eq!(rebased(18, 2), Ok([11, 20, 3, 7, 18]));
    }

    #[test]
    fn the_log_begins_after_a_store_that_it_does_not_contain() {
        assert_eq!(rebased(25, 3), Ok([26, 25, 3, 7, 25]));
        assert_eq!(rebased(17, 3), Ok([18, 17, 3, 7, 17]));
        assert_eq!(rebased(25, 4), Ok([26, 25, 4, 0, 25]), "no vote was cast in that term");
    }

    #[test]
    fn a_store_that_would_lose_committed_entries_is_refused() {
        assert_eq!(rebased(9, 2).unwrap_err(), "it starts after 10, and the new store ends at 9");
        assert_eq!(rebased(10, 1).unwrap_err(), "its committed entry 10 is not of term 1");
        assert_eq!(rebased(15, 3).unwrap_err(), "its committed entry 15 is not of term 3");
    }
}
