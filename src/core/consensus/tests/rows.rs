//! What can be read from and changed in a log that is not open.

use super::cluster::{Cluster, Member, OPTIONS, append, new_log};
use crate::consensus::rows::{META_FAMILY, read_hard_state};
use crate::consensus::transfer::{
    entry_data_for_store, export_entries_for_etcd, forbid_etcd_rollback, is_etcd_rollback_forbidden,
};
use crate::consensus::{
    FAMILIES, History, Identity, Log, RaftLogError, former_clusters, generation, identity,
    last_entry, rename_cluster, set_first_boot,
};
use crate::engine::{Batch, Engine, Memory, Options};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};

#[test]
fn the_last_entry_is_found_at_every_length() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    for last in 1..=20 {
        assert_eq!(last_entry(&*follower.engine).unwrap(), (LogIndex(last), Term(last)));
        follower.receive(append(last + 1, (last, last), &[last + 1], 0));
    }
}

#[test]
fn a_renamed_cluster_remembers_its_former_ids_after_a_crash() {
    let engine = new_log(3);
    assert_eq!(former_clusters(&*engine), []);
    rename_cluster(&*engine, ClusterId(8)).unwrap();
    rename_cluster(&*engine, ClusterId(9)).unwrap();

    engine.crash();
    assert_eq!(identity(&*engine), Some(Identity { cluster: ClusterId(9), member: MemberId(3) }));
    assert_eq!(former_clusters(&*engine), [ClusterId(7), ClusterId(8)]);
}

#[test]
fn an_error_names_the_row_that_is_missing_or_malformed() {
    let empty = Memory::new(Options { families: FAMILIES, wal: true });
    assert!(!Log::exists(&empty) && Log::exists(&*new_log(1)));
    assert_eq!(last_entry(&empty).unwrap_err().0, "row cut is missing");
    assert_eq!(generation(&empty).unwrap(), 0);

    let mut batch = Batch::default();
    batch.put(META_FAMILY, b"cut", &[1; 15]);
    batch.put(META_FAMILY, b"state", &[1; 7]);
    empty.write(batch);
    assert_eq!(last_entry(&empty).unwrap_err().0, "row cut has 15 bytes, not 16");
    assert!(generation(&empty).unwrap_err().0.starts_with("row state: "));
}

#[test]
fn the_first_boot_number_and_the_end_of_the_way_back_survive_a_crash() {
    let engine = new_log(1);
    assert!(!is_etcd_rollback_forbidden(&*engine));
    forbid_etcd_rollback(&*engine);
    engine.crash();
    assert!(is_etcd_rollback_forbidden(&*engine));

    set_first_boot(&*engine, 40);
    engine.crash();
    assert_eq!(Log::open(engine, &[], LogIndex(1)).unwrap().boot(), 41);
}

#[test]
fn an_export_has_the_entries_after_the_store_and_commits_what_that_has_applied() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(append(2, (1, 1), &[2; 4], 2));
    assert_eq!(read_hard_state(&*follower.engine).unwrap().commit, 2);

    let mut exported = Vec::new();
    let hard_state = export_entries_for_etcd(&*follower.engine, LogIndex(3), |entry| {
        exported.push((entry.index, entry_data_for_store(entry).unwrap()));
        Ok::<_, RaftLogError>(())
    });
    assert_eq!(exported, [(4, "a".into()), (5, "a".into())]);
    assert_eq!(hard_state.unwrap().commit, 3);
}

#[test]
fn histories_conflict_unless_they_agree_in_all_that_both_know() {
    let own = History { revision: 5, checksum: 6, run: 7 };
    let unknown_run = History { run: 0, ..own };
    for (other, conflicts) in [
        (own, false),
        (unknown_run, false),
        (History { run: 8, ..own }, true),
        (History { revision: 4, ..own }, true),
        (History { checksum: 4, ..unknown_run }, true),
    ] {
        assert_eq!([own.conflicts_with(other), other.conflicts_with(own)], [conflicts; 2]);
    }

    assert_eq!(History::EMPTY.to_string(), "an empty store");
    assert_eq!(own.to_string(), "a snapshot at revision 5 (checksum 00000006) in run 00000007");
}

#[test]
fn the_run_is_the_checksum_of_the_first_applied_command() {
    let mut cluster = Cluster::new(1);
    cluster.propose(b"first");
    cluster.propose(b"second");
    let engine = cluster.member(1).engine.clone();
    let run = |applied| History::first_command_checksum(&*engine, LogIndex(applied));
    assert_eq!(History::read_from_log(&*engine), None);

    let history = History { revision: 5, checksum: 6, run: 7 };
    history.write_to_log(&*engine, Some(LogIndex(1)));
    engine.crash();
    assert_eq!(History::read_from_log(&*engine), Some(history));
    let expected = Some(u64::from(crc32c::crc32c(b"first")));
    assert_eq!([run(2), run(3), run(4)], [None, expected, expected]);

    history.write_to_log(&*engine, None);
    assert_eq!(run(4), None, "a member that has joined later does not know the first entry");
}
