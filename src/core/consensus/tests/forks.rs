//! Each row of the table in `forks.rs`, and the cases next to it that prove nothing.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::cluster::{Cluster, Member, OPTIONS, append, message};
use crate::consensus::held_by_sender;
use crate::engine::Panic;
use kat_proto::kat::peer::Message;
use kat_proto::kat::peer::MessageType::{
    MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse,
};

/// Returns a follower with the entries 2 to 6 of term 2, which has committed up to 4.
fn follower() -> Member {
    let mut follower = Member::new(2, 3, &OPTIONS);
    follower.receive(append(2, (1, 1), &[2; 5], 4));
    follower
}

fn refusal(term: u64) -> Message {
    Message { index: 4, reject: true, ..message(MsgHeartbeatResponse, 2, 1, term) }
}

#[test]
fn a_leader_crashes_only_if_a_member_of_its_term_has_more_than_its_log() {
    let crash = |receiver, from, term, index| {
        let mut cluster = Cluster::new(3);
        let response = Message { index, ..message(MsgAppendResponse, from, receiver, term) };
        let outcome = catch_unwind(AssertUnwindSafe(|| cluster.core(receiver).step(response)));
        outcome.err().map(|panic| Panic::of(&*panic).text)
    };
    assert!(crash(1, 2, 2, 3).unwrap().starts_with("the leader has lost entries"));
    assert_eq!(crash(1, 2, 2, 2), None);
    assert_eq!(crash(1, 2, 1, 3), None, "an earlier term");
    assert_eq!(crash(1, 9, 2, 3), None, "no member");
    assert_eq!(crash(3, 2, 2, 3), None, "no leader");
}

#[test]
fn only_an_acknowledgement_or_a_refusal_says_what_its_sender_holds() {
    let held =
        |kind, reject| held_by_sender(&Message { index: 5, reject, ..message(kind, 2, 1, 2) });
    assert_eq!([held(MsgAppendResponse, false), held(MsgHeartbeatResponse, true)], [5, 5]);
    assert_eq!([held(MsgAppendResponse, true), held(MsgHeartbeatResponse, false)], [0, 0]);
    assert_eq!(held(MsgAppend, false), 0);
}

#[test]
fn only_an_append_that_contradicts_a_committed_entry_is_a_fork() {
    for (after, terms, is_fork) in [
        ((3, 2), &[3][..], true),
        ((4, 3), &[], true),
        ((2, 2), &[3], true),
        ((3, 1), &[1], true),
        ((2, 2), &[2], false),
        ((3, 2), &[2, 3], false),
        ((4, 2), &[3], false),
        ((5, 3), &[3], false),
    ] {
        let mut follower = follower();
        let sent = follower.receive(append(3, after, terms, 0));
        assert_eq!(follower.core.has_diverged_from_leader(), is_fork, "{after:?} {terms:?}");
        assert_eq!(sent == [refusal(3)], is_fork, "{after:?} {terms:?}: {sent:?}");
    }
}

#[test]
fn a_deposed_leader_proves_no_fork() {
    let mut follower = follower();
    follower.receive(message(MsgHeartbeat, 3, 2, 4));
    follower.receive(append(3, (3, 2), &[3], 0));
    assert!(!follower.core.has_diverged_from_leader());
}

#[test]
fn a_fork_lasts_until_an_append_matches_the_committed_entries() {
    let mut follower = follower();
    follower.receive(append(3, (3, 2), &[3], 0));
    assert_eq!(follower.receive(message(MsgHeartbeat, 1, 2, 3)), [refusal(3)]);
    assert_eq!(follower.receive(append(3, (2, 2), &[], 0)), [], "one refusal is enough");
    assert_eq!(follower.receive(append(3, (4, 3), &[], 0)), []);

    // raft compares an append after the commit index, so the leader probes further back.
    let probe = follower.receive(append(3, (5, 3), &[], 0));
    assert!(probe[0].r#type() == MsgAppendResponse && probe[0].reject);
    assert!(follower.core.has_diverged_from_leader());

    let accepted = follower.receive(append(4, (5, 2), &[4], 0));
    assert_eq!((accepted[0].index, accepted[0].reject), (6, false));
    assert!(!follower.core.has_diverged_from_leader());
}
