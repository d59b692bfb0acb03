//! [`Memory`]: what a node remembers for its status, because only time shows it.
//!
//! The raft log counts how long its syncs took since the node started. The difference between
//! two such counts shows whether the disk is slow now. What other members said about themselves
//! is kept, because they say nothing once they are down.
//!
//! The periodic tasks of the node note their [`Findings`] here. Other members ask for them on the
//! thread that carries the messages of raft: it must not wait for a disk that does not answer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::facts::AuthorityFacts;
use super::facts::{Backup, DiskSpace, LargePrefix, NodeFacts};
use super::node::NodeContext;
use super::sync_times::{SyncTimes, percentile, since};

/// How often the node looks for a raft leader.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Looks between two counts of the syncs, and how many counts are kept: those of five minutes.
const LOOKS_PER_COUNT: u64 = 15;
const COUNTS_MAX: usize = 21;

/// What the periodic tasks of a node have found last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The summary of the last status, unless that was OK.
    pub(crate) complaint: Option<String>,
    /// The node on which the cluster was replaced, once that is known.
    pub(crate) replaced_by: Option<String>,
    /// The disk that holds the store.
    pub(crate) disk: Option<DiskSpace>,
    /// The live keys that take the most space, and the history, while the store is nearly full.
    pub(crate) large_prefixes: Vec<LargePrefix>,
    pub(crate) history: Option<LargePrefix>,
    /// The newest backup of this node.
    pub(crate) backup: Option<Backup>,
    /// When a backup last had all that the store has.
    pub(crate) backed_up: Option<Timestamp>,
    /// The size of the largest snapshot for which the disk has space.
    pub(crate) snapshot_room_bytes: Option<u64>,
    /// When the node's certificate expires.
    pub(crate) certificate_ends: Option<Timestamp>,
    /// The state of its CA.
    pub(crate) authority: AuthorityFacts,
}

/// What a node remembers.
pub(crate) struct Memory {
    started: Instant,
    syncs: Mutex<VecDeque<SyncTimes>>,
    /// Since when there is no raft leader.
    leaderless: Mutex<Option<Instant>>,
    /// Since when linearizable reads have failed.
    stalled: Mutex<Option<Instant>>,
    /// What other members said last, by id.
    others: Mutex<BTreeMap<String, NodeFacts>>,
    findings: Mutex<Findings>,
}

/// Fills the memory of a node. It never returns.
pub(crate) async fn run(local: &NodeContext) {
    let memory = &local.memory;
    let mut ticks = interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for look in 0_u64.. {
        ticks.tick().await;
        memory.see_leader(local.replica.status().leader.is_some());
        if look.is_multiple_of(LOOKS_PER_COUNT) {
            memory.count(local.replica.counters().log_sync_times());
            let members = local.replica.reader().members();
            let is_member = |id: &String| members.iter().any(|it| format!("{:x}", it.id) == *id);
            memory.others.lock().retain(|id, _| is_member(id));
        }
    }
}

impl Default for Memory {
    fn default() -> Memory {
        Memory {
            started: Instant::now(),
            syncs: Mutex::default(),
            leaderless: Mutex::default(),
            stalled: Mutex::new(Some(Instant::now())),
            others: Mutex::default(),
            findings: Mutex::default(),
        }
    }
}

impl Memory {
    fn see_leader(&self, has_leader: bool) {
        let mut since = self.leaderless.lock();
        *since = if has_leader { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Records the result of a linearizable read.
    pub(crate) fn see_read(&self, has_succeeded: bool) {
        let mut since = self.stalled.lock();
        *since = if has_succeeded { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// For how many seconds linearizable reads have failed.
    pub(crate) fn stalled_seconds(&self) -> Option<u64> {
        self.stalled.lock().map(|since| since.elapsed().as_secs())
    }

    fn count(&self, syncs: SyncTimes) {
        let mut counts = self.syncs.lock();
        counts.push_back(syncs);
        if counts.len() > COUNTS_MAX {
            counts.pop_front();
        }
    }

    /// Changes what a task has found.
    pub(crate) fn note(&self, change: impl FnOnce(&mut Findings)) {
        change(&mut self.findings.lock());
    }

    pub(crate) fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    /// For how many seconds the node has run.
    pub(crate) fn up_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// For how many seconds there has been no raft leader.
    pub(crate) fn leaderless_seconds(&self) -> Option<u64> {
        self.leaderless.lock().map(|since| since.elapsed().as_secs())
    }

    /// Keeps what a member said about itself.
    pub(crate) fn keep(&self, facts: &NodeFacts) {
        self.others.lock().insert(facts.member.clone(), facts.clone());
    }

    /// What a member said about itself when it last answered.
    pub(crate) fn last_facts(&self, member: &str) -> Option<NodeFacts> {
        self.others.lock().get(member).cloned()
    }

    /// In how many milliseconds 99 of 100 syncs were done in the last minutes; if there were
    /// none, since the node started.
    pub(crate) fn sync_p99_millis(&self, now: &[(f64, u64)]) -> Option<f64> {
        let counts = self.syncs.lock();
        let seconds = counts.front().and_then(|before| percentile(&since(now, before)));
        Some(1000.0 * seconds.or_else(|| percentile(now))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(counts: [u64; 4]) -> SyncTimes {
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
        let memory = Memory::default();
        assert_eq!(memory.sync_p99_millis(&times([0, 0, 0, 0])), None);
        memory.count(times([1000, 1000, 1000, 1000]));
        let quick = memory.sync_p99_millis(&times([1000, 1000, 1000, 1000])).unwrap();
        assert!(quick < 1.0, "{quick}");
        let slow = memory.sync_p99_millis(&times([1000, 1000, 1010, 1010])).unwrap();
        assert!(slow > 2.0, "{slow}");
        for _ in 0..COUNTS_MAX {
            memory.count(times([1000, 1000, 1010, 1010]));
        }
        let later = memory.sync_p99_millis(&times([1010, 1010, 1020, 1020])).unwrap();
        assert!(later <= 1.0, "{later}");
    }

    #[test]
    fn a_missing_leader_is_remembered_until_there_is_one() {
        let memory = Memory::default();
        memory.see_leader(false);
        memory.see_leader(false);
        assert_eq!(memory.leaderless_seconds(), Some(0));
        memory.see_leader(true);
        assert_eq!(memory.leaderless_seconds(), None);
    }
}
