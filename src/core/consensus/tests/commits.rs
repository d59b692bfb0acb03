//! When the commit index reaches the disk, and which writes are synced.

use super::cluster::{Cluster, ELECTION_TICKS, Member, OPTIONS, append};
use crate::consensus::rows::{read_hard_state, read_meta_pair};
use crate::consensus::{Change, Log, LogWrite, Turn, persist};
use kat_proto::ids::{LogIndex, MemberId};

fn commit_on_disk(member: &Member) -> u64 {
    read_hard_state(&*member.engine).unwrap().commit
}

/// Ticks once, and returns whether that has caused a sync.
fn tick_syncs(member: &mut Member) -> bool {
    member.core.tick();
    let persisted = persist(&*member.engine, member.core.turn().writes);
    member.core.on_persisted(&persisted);
    persisted.synced
}

#[test]
fn an_idle_member_syncs_its_commit_index_once_after_a_whole_tick() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(append(2, (1, 1), &[2], 1));
    follower.receive(append(2, (2, 2), &[], 2));
    assert_eq!(commit_on_disk(&follower), 2, "it is written at once");

    assert_eq!([(); 4].map(|()| tick_syncs(&mut follower)), [false, true, false, false]);
    follower.engine.crash();
    assert_eq!(commit_on_disk(&follower), 2);
}

#[test]
fn a_busy_member_syncs_its_commit_index_with_its_next_entries() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(append(2, (1, 1), &[2], 1));
    follower.receive(append(2, (2, 2), &[], 2));
    follower.receive(append(2, (2, 2), &[2], 2));
    assert_eq!([(); 3].map(|()| tick_syncs(&mut follower)), [false; 3]);
}

#[test]
fn a_sole_voter_writes_its_commit_index_with_its_next_entry() {
    let mut cluster = Cluster::new(1);
    assert_eq!(commit_on_disk(cluster.member(1)), 1);
    cluster.propose(b"a");
    assert_eq!(commit_on_disk(cluster.member(1)), 2);
}

/// Cuts off a leader, which then takes `proposals` entries and steps down. Returns the final commit
/// index and term that it has recorded, and the commit index of a forced start from its log.
fn step_down(voters: u64, proposals: usize) -> (Option<(u64, u64)>, u64) {
    let mut cluster = Cluster::new(voters);
    cluster.propose(b"committed");
    cluster.isolated = vec![1];
    (0..proposals).for_each(|_| cluster.propose(b"never acknowledged"));
    let engine = cluster.member(1).engine.clone();
    assert!(read_meta_pair(&*engine, b"abandoned").is_err(), "it still leads");

    cluster.tick(1, 2 * ELECTION_TICKS);
    assert!(!cluster.core(1).role().is_leader);
    engine.crash();

    let mut log = Log::open(engine.clone(), &[], LogIndex(1)).unwrap();
    log.commit_possibly_acknowledged();
    let mut last = 0;
    log.replay(LogIndex(1), &mut |entry| last = entry.index.0).unwrap();
    (read_meta_pair(&*engine, b"abandoned").ok(), last)
}

#[test]
fn only_a_leader_in_every_quorum_knows_which_entries_were_never_acknowledged() {
    assert_eq!(step_down(2, 2), (Some((3, 2)), 3));
    assert_eq!(step_down(2, 0), (None, 3));
    assert_eq!(step_down(3, 2), (None, 5), "the two others may commit them");
}

#[test]
fn only_a_member_that_is_alone_may_skip_syncs() {
    let syncs = |member: &mut Member| {
        let mut turn = member.core.turn();
        member.core.skip_syncs_if_alone(&mut turn);
        let persisted = persist(&*member.engine, turn.writes);
        member.core.on_persisted(&persisted);
        persisted.synced
    };
    for (voters, expected) in [(1, false), (2, true)] {
        let mut cluster = Cluster::new(voters);
        assert!(cluster.core(1).propose(vec![1]));
        assert_eq!(syncs(cluster.member(1)), expected);
    }

    let mut cluster = Cluster::new(1);
    assert!(cluster.core(1).propose_change(Change::Listen(MemberId(2)), vec![1]));
    assert!(!syncs(cluster.member(1)));
    assert!(syncs(cluster.member(1)), "the committed change admits another member");
}

#[test]
fn a_follower_acknowledges_entries_only_after_their_write() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.core.step(append(2, (1, 1), &[2, 2], 1));

    let mut turn = Turn::default();
    turn.append(follower.core.turn());
    assert_eq!((turn.messages.len(), follower.core.written()), (0, LogIndex(1)));
    let bytes: usize = turn.writes.iter().map(LogWrite::bytes).sum();
    assert_eq!(bytes, 2 * (1 + 48));

    let persisted = persist(&*follower.engine, turn.writes);
    follower.core.on_persisted(&persisted);
    assert_eq!((persisted.synced, persisted.weight), (true, bytes + 1024));
    assert_eq!((persisted.messages[0].index, follower.core.written()), (3, LogIndex(3)));
}
