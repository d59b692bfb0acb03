//! Changes of the membership, and the leader that removes itself.

use super::cluster::{Cluster, Member, OPTIONS, message, receivers};
use crate::consensus::departure::RemovedLeader;
use crate::consensus::{Change, Role};
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer::Message;
use kat_proto::kat::peer::MessageType::{MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};

#[test]
fn a_learner_leaves_the_voter_sole_but_not_alone() {
    let mut cluster = Cluster::new(1);
    let mut change = |change| {
        assert!(cluster.core(1).propose_change(change, vec![1]));
        cluster.settle();
        (cluster.core(1).is_sole_voter(), cluster.core(1).is_only_member())
    };
    assert_eq!(change(Change::Listen(MemberId(2))), (true, false));
    assert_eq!(change(Change::Leave(MemberId(2))), (true, true));
    assert_eq!(change(Change::Vote(MemberId(2))), (false, false));
}

#[test]
fn a_change_that_the_store_rejects_changes_no_member() {
    let mut cluster = Cluster::new(1);
    let Member { core, engine, .. } = cluster.member(1);
    assert!(core.propose_change(Change::Vote(MemberId(2)), vec![1]));
    for _ in 0..3 {
        let writes = core.turn().writes;
        core.on_persisted(&crate::consensus::persist(&**engine, writes));
    }
    core.on_changed(LogIndex(3), false);
    assert!(core.is_only_member() && core.may_change());
}

#[test]
fn a_follower_forwards_the_index_at_which_it_has_checked_a_change() {
    let change = Change::Listen(MemberId(4));
    let mut leaderless = Member::new(2, 3, &OPTIONS);
    assert!(!leaderless.core.may_change());
    assert!(!leaderless.core.propose_checked_change(change, vec![1], LogIndex(77)));

    let mut cluster = Cluster::new(3);
    assert!(cluster.core(2).may_change());
    assert!(cluster.core(2).propose_checked_change(change, vec![1], LogIndex(77)));
    let forwarded = cluster.member(2).work().remove(0);
    assert_eq!((forwarded.index, Change::forwarded(&forwarded)), (77, vec![(change, vec![1])]));

    // In a leader's append, the same field names the previous entry.
    assert!(cluster.core(1).propose_checked_change(change, vec![1], LogIndex(77)));
    assert!(cluster.member(1).work().iter().all(|append| append.index == 2));
}

#[test]
fn a_follower_forwards_a_proposal_under_its_own_id() {
    let mut cluster = Cluster::new(3);
    assert!(cluster.core(2).propose(b"put".to_vec()));
    assert_eq!(cluster.settle()[0].from, 2);
    assert_eq!(cluster.member(3).applied.last().unwrap().data, "put");
}

#[test]
fn a_removed_leader_steps_down_and_repeats_the_commit_until_it_is_known() {
    let mut cluster = Cluster::new(2);
    assert!(cluster.core(1).propose_change(Change::Leave(MemberId(1)), vec![1]));
    cluster.settle();
    assert!(!cluster.core(1).role().is_leader);

    assert_eq!(receivers(&cluster.member(1).tick(2), MsgHeartbeat), [2, 2]);
    cluster.core(1).step(Message { commit: 3, ..message(MsgHeartbeatResponse, 2, 1, 2) });
    assert_eq!(cluster.member(1).tick(1), []);
}

#[test]
fn a_removed_leader_notifies_only_the_members_that_have_its_removal() {
    let role = Role { term: Term(4), commit: LogIndex(9), ..Role::default() };
    let matched = [(2, 9), (3, 10), (4, 8)].map(|(id, index)| (MemberId(id), LogIndex(index)));
    let mut removed = RemovedLeader::new(MemberId(1), role, &matched);
    let heartbeat = |to| Message { commit: 9, ..message(MsgHeartbeat, 1, to, 4) };

    removed.on_message(&Message { commit: 8, ..message(MsgHeartbeatResponse, 2, 1, 4) });
    removed.on_message(&Message { commit: 9, ..message(MsgAppendResponse, 2, 1, 4) });
    assert_eq!(removed.commit_heartbeats(role), [heartbeat(2), heartbeat(3)]);
    removed.on_message(&Message { commit: 9, ..message(MsgHeartbeatResponse, 2, 1, 4) });
    assert_eq!(removed.commit_heartbeats(role), [heartbeat(3)]);

    assert_eq!(removed.commit_heartbeats(Role { term: Term(5), ..role }), []);
    assert_eq!(removed.commit_heartbeats(Role { leader: Some(MemberId(2)), ..role }), []);
}
