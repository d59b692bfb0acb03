//! What may leave a member before its disk is done, and what other members may not do to it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::*;
use crate::consensus::{FAMILIES, Retention, persist};
use crate::engine::{Cause, Panic};
use crate::engine::{Memory, Options as EngineOptions};
use kat_proto::ids::ClusterId;

const ME: MemberId = MemberId(1);
const OTHER: MemberId = MemberId(2);

/// A member at the beginning of its log.
fn core(voters: &[MemberId], learners: &[MemberId]) -> (Core, Arc<Memory>) {
    let engine = Arc::new(Memory::new(EngineOptions { families: FAMILIES, wal: true }));
    let identity = Identity { cluster: ClusterId(7), member: ME };
    Log::create(&*engine, identity, LogIndex(1), Term(1));
    let mut log = Log::open(engine.clone(), voters, LogIndex(1)).unwrap();
    log.set_members(voters, learners);
    let options = Options {
        election_ticks: 10,
        heartbeat_ticks: 1,
        election_ticks_exact: None,
        applied: LogIndex(1),
        retention: Retention { cut_after: 0, entries: 0 },
    };
    (Core::new(log, &options), engine)
}

fn kinds(messages: &[peer::Message]) -> Vec<peer::MessageType> {
    messages.iter().map(peer::Message::r#type).collect()
}

#[test]
fn a_sole_voter_tells_learners_nothing_before_its_term_is_on_disk() {
    let (mut core, engine) = core(&[ME], &[OTHER]);
    core.campaign();
    core.tick();
    let turn = core.turn();
    assert!(core.role().is_leader);
    assert_eq!(kinds(&turn.messages), []);
    let persisted = persist(&*engine, turn.writes);
    assert!(kinds(&persisted.messages).contains(&peer::MessageType::MsgAppend));
    core.on_persisted(&persisted);
    core.tick();
    assert_eq!(kinds(&core.turn().messages), [peer::MessageType::MsgHeartbeat]);
}

/// A heartbeat of the other member.
fn heartbeat(term: u64, commit: u64) -> peer::Message {
    let kind = peer::MessageType::MsgHeartbeat.into();
    peer::Message { r#type: kind, from: OTHER.0, to: ME.0, term, commit, ..Default::default() }
}

/// Does what there is to do, and applies what is committed.
fn work(core: &mut Core, engine: &Memory) {
    loop {
        let turn = core.turn();
        if turn.writes.is_empty() {
            break;
        }
        core.on_persisted(&persist(engine, turn.writes));
    }
    core.on_applied(core.role().commit);
}

#[test]
fn a_member_that_has_lost_acknowledged_entries_ends() {
    let (mut core, _) = core(&[ME, OTHER], &[]);
    core.step(heartbeat(2, 1));
    let ended = catch_unwind(AssertUnwindSafe(|| core.step(heartbeat(2, 100)))).unwrap_err();
    let text = "tocommit(100) is out of range [lastIndex(1)]. Was the raft log corrupted, \
                truncated, or lost?";
    assert_eq!(Panic::of(&*ended), Cause::EntriesLost.with(text));
}

#[test]
fn a_heartbeat_of_an_earlier_term_commits_nothing() {
    let (mut core, _) = core(&[ME, OTHER], &[]);
    core.step(heartbeat(3, 1));
    core.step(heartbeat(2, 100));
    let role = core.role();
    assert_eq!((role.commit, role.leader), (LogIndex(1), Some(OTHER)));
}

#[test]
fn a_slow_member_reports_its_stall_also_after_a_tick() {
    for (level, is_reported) in [(StallLevel::Well, false), (StallLevel::Slow, true)] {
        let (mut core, engine) = core(&[ME, OTHER], &[]);
        core.step(heartbeat(2, 1));
        work(&mut core, &engine);

        core.set_stall_level(level);
        core.tick();
        core.step(heartbeat(2, 1));
        let messages = core.turn().messages;
        assert_eq!(kinds(&messages), [peer::MessageType::MsgHeartbeatResponse]);
        assert_eq!(messages[0].reject, is_reported);
    }
}

/// Entries of the other member, up to `last`, which are committed up to `commit`.
fn append(from: u64, last: u64, commit: u64) -> peer::Message {
    let entry = |index| peer::Entry { term: 2, index, data: "a".into(), ..Default::default() };
    peer::Message {
        r#type: peer::MessageType::MsgAppend.into(),
        log_term: if from == 2 { 1 } else { 2 },
        index: from - 1,
        entries: (from..=last).map(entry).collect(),
        ..heartbeat(2, commit)
    }
}

#[test]
fn an_append_without_a_term_does_not_fit_behind_the_log() {
    for commit in [0, 1000] {
        let (mut core, engine) = core(&[ME, OTHER], &[]);
        core.step(peer::Message { log_term: 0, ..append(1001, 1000, commit) });
        assert_eq!(persist(&*engine, core.turn().writes).messages, []);
    }
}

/// The whole store of the other member, as of an entry.
fn store(index: u64) -> peer::Message {
    let conf_state = peer::ConfState { voters: vec![ME.0, OTHER.0], ..Default::default() };
    let metadata = peer::SnapshotMetadata { conf_state: Some(conf_state), index, term: 2 };
    let snapshot = peer::Snapshot { metadata: Some(metadata), ..Default::default() };
    let kind = peer::MessageType::MsgSnapshot.into();
    peer::Message { r#type: kind, snapshot: Some(Box::new(snapshot)), ..heartbeat(2, 0) }
}

#[test]
fn a_store_that_a_snapshot_replaces_does_not_cut_the_log() {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    core.step(append(2, 9, 9));
    work(&mut core, &engine);
    assert!(core.restore(store(20), 1));
    core.on_durable(LogIndex(5), u64::MAX);
    core.on_durable(LogIndex(9), u64::MAX);
    work(&mut core, &engine);
    let log = Log::open(engine, &[ME, OTHER], LogIndex(20)).unwrap();
    assert_eq!(log.truncated_index(), 20);
}

#[test]
fn a_store_that_a_snapshot_replaces_does_not_set_the_place_of_the_next_one() {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    core.step(append(2, 9, 9));
    let writes = core.turn().writes;
    core.on_persisted(&persist(&*engine, writes));
    core.turn();
    core.on_applied(LogIndex(5));
    assert!(core.restore(store(20), 1));
    let writes = core.turn().writes;
    core.on_applied(LogIndex(9));
    core.on_persisted(&persist(&*engine, writes));
    let snapshot = core.node.store().snapshot(0, OTHER.0).unwrap();
    assert_eq!(snapshot.get_metadata().index, 20);
}

#[test]
fn a_member_that_is_left_alone_leads_once_its_log_is_on_disk() {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    let change = Change::Leave(OTHER);
    let mut message = append(2, 2, 2);
    message.entries[0].data = change.encode().into();
    message.entries[0].set_type(peer::EntryType::ConfChangeV2);
    core.step(message);
    let writes = core.turn().writes;
    core.on_persisted(&persist(&*engine, writes));
    core.turn();
    core.step(append(3, 3, 2));
    let writes = core.turn().writes;
    core.on_changed(LogIndex(2), true);
    assert!(core.is_sole_voter());
    (0..25).for_each(|_| core.tick());
    assert!(!core.role().is_leader);
    core.on_persisted(&persist(&*engine, writes));
    (0..25).for_each(|_| core.tick());
    assert!(core.role().is_leader);
}

#[test]
fn a_cut_log_still_tells_the_place_of_a_snapshot() {
    let (mut core, engine) = core(&[ME], &[OTHER]);
    core.campaign();
    for _ in 0..8 {
        let turn = core.turn();
        core.on_persisted(&persist(&*engine, turn.writes));
        assert!(core.propose(vec![0]));
    }
    // The flusher reports before the applier does.
    [3, 5].into_iter().for_each(|index| core.on_durable(LogIndex(index), u64::MAX));
    let log = core.node.store();
    assert_eq!(log.truncated_index(), 3);
    assert_eq!(log.snapshot(0, OTHER.0).unwrap().get_metadata().index, 5);
}

#[test]
fn the_log_is_kept_for_a_member_until_it_answers_no_more() {
    let (mut core, engine) = core(&[ME], &[OTHER]);
    core.campaign();
    for _ in 0..8 {
        work(&mut core, &engine);
        assert!(core.propose(vec![0]));
    }
    work(&mut core, &engine);
    let kind = peer::MessageType::MsgHeartbeatResponse.into();
    core.step(peer::Message { r#type: kind, ..heartbeat(core.role().term.0, 0) });
    let cut_after = |core: &mut Core, durable: [u64; 2]| {
        // raft forgets who has answered.
        (0..10).for_each(|_| core.tick());
        durable.into_iter().for_each(|index| core.on_durable(LogIndex(index), u64::MAX));
        work(core, &engine);
        core.node.store().truncated_index()
    };
    assert_eq!(cut_after(&mut core, [3, 4]), 1);
    assert_eq!(cut_after(&mut core, [5, 6]), 5);
}

/// An answer of the other member.
fn answer(core: &Core, kind: peer::MessageType, index: u64, reject: bool) -> peer::Message {
    let term = core.role().term.0;
    peer::Message { r#type: kind.into(), index, reject, ..heartbeat(term, 0) }
}

/// The place of the store that a message brings.
fn snapshot_index(messages: &[peer::Message]) -> Option<u64> {
    let is_snapshot = |it: &&peer::Message| it.r#type() == peer::MessageType::MsgSnapshot;
    let snapshot = messages.iter().find(is_snapshot)?.snapshot.as_ref()?;
    Some(snapshot.metadata.as_ref()?.index)
}

#[test]
fn a_member_that_receives_a_store_from_before_the_cut_gets_a_newer_one() {
    use peer::MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
    let (mut core, engine) = core(&[ME], &[OTHER]);
    core.campaign();
    work(&mut core, &engine);
    core.step(answer(&core, MsgAppendResponse, 1, true));
    assert_eq!(snapshot_index(&core.turn().messages), Some(2));
    for _ in 0..8 {
        assert!(core.propose(vec![0]));
        work(&mut core, &engine);
    }
    let mut sent_after = |durable: u64, free: u64| {
        core.on_durable(LogIndex(durable), free);
        core.step(answer(&core, MsgHeartbeatResponse, 0, false));
        let sent = snapshot_index(&core.turn().messages);
        (core.node.store().truncated_index(), sent)
    };
    sent_after(6, u64::MAX);
    assert_eq!(sent_after(8, u64::MAX), (1, None), "it needs what is behind entry 2");
    assert_eq!(sent_after(9, 0), (8, Some(10)), "the disk is full");
}

#[test]
fn a_member_is_removed_once_the_disk_knows_that_this_is_committed() {
    use peer::MessageType::{MsgAppendResponse, MsgRequestPreVoteResponse, MsgRequestVoteResponse};
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    core.campaign();
    work(&mut core, &engine);
    core.step(peer::Message { term: 2, ..answer(&core, MsgRequestPreVoteResponse, 0, false) });
    work(&mut core, &engine);
    core.step(answer(&core, MsgRequestVoteResponse, 0, false));
    work(&mut core, &engine);
    core.step(answer(&core, MsgAppendResponse, 2, false));
    work(&mut core, &engine);
    assert!(core.role().commits_own_term);
    assert!(core.propose_change(Change::Leave(OTHER), vec![0]));
    work(&mut core, &engine);
    core.step(answer(&core, MsgAppendResponse, 3, false));
    core.tick();
    let turn = core.turn();
    assert_eq!(core.role().commit, LogIndex(3));
    assert!(turn.committed.is_empty(), "it would be answered");
    assert_eq!(kinds(&turn.messages), [], "the other member would end");
    core.on_persisted(&persist(&*engine, turn.writes));
    let committed = core.turn().committed;
    assert!(committed.iter().any(|entry| entry.change == Some(Change::Leave(OTHER))));
    engine.crash();
    let log = Log::open(engine, &[ME, OTHER], LogIndex(1)).unwrap();
    assert_eq!(log.initial_state().unwrap().hard_state.commit, 3);
}

#[test]
fn a_leader_whose_process_has_ended_is_replaced_soon() {
    let third = MemberId(3);
    let (mut core, _) = core(&[ME, OTHER, third], &[]);
    let campaigns_within = |core: &mut Core, ticks| {
        (0..ticks).for_each(|_| core.tick());
        kinds(&core.turn().messages).contains(&peer::MessageType::MsgRequestPreVote)
    };
    core.step(heartbeat(2, 1));
    assert!(!core.on_gone(third));
    assert!(!campaigns_within(&mut core, 5), "another member led");
    assert!(core.on_gone(OTHER));
    core.step(heartbeat(2, 1));
    assert!(!campaigns_within(&mut core, 5), "the leader lives");
    assert!(core.on_gone(OTHER));
    assert!(campaigns_within(&mut core, 2));
}

#[test]
fn leadership_is_not_handed_to_a_member_that_has_just_stopped() {
    use peer::MessageType::{
        MsgHeartbeatResponse, MsgRequestPreVoteResponse, MsgRequestVoteResponse,
    };
    let third = MemberId(3);
    let (mut core, engine) = core(&[ME, OTHER, third], &[]);
    let hear = |core: &mut Core, from: MemberId, kind: peer::MessageType| {
        core.step(peer::Message { r#type: kind.into(), from: from.0, ..heartbeat(2, 0) });
        work(core, &engine);
    };
    core.campaign();
    hear(&mut core, OTHER, MsgRequestPreVoteResponse);
    hear(&mut core, OTHER, MsgRequestVoteResponse);
    hear(&mut core, OTHER, MsgHeartbeatResponse);
    hear(&mut core, third, MsgHeartbeatResponse);
    assert_eq!(core.successor(), Some(third));
    core.on_unreachable(third);
    assert_eq!(core.successor(), Some(OTHER));
    hear(&mut core, third, MsgHeartbeatResponse);
    assert_eq!(core.successor(), Some(third), "it is back");
    (0..10).for_each(|_| core.tick());
    assert_eq!(core.successor(), Some(third), "raft has just begun to count answers anew");
}

/// A leader of these voters and of learner 9, which has committed an entry of its term.
fn leader(voters: u64) -> Core {
    let (mut core, engine) = core(&(1..=voters).map(MemberId).collect::<Vec<_>>(), &[MemberId(9)]);
    core.node.raft.become_candidate();
    core.node.raft.become_leader();
    work(&mut core, &engine);
    for from in 2..=voters {
        let acknowledgement = answer(&core, peer::MessageType::MsgAppendResponse, 2, false);
        core.step(peer::Message { from, ..acknowledgement });
    }
    work(&mut core, &engine);
    core
}

#[test]
fn a_read_needs_no_heartbeats_only_if_its_follower_and_the_leader_are_a_quorum() {
    use peer::MessageType::{MsgHeartbeat, MsgReadIndex, MsgReadIndexResp};
    let entries = vec![peer::Entry { data: vec![7; 24].into(), ..Default::default() }];
    let request = peer::Message { r#type: MsgReadIndex.into(), entries, ..heartbeat(0, 0) };
    let first_reply = |mut core: Core, from| {
        core.step(peer::Message { from, ..request.clone() });
        let replies = kinds(&core.turn().messages);
        replies.into_iter().find(|kind| [MsgHeartbeat, MsgReadIndexResp].contains(kind))
    };
    assert_eq!(first_reply(leader(3), 2), Some(MsgReadIndexResp));
    assert_eq!(first_reply(leader(3), 9), Some(MsgHeartbeat), "a learner has no vote");
    assert_eq!(first_reply(leader(4), 2), Some(MsgHeartbeat));
    let mut changing = leader(3);
    assert!(changing.propose_change(Change::Vote(MemberId(9)), vec![1]));
    assert_eq!(first_reply(changing, 2), Some(MsgHeartbeat));
}

#[test]
fn a_follower_that_has_seen_a_later_term_drops_the_answer_to_its_read() {
    for (term, is_taken) in [(2, true), (3, false)] {
        let (mut core, _) = core(&[ME, OTHER, MemberId(3)], &[]);
        core.step(heartbeat(2, 1));
        core.read_index(1);
        let entries = core.turn().messages.pop().unwrap().entries;
        core.step(peer::Message { from: term, ..heartbeat(term, 1) });
        let kind = peer::MessageType::MsgReadIndexResp.into();
        core.step(peer::Message { r#type: kind, entries, index: 1, ..heartbeat(2, 0) });
        assert_eq!(core.turn().reads.len(), usize::from(is_taken));
    }
}

#[test]
fn a_follower_acknowledges_nothing_to_a_leader_that_lacks_its_committed_entries() {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    core.step(append(2, 5, 5));
    work(&mut core, &engine);
    let mut forked = peer::Message { term: 3, ..append(3, 3, 2) };
    forked.entries[0].term = 3;
    for message in [forked, peer::Message { term: 3, ..append(2, 2, 2) }, heartbeat(3, 0)] {
        core.step(message);
    }
    let turn = core.turn();
    assert!(
        core.has_diverged_from_leader()
            && turn.writes.iter().all(|write| write.messages.is_empty())
    );
    assert_eq!(kinds(&turn.messages), [peer::MessageType::MsgHeartbeatResponse; 2]);
    assert!(turn.messages.iter().all(|it| it.reject && it.index == 5));
    core.step(peer::Message { term: 4, ..append(3, 6, 6) });
    assert!(!core.has_diverged_from_leader(), "this leader has the entries");
}

#[test]
fn a_snapshot_of_a_later_term_than_its_message_is_refused() {
    let (mut core, _) = core(&[ME, OTHER], &[]);
    assert!(!core.restore(peer::Message { term: 1, ..store(20) }, 1));
    assert_eq!(core.last(), (LogIndex(1), Term(1)));
    assert!(core.restore(store(20), 2));
}

#[test]
fn a_member_campaigns_after_a_cut_that_precedes_the_report_of_its_applier() {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    core.step(append(2, 9, 9));
    let writes = core.turn().writes;
    core.on_persisted(&persist(&*engine, writes));
    core.turn();
    [5, 7].into_iter().for_each(|index| core.on_durable(LogIndex(index), u64::MAX));
    assert_eq!(core.node.store().truncated_index(), 5);
    core.campaign();
    assert_eq!(core.node.raft.state, StateRole::PreCandidate);
}

/// A follower whose leader has committed its own removal as entry 2, which is not applied yet.
fn follower_of_removed_leader() -> (Core, Arc<Memory>) {
    let (mut core, engine) = core(&[ME, OTHER], &[]);
    let mut message = append(2, 3, 2);
    message.entries[0].data = Change::Leave(OTHER).encode().into();
    message.entries[0].set_type(peer::EntryType::ConfChangeV2);
    core.step(message);
    work(&mut core, &engine);
    (core, engine)
}

#[test]
fn a_change_that_a_snapshot_has_overtaken_does_not_change_its_members() {
    let (mut core, _) = follower_of_removed_leader();
    assert!(core.restore(store(20), 1));
    core.on_changed(LogIndex(2), true);
    assert!(!core.is_sole_voter());
}

#[test]
fn a_change_that_a_snapshot_has_overtaken_does_not_hold_back_the_applied_index() {
    let (mut core, engine) = follower_of_removed_leader();
    assert!(core.restore(store(20), 1));
    work(&mut core, &engine);

    core.step(append(21, 21, 21));
    work(&mut core, &engine);
    assert_eq!(core.node.raft.raft_log.applied(), 21);
}

#[test]
fn a_new_sole_voter_answers_no_read_before_it_has_committed_in_its_term() {
    let (mut core, engine) = follower_of_removed_leader();
    core.on_changed(LogIndex(2), true);
    core.campaign();
    core.read_index(1);
    let turn = core.turn();
    assert!(core.role().is_leader && turn.reads.is_empty(), "entry 3 may be acknowledged");
    core.on_persisted(&persist(&*engine, turn.writes));
    core.read_index(2);
    assert_eq!(core.turn().reads[0].index, LogIndex(4));
}

/// A leader of two voters that has committed a change as entry 3, which is not applied yet.
fn leader_with(change: Change) -> Core {
    let mut core = leader(2);
    let engine = core.node.store().engine();
    assert!(core.propose_change(change, vec![1]));
    for _ in 0..3 {
        let writes = core.turn().writes;
        core.on_persisted(&persist(&*engine, writes));
        core.step(answer(&core, peer::MessageType::MsgAppendResponse, 3, false));
    }
    assert_eq!(core.role().commit, LogIndex(3));
    core
}

#[test]
fn no_change_is_proposed_before_raft_has_the_members_of_the_last_one() {
    let mut core = leader_with(Change::Vote(MemberId(9)));
    core.on_applied(LogIndex(3));
    assert!(!core.may_change());
    core.on_changed(LogIndex(3), true);
    assert!(core.may_change());
}

#[test]
fn a_removed_leader_answers_no_read() {
    let mut core = leader_with(Change::Leave(ME));
    core.read_index(1);
    core.on_changed(LogIndex(3), true);
    core.read_index(2);
    assert!(core.turn().reads.is_empty());
}

#[test]
fn a_late_heartbeat_response_confirms_no_later_read() {
    let mut core = leader(3);
    core.read_index(1);
    let context = core.turn().messages.pop().unwrap().context;
    let response = answer(&core, peer::MessageType::MsgHeartbeatResponse, 0, false);
    core.step(peer::Message { context: context.clone(), ..response.clone() });
    assert_eq!(core.turn().reads.len(), 1);
    core.read_index(2);
    core.step(peer::Message { context, from: 3, ..response });
    assert!(core.turn().reads.is_empty());
}
