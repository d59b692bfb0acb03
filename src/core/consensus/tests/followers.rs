//! What a leader concludes about its followers.

use raft::eraftpb;

use super::cluster::{Cluster, ELECTION_TICKS, Member, OPTIONS, append, message, receivers};
use crate::consensus::fetched_store::maybe_acknowledge_fetched_store;
use crate::consensus::followers::{
    FollowerHealth, is_sending_snapshot, is_stale_rejection, stale_snapshot_receivers,
};
use kat_proto::ids::{LogIndex, MemberId};
use kat_proto::kat::peer::Message;
use kat_proto::kat::peer::MessageType::{
    MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgSnapshot,
};

#[test]
fn each_member_is_unreachable_until_its_own_next_message() {
    let mut cluster = Cluster::new(4);
    let raft = &cluster.core(1).node.raft;
    let mut health = FollowerHealth::default();
    let reachable = |health: &FollowerHealth| [2, 3, 4, 9].map(|id| health.is_reachable(id));

    for member in [9, 2, 3] {
        health.on_unreachable(raft, member);
    }
    assert_eq!(reachable(&health), [false, false, true, true], "9 is no member, and is forgotten");
    assert!(!health.is_healthy(2));

    health.on_message(raft, &message(MsgAppendResponse, 3, 1, 2));
    assert_eq!(reachable(&health), [false, true, true, true]);
}

#[test]
fn a_member_is_slow_until_its_own_next_heartbeat_response() {
    let mut cluster = Cluster::new(4);
    let raft = &cluster.core(1).node.raft;
    let mut health = FollowerHealth::default();
    let mut hear = |kind, from, reject| {
        health.on_message(raft, &Message { reject, ..message(kind, from, 1, 2) });
        [2, 3, 4, 9].map(|id| health.is_healthy(id))
    };

    hear(MsgHeartbeatResponse, 9, true);
    hear(MsgHeartbeatResponse, 2, true);
    assert_eq!(hear(MsgHeartbeatResponse, 3, true), [false, false, true, true]);
    assert_eq!(hear(MsgAppendResponse, 2, false), [false, false, true, true]);
    assert_eq!(hear(MsgAppendResponse, 4, true), [false, false, true, true]);
    assert_eq!(hear(MsgHeartbeatResponse, 2, false), [true, false, true, true]);
}

#[test]
fn the_successor_is_a_responding_voter_with_the_longest_log() {
    let mut cluster = Cluster::new(5);
    cluster.isolated = vec![4, 5];
    cluster.propose(b"a");
    assert_eq!(cluster.core(1).successor(), Some(MemberId(3)));
    let mut matched = cluster.core(1).matched().unwrap();
    matched.sort_unstable();
    let matched: Vec<_> = matched.iter().map(|(_, index)| index.0).collect();
    assert_eq!(matched, [3, 3, 3, 2, 2]);

    // The followers have responded in the first election timeout, but not in the second.
    cluster.isolated = vec![1];
    cluster.tick(1, 2 * ELECTION_TICKS - 1);
    assert_eq!(cluster.core(1).successor(), Some(MemberId(3)));
    cluster.tick(1, 1);
    assert_eq!(cluster.core(1).successor(), None);
}

#[test]
fn only_a_rejection_of_entries_that_the_follower_has_is_stale() {
    let mut cluster = Cluster::new(3);
    let raft = &cluster.core(1).node.raft;
    let is_stale = |msg_type, from, index, reject| {
        let message = eraftpb::Message { msg_type, from, index, reject, ..Default::default() };
        is_stale_rejection(raft, &message)
    };
    let response = eraftpb::MessageType::MsgAppendResponse;

    assert!(is_stale(response, 2, 2, true) && is_stale(response, 2, 1, true));
    assert!(!is_stale(response, 2, 3, true));
    assert!(!is_stale(response, 2, 2, false));
    assert!(!is_stale(response, 9, 2, true));
    assert!(!is_stale(eraftpb::MessageType::MsgHeartbeatResponse, 2, 2, true));
}

#[test]
fn a_follower_behind_the_cut_gets_a_snapshot_and_another_if_that_fails() {
    let mut cluster = Cluster::new(3);
    cluster.isolated = vec![3];
    (0..4).for_each(|_| cluster.propose(b"a"));
    cluster.core(1).on_unreachable(MemberId(3));
    cluster.tick(1, 2 * ELECTION_TICKS);
    [5, 6].into_iter().for_each(|index| cluster.core(1).on_durable(LogIndex(index), u64::MAX));
    assert_eq!(cluster.core(1).entry_data_after(LogIndex(5)), Some(vec!["a".into()]));
    assert_eq!(cluster.core(1).entry_data_after(LogIndex(4)), None);
    assert!(!is_sending_snapshot(&cluster.core(1).node.raft));

    cluster.isolated.clear();
    assert_eq!(receivers(&cluster.tick(1, 2), MsgSnapshot), [3]);
    let raft = &cluster.core(1).node.raft;
    assert!(is_sending_snapshot(raft));
    assert_eq!(stale_snapshot_receivers(raft, 6), []);
    assert_eq!(stale_snapshot_receivers(raft, 7), [MemberId(3)]);

    cluster.core(1).on_snapshot_sent(MemberId(3), false);
    assert_eq!(receivers(&cluster.tick(1, 1), MsgSnapshot), [3]);
}

#[test]
fn a_follower_reports_the_start_of_its_log_to_a_leader_that_knows_less() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(append(2, (1, 1), &[2; 6], 7));
    [5, 6].into_iter().for_each(|index| follower.core.on_durable(LogIndex(index), u64::MAX));
    let report = |follower: &Member, kind, term, commit| {
        let message = Message { commit, ..message(kind, 1, 2, term) };
        maybe_acknowledge_fetched_store(&follower.core.node.raft, &message)
    };

    let expected = Message { index: 5, ..message(MsgAppendResponse, 2, 1, 2) };
    assert_eq!(report(&follower, MsgHeartbeat, 2, 4), Some(expected));
    assert_eq!(report(&follower, MsgHeartbeat, 2, 5), None);
    assert_eq!(report(&follower, MsgHeartbeat, 2, 6), None);
    assert_eq!(report(&follower, MsgAppend, 2, 4), None);

    follower.receive(message(MsgHeartbeat, 1, 2, 3));
    assert_eq!(report(&follower, MsgHeartbeat, 2, 4), None, "that leader is deposed");
    assert_eq!(report(&follower, MsgHeartbeat, 3, 4), None, "its log may lack the entry");
}
