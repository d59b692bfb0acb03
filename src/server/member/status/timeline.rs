//! [`StatusHistory`]: the part of a member's status that must be tracked over time.
//!
//! The raft log has a histogram of its fsync times since the member started. The difference between
//! two readings shows whether the disk is slow now. The peers' last reports are kept, because a
//! peer reports nothing once it is down.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::facts::NodeFacts;
use super::histogram::{LatencyHistogram, histogram_delta, p99_seconds};
use kat_core::replica::Replica;
use kat_core::tasks::next_check;

/// How often the member checks whether it has a raft leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of leader checks between two readings of the fsync histogram. `SYNC_READINGS_MAX`
/// readings cover five minutes.
const CHECKS_PER_SYNC_READING: u64 = 15;
const SYNC_READINGS_MAX: usize = 21;

/// The status data that a member tracks over time: fsync times, periods without a leader or without
/// reads, and the peers' last reports.
pub(super) struct StatusHistory {
    started: Instant,
    syncs: Mutex<VecDeque<LatencyHistogram>>,
    /// The time since which there is no raft leader.
    leaderless: Mutex<Option<Instant>>,
    /// The time since which linearizable reads have failed.
    stalled: Mutex<Option<Instant>>,
    /// The peers' last status reports, by member ID.
    others: Mutex<BTreeMap<String, NodeFacts>>,
}

impl Default for StatusHistory {
    fn default() -> StatusHistory {
        StatusHistory {
            started: Instant::now(),
            syncs: Mutex::default(),
            leaderless: Mutex::default(),
            stalled: Mutex::new(Some(Instant::now())),
            others: Mutex::default(),
        }
    }
}

impl StatusHistory {
    /// Periodically records whether the replica has a raft leader, and its fsync times. Never
    /// returns.
    pub(super) async fn track_leader_and_fsyncs(&self, replica: &Replica) {
        for look in 0..=u64::MAX {
            next_check(LEADER_CHECK_INTERVAL).await;
            self.record_has_leader(replica.status().leader.is_some());
            if look.is_multiple_of(CHECKS_PER_SYNC_READING) {
                self.record_sync_times(replica.counters().log_sync_times());
                let members = replica.reader().members();
                let is_member =
                    |id: &String| members.iter().any(|member| format!("{:x}", member.id) == *id);
                self.others.lock().retain(|id, _| is_member(id));
            }
        }
    }

    fn record_has_leader(&self, has_leader: bool) {
        let mut since = self.leaderless.lock();
        *since = if has_leader { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Records the result of a linearizable read.
    pub(super) fn record_read_probe(&self, has_succeeded: bool) {
        let mut since = self.stalled.lock();
        *since = if has_succeeded { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Returns the seconds for which linearizable reads have failed; `None` while they succeed.
    pub(super) fn reads_failing_seconds(&self) -> Option<u64> {
        self.stalled.lock().map(|since| since.elapsed().as_secs())
    }

    fn record_sync_times(&self, syncs: LatencyHistogram) {
        let mut counts = self.syncs.lock();
        counts.push_back(syncs);
        if counts.len() > SYNC_READINGS_MAX {
            counts.pop_front();
        }
    }

    /// Returns the member's uptime, in seconds.
    pub(super) fn uptime_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// Returns the seconds for which there has been no raft leader; `None` while there is one.
    pub(super) fn leaderless_seconds(&self) -> Option<u64> {
        self.leaderless.lock().map(|since| since.elapsed().as_secs())
    }

    /// Stores a peer's latest status report.
    pub(super) fn save_peer_facts(&self, facts: &NodeFacts) {
        self.others.lock().insert(facts.member.clone(), facts.clone());
    }

    /// Forgets a peer's last status report, because the peer runs stock etcd now.
    pub(super) fn forget_peer_facts(&self, member: &str) {
        self.others.lock().remove(member);
    }

    /// Returns a peer's last status report.
    pub(super) fn last_peer_facts(&self, member: &str) -> Option<NodeFacts> {
        self.others.lock().get(member).cloned()
    }

    /// Returns the 99th percentile of fsync times in the last five minutes, in milliseconds, or
    /// since the member started if there were no fsyncs in that period. `now` is the current fsync
    /// histogram.
    pub(super) fn sync_p99_millis(&self, now: &[(f64, u64)]) -> Option<f64> {
        let counts = self.syncs.lock();
        let seconds = counts.front().and_then(|before| p99_seconds(&histogram_delta(now, before)));
        Some(1000.0 * seconds.or_else(|| p99_seconds(now))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(counts: [u64; 4]) -> LatencyHistogram {
        [0.001, 0.002, 0.004, f64::INFINITY].into_iter().zip(counts).collect()
    }

    #[test]
    fn the_percentile_lies_between_the_bounds_of_its_bucket() {
        assert_eq!(p99_seconds(&times([0, 0, 0, 0])), None);
        assert_eq!(p99_seconds(&times([100, 100, 100, 100])), Some(0.001 * 99.0 / 100.0));
        assert_eq!(p99_seconds(&times([0, 98, 100, 100])), Some(0.003));
        assert_eq!(p99_seconds(&times([0, 0, 0, 1])), Some(0.004), "longer than all bounds");
    }

    #[test]
    fn only_the_last_minutes_count_if_there_were_syncs() {
        let timeline = StatusHistory::default();
        assert_eq!(timeline.sync_p99_millis(&times([0, 0, 0, 0])), None);
        timeline.record_sync_times(times([1000, 1000, 1000, 1000]));
        let quick = timeline.sync_p99_millis(&times([1000, 1000, 1000, 1000])).unwrap();
        assert!(quick < 1.0, "{quick}");
        let slow = timeline.sync_p99_millis(&times([1000, 1000, 1010, 1010])).unwrap();
        assert!(slow > 2.0, "{slow}");
        for _ in 0..SYNC_READINGS_MAX {
            timeline.record_sync_times(times([1000, 1000, 1010, 1010]));
        }
        let later = timeline.sync_p99_millis(&times([1010, 1010, 1020, 1020])).unwrap();
        assert!(later <= 1.0, "{later}");
    }

    #[test]
    fn a_missing_leader_is_remembered_until_there_is_one() {
        let timeline = StatusHistory::default();
        timeline.record_has_leader(false);
        timeline.record_has_leader(false);
        assert_eq!(timeline.leaderless_seconds(), Some(0));
        timeline.record_has_leader(true);
        assert_eq!(timeline.leaderless_seconds(), None);
    }
}
