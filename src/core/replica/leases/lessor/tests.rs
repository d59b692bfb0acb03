//! Tests of the lessor, whose clock a test moves.

use super::*;

const EXTEND: Duration = Duration::from_secs(1);

fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A leader since second 100, with leases 1, 2, 3 of 10, 20, 30 seconds.
fn leader() -> Lessor {
    let lessor = Lessor::new(vec![(LeaseId(1), 10, 0), (LeaseId(2), 20, 0), (LeaseId(3), 30, 0)]);
    lessor.promote(s(100), EXTEND);
    lessor
}

#[test]
fn callers_do_not_wait_for_the_leases_of_a_replaced_store() {
    let lessor = Lessor::new(vec![(LeaseId(1), 10, 0)]);
    let end = lessor.end_of(LeaseId(1)).unwrap();
    lessor.replace(Vec::new());
    assert!(end.is_cancelled());
}

fn ids(lessor: &Lessor) -> Vec<i64> {
    lessor.ids().into_iter().map(|id| id.0).collect()
}

fn expired(lessor: &Lessor, now: Duration) -> Vec<i64> {
    lessor.take_expired(now, 10).into_iter().map(|id| id.0).collect()
}

#[test]
fn nothing_expires_before_its_time() {
    let lessor = leader();
    let early = s(111) - Duration::from_nanos(1);
    assert_eq!(expired(&lessor, early), [0_i64; 0]);
    let left = Duration::from_nanos(1);
    assert_eq!(lessor.remaining(LeaseId(1), early), Some(RemainingTtl { granted: 10, left }));
    assert_eq!(expired(&lessor, s(111)), [1]);
    assert_eq!(lessor.remaining(LeaseId(1), s(111)).unwrap().left, Duration::ZERO);
}

#[test]
fn an_expired_lease_is_handed_out_again_until_it_has_ended() {
    let lessor = leader();
    assert_eq!(expired(&lessor, s(111)), [1]);
    assert_eq!(expired(&lessor, s(113)), [0_i64; 0]);
    assert_eq!(expired(&lessor, s(114)), [1]);
    lessor.on_applied(&[LeaseChange::Ended(LeaseId(1))], s(115));
    assert_eq!(expired(&lessor, s(120)), [0_i64; 0]);
    assert_eq!(lessor.remaining(LeaseId(1), s(120)), None);
    assert_eq!(ids(&lessor), [2, 3]);
}

#[test]
fn a_renewal_that_read_the_clock_before_the_expiry_does_not_undo_it() {
    let lessor = leader();
    assert_eq!(expired(&lessor, s(111)), [1]);
    assert_eq!(lessor.renew(LeaseId(1), s(110)), None);
}

#[test]
fn a_lease_whose_time_is_up_cannot_be_renewed() {
    let lessor = leader();
    assert_eq!(lessor.renew(LeaseId(1), s(110)), Some(10));
    assert_eq!(expired(&lessor, s(119)), [0_i64; 0]);
    assert_eq!(lessor.renew(LeaseId(1), s(120)), None);
    assert_eq!(expired(&lessor, s(120)), [1]);
    assert_eq!(lessor.renew(LeaseId(1), s(120)), None);
    assert_eq!(lessor.renew(LeaseId(9), s(120)), None);
}

#[test]
fn callers_learn_when_a_lease_ends() {
    let follower = Lessor::new(vec![(LeaseId(1), 10, 0), (LeaseId(2), 20, 0)]);
    for lessor in [leader(), follower] {
        assert!(lessor.end_of(LeaseId(9)).is_none());
        let ends = [1, 1, 2].map(|id| lessor.end_of(LeaseId(id)).unwrap());
        lessor.on_applied(&[LeaseChange::Ended(LeaseId(1))], s(200));
        assert_eq!(ends.each_ref().map(CancellationToken::is_cancelled), [true, true, false]);
        lessor.demote();
        assert!(ends[2].is_cancelled());
    }
}

#[test]
fn only_a_leader_keeps_time() {
    let lessor = Lessor::new(vec![(LeaseId(1), 10, 0)]);
    lessor.on_applied(&[LeaseChange::Granted(LeaseId(-2), 5)], s(1));
    assert!(!lessor.leads());
    assert_eq!(expired(&lessor, s(1000)), [0_i64; 0]);
    assert_eq!(lessor.renew(LeaseId(1), s(1000)), None);
    let left = s(5);
    let full = Some(RemainingTtl { granted: 5, left });
    assert_eq!(lessor.remaining(LeaseId(-2), s(1000)), full);

    lessor.promote(s(1000), EXTEND);
    assert_eq!(ids(&lessor), [-2, 1]);
    assert_eq!(expired(&lessor, s(1006)), [-2]);
    lessor.demote();
    assert_eq!(expired(&lessor, s(2000)), [0_i64; 0]);

    // When it leads again, even leases that were handed out begin again.
    lessor.promote(s(2000), EXTEND);
    assert_eq!(lessor.renew(LeaseId(-2), s(2005)), Some(5));
    assert_eq!(expired(&lessor, s(2009)), [0_i64; 0]);
    assert_eq!(expired(&lessor, s(2011)), [-2, 1]);
}

#[test]
fn a_new_leader_goes_on_from_the_checkpoint() {
    let lessor = Lessor::new(vec![(LeaseId(1), 600, 60), (LeaseId(2), 600, 0)]);
    lessor.on_applied(&[LeaseChange::Checkpointed(LeaseId(2), 30)], s(0));
    lessor.promote(s(100), EXTEND);
    assert_eq!(ids(&lessor), [2, 1]);
    assert_eq!(expired(&lessor, s(131)), [2]);
    lessor.on_applied(&[LeaseChange::Ended(LeaseId(2))], s(131));
    assert_eq!(expired(&lessor, s(160)), [0_i64; 0]);
    // A renewal gives all that was granted, and a checkpoint of 0 forgets.
    assert_eq!(lessor.renew(LeaseId(1), s(160)), Some(600));
    lessor.on_applied(&[LeaseChange::Checkpointed(LeaseId(1), 0)], s(160));
    lessor.promote(s(200), Duration::ZERO);
    assert_eq!(lessor.remaining(LeaseId(1), s(200)).unwrap().left, s(600));
}

#[test]
fn leases_are_listed_by_expiry() {
    let lessor = leader();
    assert_eq!(ids(&lessor), [1, 2, 3]);
    lessor.renew(LeaseId(1), s(109));
    lessor.on_applied(&[LeaseChange::Granted(LeaseId(4), 11)], s(109));
    lessor.renew(LeaseId(2), s(115));
    assert_eq!(ids(&lessor), [1, 4, 3, 2]);
}

#[test]
fn a_crowd_is_handed_out_in_portions_each_lease_once() {
    let count = 100_000;
    let lessor = Lessor::new((1..=count).map(|id| (LeaseId(id), 5, 0)).collect());
    lessor.promote(s(0), Duration::ZERO);
    let mut handed = BTreeSet::new();
    for _ in 0..100 {
        let portion = lessor.take_expired(s(5), 1000);
        assert_eq!(portion.len(), 1000);
        handed.extend(portion);
    }
    assert_eq!(handed.len(), 100_000);
    assert_eq!(lessor.take_expired(s(7), 1000), []);
    assert_eq!(lessor.take_expired(s(8), 1000).len(), 1000);
}

#[test]
fn the_largest_ttl_is_no_trouble() {
    let lessor = Lessor::new(vec![(LeaseId(1), i64::MAX, 0), (LeaseId(2), -1, -1)]);
    lessor.promote(Duration::MAX, Duration::MAX);
    assert_eq!(lessor.remaining(LeaseId(1), s(0)).unwrap().left, Duration::MAX);
    assert_eq!(lessor.take_expired(s(0), 10), []);
}

#[test]
fn a_short_lease_does_not_wait_for_a_crowd_that_expired_before_it() {
    let lessor = Lessor::new((1..=10_000).map(|id| (LeaseId(id), 30, 0)).collect());
    lessor.promote(s(0), Duration::ZERO);
    lessor.on_applied(&[LeaseChange::Granted(LeaseId(77_777), 5)], s(26));
    assert_eq!(lessor.take_expired(s(30), 2), [LeaseId(1), LeaseId(2)]);
    assert_eq!(lessor.peek_expired_leases(s(31), 2), [LeaseId(77_777), LeaseId(3)]);
    assert_eq!(lessor.take_expired(s(31), 1), [LeaseId(77_777)]);
}

const HEARTBEAT: Duration = Duration::from_millis(100);

/// Ticks from one second until another, as a driver that is not paused.
fn tick(lessor: &Lessor, from: u32, to: u32) {
    (10 * from..=10 * to).for_each(|tick| lessor.on_tick(tick * HEARTBEAT, HEARTBEAT));
}

#[test]
fn a_pause_does_not_count_whichever_call_comes_first_after_it() {
    let calls: [fn(&Lessor); 5] = [
        |lessor| lessor.on_tick(s(900), HEARTBEAT),
        |lessor| assert_eq!(lessor.renew(LeaseId(2), s(900)), Some(20)),
        |lessor| assert!(lessor.take_expired(s(900), 10).is_empty()),
        |lessor| assert!(lessor.remaining(LeaseId(1), s(900)).unwrap().left > s(5)),
        |lessor| lessor.on_applied(&[LeaseChange::Granted(LeaseId(4), 60)], s(900)),
    ];
    for call in calls {
        let lessor = leader();
        tick(&lessor, 100, 105);
        call(&lessor);
        // This caller has read the clock before the pause.
        assert_eq!(lessor.renew(LeaseId(3), s(105)), Some(30));
        assert_eq!(lessor.remaining(LeaseId(3), s(900)).unwrap().left, s(30));
        tick(&lessor, 900, 905);
        assert_eq!(expired(&lessor, s(905)), [0_i64; 0]);
        tick(&lessor, 905, 906);
        assert_eq!(expired(&lessor, s(906)), [1], "the time before the pause counts");
    }
}

#[test]
fn leases_expire_on_a_machine_that_is_always_late() {
    let lessor = leader();
    (100..=220).for_each(|second| lessor.on_tick(s(second), HEARTBEAT));
    assert_eq!(expired(&lessor, s(220)), [1]);
}

#[test]
fn the_time_of_the_former_leader_shortens_only_a_lease_that_is_untouched() {
    let lessor = Lessor::new(vec![(LeaseId(1), 10, 0), (LeaseId(2), 20, 0), (LeaseId(3), 30, 0)]);
    lessor.on_term_changed(Term(1), Term(2));
    // The applier may get further than the first entry of the term before the promotion.
    let granted_again = [LeaseChange::Ended(LeaseId(3)), LeaseChange::Granted(LeaseId(3), 30)];
    lessor.on_applied(&granted_again, s(100));
    lessor.promote(s(100), s(0));
    lessor.renew(LeaseId(2), s(100));

    for left in [4, 9] {
        lessor.shorten_inherited((1..=4).map(|id| (LeaseId(id), s(left))), s(101));
    }
    let expected = [(1, 4), (2, 19), (3, 29)].map(|(id, left)| (LeaseId(id), s(left)));
    assert_eq!(lessor.remaining_times(s(101), 10), expected);

    // The next leader may find a new lease with the id of one that is being revoked.
    assert_eq!(expired(&lessor, s(105)), [1]);
    assert_eq!(lessor.remaining_times(s(105), 1), [(LeaseId(2), s(15))]);
}
