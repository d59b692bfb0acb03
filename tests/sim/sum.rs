//! [`Sum`]: counts the events of runs, so that a test can show that its faults have happened.

use std::collections::BTreeMap;

/// What happened in a run, in numbers.
#[derive(Clone, Debug, Default)]
pub struct Sum {
    /// Answers that clients were given.
    pub answers: u64,
    /// Answers that were compared with a model.
    pub audited: u64,
    /// Acknowledged changes.
    pub changes: usize,
    /// Entries of the log.
    pub entries: usize,
    /// Terms that had a raft leader.
    pub leaders: usize,
    /// Members that crashed.
    pub crashes: usize,
    /// Changes of the members.
    pub moves: usize,
    /// Snapshots that a member received.
    pub snapshots: usize,
    /// Members that went back to etcd, and were taken over again.
    pub swaps: usize,
    /// Migrations that were finished.
    pub finished: usize,
    /// Members that have ended with compressed values.
    pub compressed: usize,
    /// Commands that entered the log with compressed values.
    pub compressed_commands: u64,
    /// The accidents, and the steps of repairs, by their names.
    pub repairs: BTreeMap<String, u64>,
}

impl Sum {
    /// Adds what happened in another run.
    pub fn add(&mut self, other: &Sum) {
        self.answers += other.answers;
        self.audited += other.audited;
        self.changes += other.changes;
        self.entries += other.entries;
        self.leaders += other.leaders;
        self.crashes += other.crashes;
        self.moves += other.moves;
        self.snapshots += other.snapshots;
        self.swaps += other.swaps;
        self.finished += other.finished;
        self.compressed += other.compressed;
        self.compressed_commands += other.compressed_commands;
        for (name, count) in &other.repairs {
            *self.repairs.entry(name.clone()).or_default() += count;
        }
    }
}
