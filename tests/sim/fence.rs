//! An old member decides whether it stops, when it learns that a recovery has replaced its cluster.
//! Its cluster has outages and elections, its process freezes, and the new member restarts.

use std::time::Duration;

use kat_upkeep::fence::{QuorumClock, Replacement};

use crate::rng::Rng;

const STEP: Duration = Duration::from_millis(500);
const ELECTION_MAX: Duration = Duration::from_secs(4);
const OUTAGE_MIN: Duration = Duration::from_secs(6);
/// The whole run is shorter than the time after which a quorum counts as established.
const PERIOD_MAX: Duration = Duration::from_secs(40);

/// The old member, whose clock began at another time than that of the new one.
#[derive(Default)]
struct OldMember {
    clock: QuorumClock,
    now: Duration,
}

impl OldMember {
    fn serve(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now <= end {
            self.clock.on_leader(self.now);
            self.now += STEP;
        }
    }

    /// Serves through some elections.
    fn serve_with_elections(&mut self, rng: &mut Rng) {
        self.serve(STEP);
        for _ in 0..rng.below(3) {
            self.now += rng.time(ELECTION_MAX);
            self.serve(rng.time(PERIOD_MAX));
        }
    }

    /// Has no quorum, or is frozen.
    fn pause(&mut self, rng: &mut Rng) {
        self.now += OUTAGE_MIN + rng.time(PERIOD_MAX);
    }

    fn keeps_serving(&self, replacement: Replacement) -> bool {
        replacement.is_outlasted_by(self.clock.served(self.now))
    }
}

#[test]
fn only_a_quorum_that_has_served_throughout_a_recovery_keeps_serving() {
    let mut rng = Rng::new(crate::seed::seed(1));
    for round in 0..2000 {
        let mut old = OldMember { now: rng.time(PERIOD_MAX), ..OldMember::default() };
        old.serve_with_elections(&mut rng);
        let (is_down_at_recovery, is_down_later) = (rng.chance(300), rng.chance(300));
        if is_down_at_recovery {
            old.pause(&mut rng);
        }

        let recovered = old.now;
        old.now += STEP;
        old.serve_with_elections(&mut rng);
        if is_down_later {
            old.pause(&mut rng);
            if rng.flip() {
                old.serve_with_elections(&mut rng);
            }
        }

        let age = old.now - recovered;
        let uptime = Some(rng.time(age));
        let keeps_serving = old.keeps_serving(Replacement { cluster: 2, age: Some(age), uptime });
        assert_eq!(keeps_serving, !is_down_at_recovery && !is_down_later, "round {round}");
    }
}

#[test]
fn a_forgotten_host_of_an_old_recovery_stops_no_established_cluster() {
    let mut old = OldMember::default();
    old.serve(Duration::from_secs(3600));
    let day = Duration::from_secs(24 * 3600);
    for age in [None, Some(day)] {
        assert!(old.keeps_serving(Replacement { cluster: 2, age, uptime: Some(STEP) }));
        assert!(!old.keeps_serving(Replacement { cluster: 2, age, uptime: Some(day) }));
    }
}

#[test]
fn a_quorum_that_was_established_after_a_recovery_outlasts_a_restart_of_all_hosts() {
    let hours = |count: u64| Duration::from_secs(count * 3600);
    let recovery = |uptime| Replacement { cluster: 2, age: Some(hours(100)), uptime: Some(uptime) };
    assert!(recovery(STEP).is_abandoned_since(hours(1)));
    // The old members were last established before the recovery, or beside the new cluster.
    assert!(!recovery(STEP).is_abandoned_since(hours(101)));
    assert!(!recovery(hours(2)).is_abandoned_since(hours(1)));
}
