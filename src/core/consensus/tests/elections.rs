//! Who campaigns when, and what a member knows about its leader.

use raft::ReadOnlyOption;

use super::cluster::{Cluster, ELECTION_TICKS, Member, OPTIONS, append, message};
use crate::consensus::turn::parse_read_index_context;
use crate::consensus::{Options, Placement, ReadReady, Role};
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::MessageType::{MsgHeartbeat, MsgReadIndexResp, MsgSnapshot};
use kat_proto::kat::peer::{self, Message};

const RANDOM: Options = Options { election_ticks_exact: None, ..OPTIONS };

#[test]
fn raft_gets_the_timings_the_limits_and_the_safe_modes() {
    let options = Options { election_ticks: 7, heartbeat_ticks: 3, applied: LogIndex(5), ..RANDOM };
    let config = options.to_raft_config(MemberId(4));
    assert_eq!((config.id, config.applied, config.heartbeat_tick), (4, 5, 3));
    assert_eq!((config.election_tick, config.min_election_tick()), (7, 7));
    assert_eq!(config.max_election_tick(), 14);
    assert!(config.check_quorum && config.pre_vote && !config.batch_append);
    assert_eq!(config.read_only_option, ReadOnlyOption::Safe);
    assert_eq!((config.max_size_per_msg, config.max_inflight_msgs), (1 << 20, 256));
    assert_eq!(config.max_uncommitted_size, 64 << 20);
    assert_eq!(config.max_committed_size_per_ready, 16 << 20);

    let exact = Options { election_ticks_exact: Some(12), ..options }.to_raft_config(MemberId(4));
    assert_eq!((exact.min_election_tick(), exact.max_election_tick()), (12, 13));
}

#[test]
fn a_member_that_has_just_started_campaigns_after_two_ticks() {
    assert_eq!(Member::new(2, 3, &OPTIONS).ticks_until_campaign(), Some(ELECTION_TICKS));

    let mut started = Member::new(2, 3, &OPTIONS);
    started.core.advance_election();
    assert_eq!(started.ticks_until_campaign(), Some(2));
}

#[test]
fn the_voters_campaign_one_after_the_other_once_their_leader_has_exited() {
    let leader = 2;
    let ticks = [1, 3, 4, 5].map(|id| {
        let mut follower = Member::new(id, 5, &RANDOM);
        follower.receive(message(MsgHeartbeat, leader, id, 2));
        follower.core.node.raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1);
        assert!(follower.core.on_gone(MemberId(leader)));
        follower.ticks_until_campaign().unwrap()
    });
    assert_eq!(ticks, [2, 3, 4, 5]);
    assert!(!Cluster::new(3).core(1).on_gone(MemberId(1)), "a leader does not replace itself");
}

#[test]
fn the_role_follows_the_election_and_the_first_commit_of_the_term() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    let first = Role { term: Term(1), commit: LogIndex(1), last: LogIndex(1), ..Role::default() };
    assert_eq!(follower.core.role(), first);

    follower.receive(append(2, (1, 1), &[2], 1));
    let led = Role { term: Term(2), leader: Some(MemberId(1)), last: LogIndex(2), ..first };
    assert_eq!(follower.core.role(), led);
    assert_eq!(follower.core.last(), (LogIndex(2), Term(2)));
    assert!(!follower.core.is_term_committed());

    follower.receive(append(2, (2, 2), &[], 2));
    let committed = Role { commit: LogIndex(2), ..led };
    assert_eq!(follower.core.role(), committed);
    assert!(follower.core.is_term_committed());
    let leading = Role { is_leader: true, commits_own_term: true, ..committed };
    assert_eq!(Cluster::new(3).core(1).role(), leading);
}

#[test]
fn a_leader_drops_proposals_while_it_transfers_leadership() {
    let mut cluster = Cluster::new(3);
    assert!(!cluster.core(1).is_transferring());
    assert!(!cluster.core(1).propose_entries(Vec::new()));

    cluster.core(1).transfer_leader(MemberId(3));
    assert!(cluster.core(1).is_transferring());
    assert!(!cluster.core(1).propose(vec![1]));

    cluster.settle();
    assert_eq!(cluster.core(1).role().leader, Some(MemberId(3)));
    assert_eq!((cluster.core(1).successor(), cluster.core(1).matched()), (None, None));
}

#[test]
fn a_followers_read_gets_the_leaders_commit_index_without_heartbeats() {
    let mut cluster = Cluster::new(3);
    cluster.propose(b"a");
    cluster.core(2).read_index(8);
    let request = cluster.member(2).work().remove(0);

    let entries = request.entries.clone();
    let response = Message { index: 3, entries, ..message(MsgReadIndexResp, 1, 2, 2) };
    assert_eq!(cluster.member(1).receive(request), std::slice::from_ref(&response));
    cluster.core(2).step(response);
    assert_eq!(cluster.core(2).turn().reads, [ReadReady { round: 8, index: LogIndex(3) }]);
}

#[test]
fn only_a_context_of_three_numbers_is_kats_own() {
    let context = [1_u64, 2, 3, 4].map(u64::to_be_bytes).concat();
    assert_eq!(parse_read_index_context(&context[..24]), Some(((1, 2), 3)));
    for length in [8, 16, 25, 32] {
        assert_eq!(parse_read_index_context(&context[..length]), None, "{length} bytes");
    }
}

#[test]
fn a_message_for_another_member_or_from_a_former_cluster_is_dropped() {
    let mut follower = Member::new(2, 3, &OPTIONS);
    assert_eq!(follower.receive(message(MsgHeartbeat, 1, 3, 2)), []);
    assert_eq!(follower.receive(message(MsgSnapshot, 1, 2, 2)), []);
    assert_eq!(follower.core.role().term, Term(1));

    let mut forced = Cluster::new(1);
    assert_eq!(forced.member(1).receive(message(MsgHeartbeat, 2, 1, 9)), []);
    assert!(forced.core(1).role().is_leader);
}

#[test]
fn a_member_takes_one_snapshot_at_a_time_and_does_not_campaign_meanwhile() {
    let snapshot = |to, index| {
        let members = peer::ConfState { voters: vec![1, 2, 3], ..<_>::default() };
        let metadata = peer::SnapshotMetadata { conf_state: Some(members), index, term: 2 };
        let snapshot = peer::Snapshot { metadata: Some(metadata), ..<_>::default() };
        Message { snapshot: Some(Box::new(snapshot)), ..message(MsgSnapshot, 1, to, 3) }
    };
    let mut follower = Member::new(2, 3, &OPTIONS);
    assert!(!follower.core.restore(snapshot(3, 20), 5));
    assert!(follower.core.restore(snapshot(2, 20), 5), "the snapshot may be of an earlier term");
    assert!(!follower.core.restore(snapshot(2, 30), 6));

    (0..2 * ELECTION_TICKS).for_each(|_| follower.core.tick());
    follower.core.step(message(peer::MessageType::MsgTimeoutNow, 1, 2, 3));
    assert_eq!(follower.core.role().leader, Some(MemberId(1)));

    follower.work();
    assert_eq!(crate::consensus::generation(&*follower.engine).unwrap(), 5);
    assert!(!follower.core.restore(snapshot(2, 10), 6), "it has that entry already");
    assert!(follower.core.restore(snapshot(2, 30), 6));
}

#[test]
fn a_distant_follower_campaigns_one_election_timeout_later() {
    let mut cluster = Cluster::new(3);
    cluster.core(3).set_placement(Placement { is_distant: true, ..Placement::default() });
    let ticks = [2, 3].map(|id| cluster.member(id).ticks_until_campaign());
    assert_eq!(ticks, [Some(ELECTION_TICKS), Some(2 * ELECTION_TICKS)]);
}

#[test]
fn a_well_placed_voter_is_the_successor_while_it_keeps_up() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.core(1).successor(), Some(MemberId(3)));
    let best_successors = vec![MemberId(2)];
    cluster.core(1).set_placement(Placement { best_successors, is_distant: false });
    assert_eq!(cluster.core(1).successor(), Some(MemberId(2)));

    // It restarts while nothing is written.
    cluster.core(1).on_unreachable(MemberId(2));
    cluster.tick(1, 1);
    assert_eq!(cluster.core(1).successor(), Some(MemberId(2)));

    cluster.isolated = vec![2];
    cluster.propose(b"a");
    cluster.tick(1, 2 * ELECTION_TICKS);
    assert!(!cluster.core(1).keeps_up(MemberId(2)) && cluster.core(1).keeps_up(MemberId(3)));
    assert_eq!(cluster.core(1).successor(), Some(MemberId(3)));
}
