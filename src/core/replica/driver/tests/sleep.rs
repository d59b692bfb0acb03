//! Tests of a driver whose thread sleeps through ticks.

use super::*;
use crate::replica::Timings;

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
