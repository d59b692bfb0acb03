//! [`Timeline`]: what a member remembers for its status, because only time shows it.
//!
//! The raft log counts how long its syncs took since the member started. The difference between
//! two such counts shows whether the disk is slow now. What other members said about themselves
//! is kept, because they say nothing once they are down.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::facts::NodeFacts;
use super::histogram::{Times, percentile, since};
use kat_core::replica::Replica;

/// How often the member looks for a raft leader.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Looks between two counts of the syncs, and how many counts are kept: those of five minutes.
const LOOKS_PER_COUNT: u64 = 15;
const COUNTS_MAX: usize = 21;

/// What a member remembers.
pub(super) struct Timeline {
    started: Instant,
    syncs: Mutex<VecDeque<Times>>,
    /// Since when there is no raft leader.
    leaderless: Mutex<Option<Instant>>,
    /// Since when linearizable reads have failed.
    stalled: Mutex<Option<Instant>>,
    /// What other members said last, by id.
    others: Mutex<BTreeMap<String, NodeFacts>>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            started: Instant::now(),
            syncs: Mutex::default(),
            leaderless: Mutex::default(),
            stalled: Mutex::new(Some(Instant::now())),
            others: Mutex::default(),
        }
    }
}

impl Timeline {
    /// Observes a replica. It never returns.
    pub(super) async fn run(&self, replica: &Replica) {
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for look in 0_u64.. {
            ticks.tick().await;
            self.see_leader(replica.status().leader.is_some());
            if look.is_multiple_of(LOOKS_PER_COUNT) {
                self.count(replica.counters().log_sync_times());
                let members = replica.reader().members();
                let is_member =
                    |id: &String| members.iter().any(|it| format!("{:x}", it.id) == *id);
                self.others.lock().retain(|id, _| is_member(id));
            }
        }
    }

    fn see_leader(&self, has_leader: bool) {
        let mut since = self.leaderless.lock();
        *since = if has_leader { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Records the result of a linearizable read.
    pub(super) fn see_read(&self, has_succeeded: bool) {
        let mut since = self.stalled.lock();
        *since = if has_succeeded { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// For how many seconds linearizable reads have failed.
    pub(super) fn stalled_seconds(&self) -> Option<u64> {
        self.stalled.lock().map(|since| since.elapsed().as_secs())
    }

    fn count(&self, syncs: Times) {
        let mut counts = self.syncs.lock();
        counts.push_back(syncs);
        if counts.len() > COUNTS_MAX {
            counts.pop_front();
        }
    }

    /// For how many seconds the member has run.
    pub(super) fn up_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// For how many seconds there has been no raft leader.
    pub(super) fn leaderless_seconds(&self) -> Option<u64> {
        self.leaderless.lock().map(|since| since.elapsed().as_secs())
    }

    /// Keeps what a member said about itself.
    pub(super) fn keep(&self, facts: &NodeFacts) {
        self.others.lock().insert(facts.member.clone(), facts.clone());
    }

    /// Forgets what a member said, because it runs another program now.
    pub(super) fn forget(&self, member: &str) {
        self.others.lock().remove(member);
    }

    /// What a member said about itself when it last answered.
    pub(super) fn last_facts(&self, member: &str) -> Option<NodeFacts> {
        self.others.lock().get(member).cloned()
    }

    /// In how many milliseconds 99 of 100 syncs were done in the last minutes; if there were
    /// none, since the member started.
    pub(super) fn sync_p99_millis(&self, now: &[(f64, u64)]) -> Option<f64> {
        let counts = self.syncs.lock();
        let seconds = counts.front().and_then(|before| percentile(&since(now, before)));
        Some(1000.0 * seconds.or_else(|| percentile(now))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(counts: [u64; 4]) -> Times {
        [0.001, 0.002, 0.004, f64::INFINITY].into_iter().zip(counts).collect()
    }

    #[test]
    fn the_percentile_lies_between_the_bounds_of_its_bucket() {
        assert_eq!(percentile(&times([0, 0, 0, 0])), None);
        assert_eq!(percentile(&times([100, 100, 100, 100])), Some(0.001 * 99.0 / 100.0));
        assert_eq!(percentile(&times([0, 98, 100, 100])), Some(0.003));
        assert_eq!(percentile(&times([0, 0, 0, 1])), Some(0.004), "longer than all bounds");
    }

    #[test]
    fn only_the_last_minutes_count_if_there_were_syncs() {
        let timeline = Timeline::default();
        assert_eq!(timeline.sync_p99_millis(&times([0, 0, 0, 0])), None);
        timeline.count(times([1000, 1000, 1000, 1000]));
        let quick = timeline.sync_p99_millis(&times([1000, 1000, 1000, 1000])).unwrap();
        assert!(quick < 1.0, "{quick}");
        let slow = timeline.sync_p99_millis(&times([1000, 1000, 1010, 1010])).unwrap();
        assert!(slow > 2.0, "{slow}");
        for _ in 0..COUNTS_MAX {
            timeline.count(times([1000, 1000, 1010, 1010]));
        }
        let later = timeline.sync_p99_millis(&times([1010, 1010, 1020, 1020])).unwrap();
        assert!(later <= 1.0, "{later}");
    }

    #[test]
    fn a_missing_leader_is_remembered_until_there_is_one() {
        let timeline = Timeline::default();
        timeline.see_leader(false);
        timeline.see_leader(false);
        assert_eq!(timeline.leaderless_seconds(), Some(0));
        timeline.see_leader(true);
        assert_eq!(timeline.leaderless_seconds(), None);
    }
}
