//! A member that makes no progress gives up leadership, and campaigns late.

use super::cluster::{Cluster, ELECTION_TICKS, Member, OPTIONS, append, message, receivers};
use crate::consensus::StallLevel::{self, Slow, Stuck, Well};
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::MessageType::{MsgHeartbeat, MsgTimeoutNow};

fn follower(level: StallLevel) -> Member {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(message(MsgHeartbeat, 1, 2, 2));
    follower.core.set_stall_level(level);
    follower
}

#[test]
fn a_stalled_follower_says_so_only_in_its_heartbeat_responses() {
    for (level, rejects) in [(Well, false), (Slow, true), (Stuck, true)] {
        let mut follower = follower(level);
        let rejections = |sent: Vec<kat_proto::kat::peer::Message>| sent.iter().any(|it| it.reject);
        assert_eq!(rejections(follower.receive(message(MsgHeartbeat, 1, 2, 2))), rejects);
        assert!(!rejections(follower.receive(append(2, (1, 1), &[2], 1))));
        assert!(follower.core.propose(vec![1]) && !rejections(follower.work()));
    }
}

#[test]
fn a_stuck_follower_campaigns_three_timeouts_late_and_refuses_a_transfer() {
    assert_eq!(follower(Slow).ticks_until_campaign(), Some(ELECTION_TICKS));
    assert_eq!(follower(Stuck).ticks_until_campaign(), Some(4 * ELECTION_TICKS));

    let transfer = message(MsgTimeoutNow, 1, 2, 2);
    assert_eq!(follower(Slow).receive(transfer.clone()).len(), 2);
    assert_eq!(follower(Stuck).receive(transfer), []);
}

#[test]
fn a_stuck_sole_voter_does_not_wait_for_a_better_candidate() {
    let mut voter = Member::new(1, 1, &OPTIONS);
    voter.core.set_stall_level(Stuck);
    voter.tick(ELECTION_TICKS);
    assert!(voter.core.role().is_leader);
}

#[test]
fn a_stuck_leader_tries_two_voters_and_then_steps_down() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.member(1);
    leader.core.set_stall_level(Stuck);

    let mut transfers = Vec::new();
    for tick in 0..ELECTION_TICKS {
        transfers.extend(receivers(&leader.tick(1), MsgTimeoutNow).iter().map(|to| (tick, *to)));
    }
    assert_eq!(transfers, [(0, 3), (ELECTION_TICKS / 2, 2)]);
    assert!(leader.core.role().is_leader);

    leader.tick(1);
    assert!(!leader.core.role().is_leader);
}

#[test]
fn a_stuck_leader_stays_unless_the_healthy_voters_are_a_majority() {
    for (voters, slow, successor) in [(2, 0, 1), (3, 0, 3), (3, 1, 1), (5, 1, 4), (5, 2, 1)] {
        let mut cluster = Cluster::new(voters);
        for id in (1..=voters).rev().take(slow) {
            cluster.core(id).set_stall_level(Slow);
        }
        cluster.tick(1, 1);

        cluster.core(1).set_stall_level(Stuck);
        cluster.tick(1, 2 * ELECTION_TICKS - 1);
        let leader = cluster.core(1).role().leader;
        assert_eq!(leader, Some(MemberId(successor)), "{slow} of {voters} are slow");
    }
}

#[test]
fn a_member_that_recovers_forgets_how_long_it_was_stuck() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.member(1);
    for _ in 0..2 {
        leader.core.set_stall_level(Stuck);
        leader.tick(ELECTION_TICKS / 2 + 1);
        leader.core.set_stall_level(Slow);
        leader.tick(1);
    }
    assert!(leader.core.role().is_leader);
}
