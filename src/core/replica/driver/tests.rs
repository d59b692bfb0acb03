//! Tests of the driver, on a member without threads.

use std::ops::ControlFlow;

use futures::FutureExt as _;

use super::*;
use crate::consensus::persist;
use crate::engine::{Engine as _, Family, Generations as _};
use crate::replica::stepped::Stepped;
use crate::replica::tests::{Disk, Pushed, count, follow, options, put, submit};
use crate::replica::{Clock as _, GENESIS, MemberParts, Options, Timings, WatchedPart, open};
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log::command::Request;
use kat_proto::kat::log::{Accounts, MemberAdd, MemberRemove, accounts};
use kat_proto::kat::peer::{Message, MessageType};

#[test]
fn a_request_that_its_caller_gave_up_without_a_leader_is_never_carried_out() {
    let mut member = Stepped::of(3);
    let replica = member.replica();
    let given_up = submit(&replica, put("given up", 1));
    let waits = submit(&replica, put("waits", 1));
    member.work(Vec::new());
    drop(given_up);
    member.lead();
    assert!(waits.now_or_never().is_some_and(|outcome| outcome.unwrap().is_ok()));
    assert_eq!((count(&replica), replica.pending()), (1, 0));
}

#[test]
fn the_first_election_timeout_may_be_short() {
    for (advances_election, expected) in [(true, 2), (false, 10)] {
        let options = Options { advances_election, election_ticks_exact: Some(10), ..options() };
        let mut member = Stepped::with(3, &options);
        let mut ticks_until_campaign = || {
            (1..100).find(|_| {
                member.clock.push(options.timings.heartbeat);
                !member.work(Vec::new()).is_empty()
            })
        };
        assert_eq!(ticks_until_campaign(), Some(expected));
        assert_eq!(ticks_until_campaign(), Some(10));
    }
}

#[test]
fn leases_with_many_keys_end_one_after_another() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    for (lease, keys) in [(1, 10_000), (2, 1), (3, 0)] {
        let grant = pb::LeaseGrantRequest { ttl: 60, id: lease };
        drop(submit(&replica, Request::LeaseGrant(grant)));
        let put = |at| {
            let put =
                pb::PutRequest { key: format!("{lease}/{at}").into(), lease, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let success = (0..keys).map(put).collect();
        drop(submit(&replica, Request::Txn(pb::TxnRequest { success, ..Default::default() })));
    }
    member.work(Vec::new());
    assert_eq!(count(&replica), 10_001);
    // The first one has as many keys as an entry takes, and no other follows before it.
    member.applies = false;
    member.clock.run(&replica, Duration::from_secs(61));
    for _ in 0..3 {
        member.work(Vec::new());
    }
    assert_eq!(member.committed.len(), 1);
    member.parts.applier.turn(std::mem::take(&mut member.committed));
    assert_eq!((replica.lease_count(), count(&replica)), (2, 1));
    // The others go together, without a pause.
    member.work(Vec::new());
    assert_eq!(member.committed.len(), 1);
    member.applies = true;
    member.work(Vec::new());
    assert_eq!((replica.lease_count(), count(&replica)), (0, 0));
}

#[test]
fn a_crowd_of_leases_outlives_a_pause_and_then_ends_without_delay() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    for id in 1..=2200 {
        drop(submit(&replica, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id })));
    }
    member.work(Vec::new());
    member.clock.push(Duration::from_secs(3600));
    member.work(Vec::new());
    assert_eq!(replica.lease_count(), 2200);
    member.clock.run(&replica, Duration::from_secs(6));
    member.work(Vec::new());
    assert_eq!(replica.lease_count(), 0);
}

#[test]
fn the_log_is_cut_a_flush_behind_what_is_durable() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    let first_kept = |disk: &Disk| {
        let mut first = None;
        disk.log.scan(Family(0), &[], None, &mut |key, _| {
            first = Some(u64::from_be_bytes(key.try_into().unwrap()));
            ControlFlow::Break(())
        });
        first.unwrap()
    };
    let mut durable = Vec::new();
    for round in 0..3 {
        for at in 0..10 {
            drop(submit(&replica, put(&format!("{round}/{at}"), 10)));
            member.work(Vec::new());
        }
        member.disk.states.open(0).unwrap().flush();
        durable.push(replica.reader().applied());
        member.work(vec![Input::Durable(replica.reader().applied(), u64::MAX)]);
        let cut = durable.len().checked_sub(2).map_or(GENESIS.0, |at| durable[at]);
        assert_eq!(LogIndex(first_kept(&member.disk)), LogIndex(cut.0 + 1), "round {round}");
    }
    // What is kept is enough for a restart.
    member.disk.crash();
    let parts = open(member.disk.engines(), Arc::new(Pushed::default()), &options()).unwrap();
    assert_eq!(count(&parts.replica), 30);
}

#[test]
fn a_read_waits_for_the_applier_if_there_is_a_learner() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    let is_readable = || replica.linearize().now_or_never().is_some();
    assert!(is_readable(), "only this member can have answered");
    let learner = pb::Member { id: 2, is_learner: true, ..pb::Member::default() };
    let add = MemberAdd { member: Some(learner), learners_max: 1, replaces: 0 };
    let added = replica.submit_change(&store::Caller::default(), Request::MemberAdd(add)).unwrap();
    member.work(Vec::new());
    assert!(added.now_or_never().is_some_and(|added| added.unwrap().is_ok()));
    drop(submit(&replica, put("b", 1)));
    member.applies = false;
    member.work(Vec::new());
    assert!(!is_readable(), "the learner may have applied the write before this member");
}

#[test]
fn a_follower_whose_disk_stands_still_takes_a_bounded_number_of_appends() {
    for (bytes, appends) in [(1 << 20, 200), (1, 200_000)] {
        let mut member = Stepped::of(3);
        let data = bytes::Bytes::from(vec![0; bytes]);
        let append = |before: u64| {
            let data = data.clone();
            let entry = peer::Entry { term: 2, index: before + 1, data, ..Default::default() };
            let log_term = if before == GENESIS.0.0 { GENESIS.1.0 } else { 2 };
            let kind = MessageType::MsgAppend.into();
            let entries = vec![entry];
            let head = Message { r#type: kind, from: 2, to: 1, term: 2, ..Message::default() };
            vec![Input::Message(Message { index: before, log_term, entries, ..head })]
        };
        let mut writes = Vec::new();
        for before in (GENESIS.0.0..).take(appends) {
            writes.extend(member.parts.driver.turn(append(before), Duration::ZERO).writes);
        }
        assert!(writes.len() < appends / 2, "{} appends of {bytes} bytes wait", writes.len());
        // The disk goes on, and the raft leader sends the rest again.
        let last = member.replica().status().last.0;
        member.work(vec![Input::Persisted(persist(&*member.disk.log, writes))]);
        let acknowledged: Vec<_> = member.work(append(last)).iter().map(|it| it.index).collect();
        assert_eq!(acknowledged, [last + 1]);
    }
}

/// The ticks after which a stall is reported, with the timings of these tests.
const REPORTED: usize = 160;

fn asked_to_lead(sent: &[Message]) -> Vec<u64> {
    sent.iter().filter(|it| it.r#type() == MessageType::MsgTimeoutNow).map(|it| it.to).collect()
}

#[test]
fn a_stuck_leader_asks_two_voters_to_lead_and_then_steps_down() {
    let mut member = Stepped::stuck_leader();
    assert!(asked_to_lead(&member.pass(14, follow)).is_empty());
    assert_eq!(asked_to_lead(&member.pass(14, follow)), [3, 2]);
    assert!(!member.replica().status().is_leader);
    assert!(member.pass(30, |_| None).is_empty(), "it leaves the election to the others");
    assert!(!member.pass(25, |_| None).is_empty(), "but not for ever");
}

#[test]
fn a_stuck_leader_stays_unless_a_majority_is_well() {
    let slow = |message: &Message| {
        let reject = message.to == 3 && message.r#type() == MessageType::MsgHeartbeat;
        follow(message).map(|answer| Message { reject, ..answer })
    };
    let mut member = Stepped::stuck_leader();
    assert!(asked_to_lead(&member.pass(REPORTED, slow)).is_empty());
    assert!(member.replica().status().is_leader);
    assert_eq!(member.stalled_part(), Some(WatchedPart::Store));
    assert_eq!(member.parts.driver.core.successor(), Some(MemberId(2)));
    member.applies = true;
    member.pass(1, slow);
    assert_eq!(member.stalled_part(), None);
}

#[test]
fn a_stuck_follower_says_so_and_refuses_to_lead() {
    let mut member = Stepped::stuck_leader();
    member.pass(30, follow);
    let term = member.replica().status().term.0 + 1;
    let mut answers = |kind: MessageType| {
        let message = Message { r#type: kind.into(), from: 2, to: 1, term, ..Message::default() };
        member.work(vec![Input::Message(message)]).iter().map(|it| it.reject).collect::<Vec<_>>()
    };
    assert_eq!(answers(MessageType::MsgHeartbeat), [true]);
    assert!(answers(MessageType::MsgTimeoutNow).is_empty());
}

#[test]
fn a_read_of_the_log_that_never_returns_is_a_stall() {
    let mut member = Stepped::of(3);
    let without_third = |message: &Message| follow(message).filter(|_| message.to != 3);
    member.pass(30, without_third);
    // More than the log keeps in memory. No test runs the reads that a turn asks for.
    for _ in 0..6 {
        drop(submit(&member.replica(), put("a", 1 << 20)));
        member.pass(1, without_third);
    }
    assert_eq!(member.stalled_part(), None);
    member.pass(REPORTED, follow);
    assert_eq!(member.stalled_part(), Some(WatchedPart::LogReads));
}

#[test]
fn threads_that_do_not_run_are_stalls_and_an_idle_member_has_none() {
    let mut member = Stepped::of(1);
    let shared = member.replica().shared_state().clone();
    member.pass(REPORTED, follow);
    assert_eq!(member.stalled_part(), None);
    for part in
        [WatchedPart::Flush, WatchedPart::Peers, WatchedPart::Listeners, WatchedPart::Clients]
    {
        let pulse = shared.progress.vitals.watch_for_stall(part);
        member.pass(part.stall_tolerance_factor() * REPORTED * 3 / 4, follow);
        assert_eq!(member.stalled_part(), None);
        member.pass(part.stall_tolerance_factor() * REPORTED / 4, follow);
        assert_eq!(member.stalled_part(), Some(part));
        pulse.report_progress();
        member.pass(1, follow);
        assert_eq!(member.stalled_part(), None);
    }
    let other = shared.progress.vitals.watch_for_stall(WatchedPart::Listeners);
    member.clock.push(Duration::from_secs(60));
    other.report_progress();
    assert_eq!(member.stalled_part(), None, "the whole process was paused");
    other.report_progress();
    other.report_progress();
    assert_eq!(member.stalled_part(), Some(WatchedPart::Driver));
    member.pass(1, follow);
    assert_eq!(member.stalled_part(), None);
}

#[test]
fn a_long_entry_reports_its_steps() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    (0..5000).for_each(|at| drop(submit(&replica, put(&format!("{at}"), 1))));
    member.work(Vec::new());
    let before = replica.reader().apply_progress_counter();
    assert_eq!(
        (count(&replica), replica.reader().apply_progress_counter()),
        (5000, before),
        "a reader makes none"
    );
    let key = vec![0].into();
    let range_end = vec![0].into();
    let all = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    drop(submit(&replica, Request::DeleteRange(all)));
    member.work(Vec::new());
    assert!(replica.reader().apply_progress_counter() >= before + 5);
}

#[test]
fn an_expiry_does_not_end_a_later_lease_with_the_same_id() {
    let grant = |id, ttl| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl });
    for (is_compatible, is_committed) in [(false, false), (false, true), (true, true)] {
        let disk = Disk::of(1);
        let clock = Arc::new(Pushed::default());
        if is_compatible {
            store::stock::begin_compatible(&*disk.states.open(0).unwrap());
        }
        let parts = open(disk.engines(), clock.clone(), &options()).unwrap();
        let mut member = Stepped { disk, clock, parts, applies: true, committed: Vec::new() };
        let replica = member.replica();
        let _first = [7, 8].map(|id| submit(&replica, grant(id, 5)));
        member.work(Vec::new());
        assert_eq!(replica.lease_count(), 2);
        let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 });
        let _second = [revoke, grant(7, 600)].map(|request| submit(&replica, request));
        member.applies = false;
        if is_committed {
            member.work(Vec::new());
        }
        member.clock.run(&replica, Duration::from_secs(6));
        member.work(Vec::new());
        member.applies = true;
        member.work(Vec::new());
        let left: Vec<_> = replica.reader().leases().iter().map(|it| (it.0.0, it.1)).collect();
        assert_eq!(left, [(7, 600)], "compatible: {is_compatible}, committed: {is_committed}");
    }
}

#[test]
fn grants_end_before_a_role_is_too_large_for_a_snapshot() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    let mut change = |change| {
        let request = Request::Accounts(Accounts { change: Some(change) });
        let outcome = replica.submit(&store::Caller::default(), request)?;
        member.work(Vec::new());
        outcome.now_or_never().unwrap().unwrap()
    };
    change(store::AccountChange::RoleAdd(pb::AuthRoleAddRequest { name: "a".into() })).unwrap();
    let refused = (1..10).find_map(|number| {
        let key = vec![number; 2 << 20].into();
        let perm = Some(kat_proto::authpb::Permission { key, ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "a".into(), perm };
        Some((number, change(store::AccountChange::RoleGrantPermission(grant)).err()?))
    });
    assert_eq!(refused, Some((8, crate::replica::Failure::TooLarge)));
}

/// Gives a follower the leader's store, and returns it as the applier gets it.
fn send_store(leader: &Stepped, follower: &mut Stepped) -> RestoredStore {
    let mut stream = Vec::new();
    leader.replica().reader().write_stream(&mut stream).unwrap();
    let r#type = MessageType::MsgSnapshot.into();
    let message = Message { r#type, from: 2, to: 1, term: 9, ..Message::default() };
    let MemberParts { replica, inbox, driver, .. } = &mut follower.parts;
    drop(replica.install(replica.import(message, &*stream).unwrap()));
    let writes = driver.turn(inbox.take_all(), Duration::ZERO).writes;
    let persisted = Input::Persisted(persist(&*follower.disk.log, writes));
    driver.turn(vec![persisted], Duration::ZERO).restored.unwrap()
}

#[test]
fn a_second_snapshot_may_arrive_before_the_first_is_applied() {
    let mut leader = Stepped::of(3);
    let mut follower = Stepped::of(3);
    leader.lead();
    let stores = ["a", "b"].map(|key| {
        drop(submit(&leader.replica(), put(key, 1)));
        leader.pass(2, follow);
        send_store(&leader, &mut follower)
    });
    for (generation, store) in (0..).zip(stores) {
        // The flusher does this at any time.
        follower.disk.states.retain(generation);
        follower.parts.applier.replace(store);
    }
    assert_eq!(follower.replica().status().applied, leader.replica().status().applied);
    follower.disk.crash();
    let parts = open(follower.disk.engines(), follower.clock, &options()).unwrap();
    assert_eq!(count(&parts.replica), 2);
}

#[test]
fn the_wait_for_a_physical_compaction_ends_after_a_snapshot() {
    let mut leader = Stepped::of(3);
    let mut follower = Stepped::of(3);
    leader.lead();
    let compact = pb::CompactionRequest { revision: 1, physical: true };
    drop(submit(&leader.replica(), Request::Compact(compact)));
    leader.pass(2, follow);
    let replica = follower.replica();
    let mut purged = Box::pin(replica.purged(1));
    assert!(purged.as_mut().now_or_never().is_none());
    let store = send_store(&leader, &mut follower);
    follower.parts.applier.replace(store);
    follower.parts.applier.maybe_purge();
    assert!(purged.now_or_never().is_some());
}

#[test]
fn a_former_leader_has_time_to_pass_on_its_proposals_before_it_is_removed() {
    let mut member = Stepped::of(3);
    let replica = member.replica();
    for kind in [MessageType::MsgHeartbeat, MessageType::MsgTimeoutNow] {
        let message = Message { r#type: kind.into(), from: 2, to: 1, term: 2, ..<_>::default() };
        let sent = member.work(vec![Input::Message(message)]);
        member.work(sent.iter().filter_map(follow).map(Input::Message).collect());
    }
    assert!(replica.status().is_leader);
    let remove = Request::MemberRemove(MemberRemove { member: 2 });
    let _waiting = replica.submit_change(&store::Caller::default(), remove).unwrap();
    member.pass(25, follow);
    assert!(!replica.reader().was_removed(MemberId(2)), "half a second has passed");
    member.pass(50, follow);
    assert!(replica.reader().was_removed(MemberId(2)));
}

#[test]
fn a_follower_takes_no_entries_while_its_disk_is_too_full_for_them() {
    let mut member = Stepped::of(3);
    let replica = member.replica();
    let Status { last, term, .. } = replica.status();
    let append = Message {
        r#type: MessageType::MsgAppend.into(),
        from: 2,
        to: replica.identity().member.0,
        term: term.0 + 1,
        index: last.0,
        log_term: term.0,
        entries: vec![peer::Entry { index: last.0 + 1, term: term.0 + 1, ..Default::default() }],
        ..Message::default()
    };
    let lag = &replica.shared_state().progress.flush_lag;
    lag.on_flush_requested(2 << 20, 20 << 20);
    member.work(vec![Input::Message(append.clone())]);
    assert_eq!(replica.status().last, last);

    lag.run_flush(|| {});
    member.work(vec![Input::Message(append)]);
    assert!(last < replica.status().last);
}

#[tokio::test]
async fn only_some_renewals_wait_for_a_slow_applier() {
    let mut member = Stepped::of(1);
    let replica = member.replica();
    let root = || "root".to_owned();
    for change in [
        accounts::Change::UserAdd(pb::AuthUserAddRequest { name: root(), ..Default::default() }),
        accounts::Change::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: root(),
            role: root(),
        }),
        accounts::Change::Enable(pb::AuthEnableRequest {}),
    ] {
        drop(submit(&replica, Request::Accounts(Accounts { change: Some(change) })));
    }
    member.pass(2, follow);
    member.applies = false;
    let apply_slowly = |member: &mut Stepped| {
        member.clock.push(options().timings.heartbeat / 2);
        member.parts.applier.turn(std::mem::take(&mut member.committed));
        drop(submit(&replica, put("a", 1)));
        member.work(Vec::new());
    };

    let mut waits = 0;
    for _ in 0..40 {
        let mut check = Box::pin(replica.may_renew("root", kat_proto::ids::LeaseId(1)));
        let at_once = (&mut check).now_or_never();
        apply_slowly(&mut member);
        waits += u32::from(at_once.is_none());
        assert!(at_once.or_else(|| check.now_or_never()).unwrap().unwrap());
    }
    assert_eq!(waits, 2);
}

/// The steps of a driver whose thread sleeps through ticks.
impl Stepped {
    /// A follower that campaigns after exactly ten silent ticks, and has just heard its leader.
    fn follower() -> Stepped {
        let mut member = Stepped::with(3, &Options { election_ticks_exact: Some(10), ..options() });
        member.hear_leader();
        member
    }

    /// An only member with the default timings.
    fn only_member() -> Stepped {
        let timings = Timings { heartbeat: Duration::from_millis(100), ..options().timings };
        Stepped::with(1, &Options { timings, ..options() })
    }

    fn hear_leader(&mut self) {
        let kind = MessageType::MsgHeartbeat.into();
        let heartbeat = Message { r#type: kind, from: 2, to: 1, term: 5, ..Message::default() };
        self.work(vec![Input::Message(heartbeat)]);
    }

    fn begin_sleep(&mut self) -> Duration {
        self.parts.driver.begin_sleep(self.clock.now())
    }

    /// Sleeps and wakes as the driver's thread does, until the member sends a message. Returns the
    /// ticks and the wake-ups until then.
    fn sleep_until_campaign(&mut self) -> (u128, usize) {
        let mut slept = Duration::ZERO;
        let wake_ups = (1..100).find(|_| {
            let time = self.begin_sleep();
            slept += time;
            self.clock.push(time);
            !self.work(Vec::new()).is_empty()
        });
        (slept.as_nanos().div_ceil(options().timings.heartbeat.as_nanos()), wake_ups.unwrap())
    }
}

#[test]
fn a_sleeping_follower_campaigns_at_the_same_tick_as_a_waking_one() {
    assert_eq!(Stepped::follower().sleep_until_campaign(), (10, 6));
}

#[test]
fn deferred_ticks_do_not_count_against_a_later_heartbeat() {
    let mut member = Stepped::follower();
    member.begin_sleep();
    member.clock.push(4 * options().timings.heartbeat);
    member.hear_leader();
    assert!(!member.parts.driver.must_interrupt_sleep());
    assert_eq!(member.sleep_until_campaign().0, 10);
}

#[test]
fn a_suspend_during_the_sleep_causes_no_campaign() {
    let mut member = Stepped::follower();
    member.begin_sleep();
    member.clock.push(Duration::from_secs(3600));
    assert_eq!(member.work(Vec::new()), []);
}

#[test]
fn the_exit_of_the_leader_interrupts_the_sleep() {
    let mut member = Stepped::follower();
    assert!(member.begin_sleep() > 4 * options().timings.heartbeat);
    member.work(vec![Input::Gone(MemberId(2))]);
    assert!(member.parts.driver.must_interrupt_sleep());
    assert!(member.begin_sleep() <= options().timings.heartbeat);
}

#[test]
fn a_leader_of_others_wakes_for_each_tick() {
    let mut member = Stepped::of(3);
    member.lead();
    assert!(member.begin_sleep() <= options().timings.heartbeat);
}

#[test]
fn an_only_member_wakes_for_each_tick_while_it_applies_an_entry() {
    let mut member = Stepped::only_member();
    assert!(member.begin_sleep() > Duration::from_millis(400));
    member.applies = false;
    drop(submit(&member.replica(), put("a", 1)));
    member.work(Vec::new());
    assert!(member.begin_sleep() <= Duration::from_millis(100));
}

#[test]
fn leases_age_while_an_only_member_sleeps_but_not_while_it_is_paused() {
    let mut member = Stepped::only_member();
    let replica = member.replica();
    drop(submit(&replica, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 15, id: 1 })));
    member.work(Vec::new());
    member.begin_sleep();
    member.clock.push(Duration::from_secs(3600));
    member.work(Vec::new());

    let resumed = member.clock.now();
    let wake_ups = (1..200).find(|_| {
        // The thread wakes late, and a client's call is the first to read the clock.
        let time = member.begin_sleep() + Duration::from_millis(30);
        member.clock.push(time);
        replica.shared_state().lessor.peek_expired_leases(member.clock.now(), 1);
        member.work(Vec::new());
        replica.lease_count() == 0
    });
    // The member wakes twice a second, and for each tick in the lease's last five seconds.
    assert!(wake_ups.is_some_and(|count| (60..=80).contains(&count)), "{wake_ups:?}");
    let aged = member.clock.now() - resumed;
    assert!((14..16).contains(&aged.as_secs()), "{aged:?}");
}

#[tokio::test]
async fn an_idle_runtime_is_no_stall_while_it_answers_probes() {
    let mut member = Stepped::of(1);
    let mut pulse = Box::pin(member.replica().pulse(WatchedPart::Peers));
    for _ in 0..2 * REPORTED {
        member.pass(1, follow);
        assert_eq!(tokio::task::unconstrained(&mut pulse).now_or_never(), None);
    }
    assert_eq!(member.stalled_part(), None);
    member.pass(REPORTED, follow);
    assert_eq!(member.stalled_part(), Some(WatchedPart::Peers));
}
