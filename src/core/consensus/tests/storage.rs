//! The log as raft's storage: its bounds, its part in memory, and a forced change of members.

use raft::eraftpb::{Entry, HardState};
use raft::{GetEntriesContext, Storage as _, StorageError};

use super::cluster::{Member, OPTIONS, append, new_log};
use crate::consensus::{Change, Log, LogWrite, persist};
use kat_proto::ids::{LogIndex, MemberId, Term};

/// The memory that an entry counts for besides its data, in bytes.
const OVERHEAD: usize = 48;
const MIB: usize = 1 << 20;

/// Returns a log with the entries 2 to 11 on disk, none of them applied. Each has its index as its
/// term, and counts for `bytes`.
fn log(bytes: usize) -> Log {
    let mut log = Log::open(new_log(1), &[MemberId(1)], LogIndex(1)).unwrap();
    let data = bytes::Bytes::from(vec![1; bytes - OVERHEAD]);
    let entry = |index| Entry { index, term: index, data: data.clone(), ..Entry::default() };
    let entries: Vec<_> = (2..=11).map(entry).collect();
    log.append(&entries);
    persist(&*log.engine(), vec![LogWrite { entries, sync: true, ..LogWrite::default() }]);
    log
}

fn read(log: &Log, low: u64, high: u64, bytes_max: u64) -> raft::Result<Vec<u64>> {
    let entries = log.entries(low, high, bytes_max, GetEntriesContext::empty(false))?;
    Ok(entries.iter().map(|entry| entry.index).collect())
}

/// Returns the first entry that raft can read without waiting for the disk.
fn first_in_memory(log: &Log) -> Option<u64> {
    (2..=11).find(|&low| log.entries(low, low + 1, None, GetEntriesContext::empty(true)).is_ok())
}

#[test]
fn entries_and_terms_are_served_between_the_cut_and_the_end() {
    let mut log = log(100);
    assert_eq!(log.appended_bytes(), 1000);
    log.on_persisted(11, 11);
    assert_eq!(log.truncate_prefix((4, 4)), (4, 4));

    assert_eq!(read(&log, 5, 8, u64::MAX), Ok(vec![5, 6, 7]));
    assert_eq!(read(&log, 5, 12, 200), Ok(vec![5, 6]));
    assert_eq!(read(&log, 5, 12, 0), Ok(vec![5]), "at least one entry");
    assert_eq!(read(&log, 4, 8, u64::MAX), Err(StorageError::Compacted.into()));

    assert_eq!([4, 5, 11].map(|index| log.term_at(LogIndex(index)).unwrap().0), [4, 5, 11]);
    assert_eq!(log.term(3), Err(StorageError::Compacted.into()));
    assert_eq!(log.term(12), Err(StorageError::Unavailable.into()));
}

#[test]
fn beyond_four_mebibytes_entries_leave_memory_once_they_are_written_and_applied() {
    let mut log = log(MIB);
    log.on_applied(3);
    assert_eq!(first_in_memory(&log), Some(2), "nothing is known to be on disk");
    log.on_persisted(11, 11);
    assert_eq!(first_in_memory(&log), Some(4));
    log.on_applied(11);
    assert_eq!(first_in_memory(&log), Some(8));
    assert_eq!(read(&log, 6, 10, u64::MAX), Ok(vec![6, 7, 8, 9]));

    assert_eq!(log.take_fetch_requests().len(), 6);
    let reopened = Log::open(log.engine(), &[], LogIndex(1)).unwrap();
    assert_eq!(first_in_memory(&reopened), Some(8));
}

#[test]
fn entries_that_are_cut_or_overwritten_free_their_memory() {
    let entry = |index| Entry { index, term: 12, data: vec![1; MIB].into(), ..Entry::default() };
    let mut log = log(MIB);
    log.on_persisted(11, 11);
    log.truncate_prefix((7, 7));
    assert!(log.append(&[entry(10)]));
    assert!(!log.append(&[Entry { data: "".into(), ..entry(11) }]));

    log.on_applied(9);
    assert_eq!(first_in_memory(&log), Some(8), "3 MiB fit");
    assert_eq!([9, 10].map(|index| log.term(index).unwrap()), [9, 12]);
}

#[test]
fn raft_starts_and_sends_snapshots_with_the_voters_and_the_learners() {
    let mut log = log(100);
    log.set_members(&[MemberId(1), MemberId(2)], &[MemberId(3)]);
    let hard_state = HardState { term: 11, vote: 2, commit: 6, ..HardState::default() };
    log.set_hard_state(&hard_state);
    log.on_applied(5);

    let state = log.initial_state().unwrap();
    assert_eq!(
        (&state.conf_state.voters[..], &state.conf_state.learners[..]),
        (&[1, 2][..], &[3][..])
    );
    assert_eq!(state.hard_state, hard_state);
    let snapshot = log.snapshot(0, 2).unwrap();
    let metadata = snapshot.get_metadata();
    assert_eq!((metadata.index, metadata.term), (5, 5));
    assert_eq!(metadata.get_conf_state(), &state.conf_state);
}

#[test]
fn a_forced_change_replaces_the_uncommitted_entries_in_a_new_term() {
    let changes =
        [2, 3].map(|id| (Change::Leave(MemberId(id)), format!("remove {id}").into_bytes()));
    for last in [3, 4, 7] {
        let mut follower = Member::new(2, 3, &OPTIONS);
        follower.receive(append(4, (1, 1), &vec![4; last - 1], 3));
        let mut log = Log::open(follower.engine.clone(), &[], LogIndex(1)).unwrap();
        log.force_changes_as_member(MemberId(8), changes.to_vec());
        assert_eq!((log.last_index(), log.term(4)), (Ok(5), Ok(5)));

        follower.engine.crash();
        let log = Log::open(follower.engine, &[], LogIndex(1)).unwrap();
        assert_eq!((log.identity().member, log.current_term()), (MemberId(8), Term(5)));
        assert_eq!(log.last_index(), Ok(5));
        let mut replayed = Vec::new();
        let mut visit = |entry: crate::consensus::CommittedEntry| {
            assert_eq!(entry.term, Term(5));
            replayed.push((entry.change.unwrap(), entry.data.to_vec()));
        };
        log.replay(LogIndex(3), &mut visit).unwrap();
        assert_eq!(replayed, changes);
    }
}

#[test]
fn an_entry_that_overwrites_another_stays_in_memory_until_its_own_write() {
    let mut log = log(100);
    log.on_persisted(11, 11);
    log.append(&[Entry { index: 10, term: 12, data: vec![1; 5 * MIB].into(), ..Entry::default() }]);

    log.on_applied(10);
    assert_eq!(first_in_memory(&log), Some(10));
}
