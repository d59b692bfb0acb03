//! Tests of the WAL reader, of how a log is aligned with its database, and of both conversions.

use std::io::Cursor;

use super::back::EtcdExport;
use super::in_memory::begin_compatible;
use super::log::EtcdLog;
use super::members::SnapMembership;
use super::takeover::Takeover;
use super::unfit::TakeoverError;
use super::wal::Writer;
use crate::replica::found_in_memory;
use crate::store::stock::{EtcdMetadata, Limits};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::etcd_log::record::Kind;
use kat_proto::kat::etcd_log::{Identity, SnapshotRecord};
use kat_proto::kat::peer::{Entry, HardState};

/// Writes files from a script. `3@2` is entry 3 of term 2, `s3@2` a snapshot, `c3@2` a hard state
/// that commits 3 in term 2 with a vote for member 9, `m3@2` names member 3 of cluster 2, and `|`
/// begins a file of member 1 of cluster 2.
fn files(script: &str) -> Vec<Vec<u8>> {
    let mut wal = Writer::default();
    let write = |script: &str| {
        let mut file = Vec::new();
        wal.write_record(&mut file, Kind::Checksum, &()).unwrap();
        wal.write_record(&mut file, Kind::Identity, &Identity { member: 1, cluster: 2 }).unwrap();
        for word in script.split_whitespace() {
            let (index, term) = word.trim_start_matches(['s', 'c', 'm']).split_once('@').unwrap();
            let index = index.parse().unwrap();
            let term = term.parse().unwrap();
            let snapshot =
                SnapshotRecord { index: Some(index), term: Some(term), conf_state: None };
            // A range, which changes nothing, of 600 bytes.
            let data = [&[0x1a, 0xd8, 0x04][..], &[b'x'; 600]].concat().into();
            let hard_state = HardState { term, vote: 9, commit: index };
            let identity = Identity { member: index, cluster: term };
            match word.as_bytes()[0] {
                b'm' => wal.write_record(&mut file, Kind::Identity, &identity),
                b's' => wal.write_record(&mut file, Kind::Snapshot, &snapshot),
                b'c' => wal.write_record(&mut file, Kind::HardState, &hard_state),
                _ => wal.write_record(
                    &mut file,
                    Kind::Entry,
                    &Entry { index, term, data, ..Entry::default() },
                ),
            }
            .unwrap();
        }
        file
    };
    script.split('|').map(write).collect()
}

/// Describes the log that continues a database at an index and a term.
fn align(files: Vec<Vec<u8>>, (index, term): (u64, u64)) -> Result<String, TakeoverError> {
    let files = files.into_iter().map(|file| (String::new(), Cursor::new(file)));
    let database =
        EtcdMetadata { index: LogIndex(index), term: Term(term), ..EtcdMetadata::default() };
    let aligned = EtcdLog::read(files.collect())?.align_with_database(&database)?;
    let entries = aligned.entries.iter().map(|it| format!(" {}@{}", it.index, it.term));
    let (index, applied) = aligned.position;
    let HardState { term, vote, commit } = aligned.hard_state;
    Ok(format!("{index}@{applied}:{} c{commit}@{term} v{vote}", entries.collect::<String>()))
}

#[test]
fn every_entry_after_the_database_is_kept_with_term_and_vote() {
    for (script, database, expected) in [
        ("1@1 2@1 c1@1 | 3@2 4@2 c2@2", (2, 1), "2@1: 1@1 2@1 3@2 4@2 c2@2 v9"),
        // A later entry replaces the tail.
        ("1@1 2@1 3@1 c1@1 2@2 c1@2", (1, 1), "1@1: 1@1 2@2 c1@2 v9"),
        // The commit index on disk lags.
        ("1@1 2@1 3@1 c1@1", (3, 1), "3@1: 1@1 2@1 3@1 c3@1 v9"),
        // 3.4 records no term, and may have applied nothing.
        ("1@1 2@3 c2@3", (2, 0), "2@3: 1@1 2@3 c2@3 v9"),
        ("1@1 2@1 c2@1", (0, 0), "0@0: 1@1 2@1 c2@1 v9"),
        // The snapshot of a leader replaces the log; the member's own does not.
        ("1@1 2@1 3@1 s2@2 c2@2", (2, 2), "2@2: c2@2 v9"),
        ("1@1 c1@1 s7@2 c7@2 8@2", (7, 2), "7@2: 8@2 c7@2 v9"),
        ("5@1 6@1 s3@1 7@1 c5@1", (5, 1), "5@1: 5@1 6@1 7@1 c5@1 v9"),
        // A snapshot that was never committed does not count.
        ("1@1 2@1 c1@1 s7@2", (1, 1), "1@1: 1@1 2@1 c1@1 v9"),
        // The database is ahead of its log.
        ("1@1 2@1 c1@1", (5, 1), "5@1: c5@1 v9"),
        ("1@1 2@1 3@1 c1@1", (2, 2), "2@2: c2@2 v0"),
        // The hard state of the last write was torn off.
        ("1@1 c1@1 2@2", (1, 1), "1@1: 1@1 2@2 c1@2 v0"),
    ] {
        assert_eq!(align(files(script), database).unwrap(), expected, "{script}");
    }
}

#[test]
fn a_hole_after_the_database_is_damage() {
    for (script, database, expected) in [
        ("1@1 2@1 4@1 c2@1", (2, 1), "entry 4 does not follow 2"),
        ("5@1 6@1 c5@1", (2, 1), "entry 3 is missing"),
        ("1@1 2@1 c4@1", (2, 1), "entry 3 is committed, and missing"),
        ("1@1 2@2 3@1 c1@2", (1, 1), "entry 3 does not follow 2"),
        ("1@1 c1@1", (5, 0), "entry 5 is missing"),
    ] {
        let error = align(files(script), database).unwrap_err().to_string();
        assert!(error.ends_with(expected), "{script}: {error}");
    }
}

#[test]
fn a_file_of_another_member_or_cluster_is_damage() {
    assert!(align(files("1@1 c1@1 | m1@2 2@1"), (1, 1)).is_ok());
    for script in ["1@1 c1@1 | m3@2 2@1", "1@1 c1@1 | m1@3 2@1"] {
        let error = align(files(script), (1, 1)).unwrap_err().to_string();
        assert!(error.ends_with("it belongs to another member than the files before"), "{error}");
    }
}

#[test]
fn a_database_whose_index_or_term_could_overflow_is_damage() {
    let limit = 1 << 62;
    assert!(align(files("1@1 c1@1"), (limit - 1, limit - 1)).is_ok());
    for database in [(limit, 1), (5, limit), (u64::MAX, 1)] {
        let error = align(files("1@1 c1@1"), database).unwrap_err().to_string();
        assert!(error.ends_with("the database has a bad index or term"), "{error}");
    }
}

#[test]
fn the_members_of_a_snap_file_need_all_entries_after_it() {
    let take_over = |snap_index, needs_roster| {
        let wal = Cursor::new(files("5@1 6@1 c6@1").remove(0));
        let log = EtcdLog::read(vec![(String::new(), wal)]).unwrap();
        let mut database = EtcdMetadata { index: LogIndex(6), term: Term(1), ..<_>::default() };
        let base =
            SnapMembership { index: LogIndex(snap_index), ..SnapMembership::empty(needs_roster) };
        Takeover::new(log, &mut database, base, Limits::default()).err().map(|why| why.to_string())
    };

    assert_eq!(take_over(4, true), None);
    let expected = "etcd's WAL is damaged: no .snap file goes with entry 5";
    assert_eq!(take_over(3, true).as_deref(), Some(expected));
    // From etcd 3.6 on, the database has the members.
    assert_eq!(take_over(3, false), None);
}

#[test]
fn a_member_without_its_store_is_not_exported_and_gets_no_empty_one() {
    let engines = found_in_memory(MemberId(1), vec![Member { id: 1, ..Member::default() }]);
    begin_compatible(&engines);
    let refusal = || EtcdExport::new(&engines).err().map(|why| why.to_string());
    assert_eq!(refusal(), None);

    engines.states.remove(0);
    assert_eq!(refusal().as_deref(), Some("generation 0 in memory is missing"));
    assert!(!engines.states.exists(0));
}

#[test]
fn a_torn_write_ends_only_the_last_file() {
    let whole = files("1@1 c1@1 2@1").remove(0);
    let before = files("1@1 c1@1")[0].len();
    for end in before..whole.len() - 8 {
        let mut zeroed = whole[..end / 512 * 512].to_vec();
        zeroed.extend(&whole[zeroed.len()..before.max(zeroed.len())]);
        zeroed.resize(8192, 0);
        for torn in [whole[..end].to_vec(), zeroed] {
            assert_eq!(align(vec![torn], (1, 1)).unwrap(), "1@1: 1@1 c1@1 v9", "{end}");
        }
    }
    let mut two = files("1@1 c1@1 2@1 | 3@1");
    two[0].truncate(before + 100);
    assert!(matches!(align(two, (1, 1)), Err(TakeoverError::DamagedFile { position: 0, .. })));
}

#[test]
fn damage_before_a_synced_write_is_never_taken_for_a_torn_one() {
    let script = "1@1 c1@1 2@1 c2@1 3@1 c3@1 4@1 c4@1 5@1 c5@1 6@1 c6@1";
    let whole = files(script).remove(0);
    let end = files("1@1 c1@1 2@1 c2@1")[0].len();
    let intact = align(vec![whole.clone()], (1, 1)).unwrap();
    for at in 0..end {
        let mut flipped = whole.clone();
        let mut zeroed = whole.clone();
        flipped[at] ^= 0x10;
        zeroed[at / 512 * 512..][..512].fill(0);
        for damaged in [flipped, zeroed] {
            // A flip in the padding changes nothing.
            let read = align(vec![damaged], (1, 1));
            assert!(read.as_ref().ok().is_none_or(|log| *log == intact), "{at}: {read:?}");
        }
    }
    let mut three = files("1@1 | 2@1 | 3@1 c3@1");
    three.remove(1);
    assert!(matches!(align(three, (3, 1)), Err(TakeoverError::DamagedFile { position: 1, .. })));
}
