//! [`Outcome`]: the result of a scrub, and the file that keeps the last one across restarts.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use kat_core::replica::Identity;

/// The time between two scrubs.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The time to the next scrub after an incomplete one.
const SCRUB_RETRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The result of a scrub on one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// The time at which the scrub began.
    pub began: Timestamp,
    /// The time at which the scrub ended.
    pub ended: Timestamp,
    /// The number of bytes that the scrub read.
    pub bytes: u64,
    /// The names of the peers whose stores were compared with this member's store.
    pub compared_with: Vec<String>,
    /// All problems that the scrub found.
    pub findings: Vec<Finding>,
}

/// One problem that a scrub has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of problem.
    pub kind: FindingKind,
    /// A description for the operator.
    pub text: String,
}

/// The kinds of [`Finding`], the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FindingKind {
    /// A file of the store is damaged.
    DamagedStore,
    /// A file of the raft log is damaged, and could not be deleted.
    DamagedLog,
    /// The store differs from that of an agreeing majority.
    Differs,
    /// The store differs from another member's store, and no majority agrees.
    Disputed,
    /// Files were not read, or the keys were not hashed.
    Incomplete,
    /// A damaged segment of the raft log was deleted, because the store holds its entries.
    DroppedSegment,
    /// A peer was left out of the comparison. Kinds of other releases count as this one.
    #[serde(other)]
    NotCompared,
}

impl FindingKind {
    /// Tells whether the data of this member is known to be wrong.
    pub fn is_damage(self) -> bool {
        self <= FindingKind::Differs
    }

    /// Returns a short label for status tables.
    pub fn label(self) -> &'static str {
        match self {
            FindingKind::DamagedStore => "damaged store",
            FindingKind::DamagedLog => "damaged log",
            FindingKind::Differs => "differs from the majority",
            FindingKind::Disputed => "stores differ",
            FindingKind::Incomplete => "incomplete",
            FindingKind::DroppedSegment => "dropped a damaged segment",
            FindingKind::NotCompared => "ok, not compared with all",
        }
    }

    pub(super) fn into_finding(self, text: impl Into<String>) -> Finding {
        Finding { kind: self, text: text.into() }
    }
}

impl Outcome {
    /// Returns the most severe finding.
    pub fn gravest(&self) -> Option<&Finding> {
        self.findings.iter().min_by_key(|finding| finding.kind)
    }

    /// Returns the label of the most severe finding, or "ok".
    pub fn label(&self) -> &'static str {
        self.gravest().map_or("ok", |finding| finding.kind.label())
    }

    /// Returns the most severe finding, if it means that this member's data is wrong.
    pub fn damage(&self) -> Option<&Finding> {
        self.gravest().filter(|finding| finding.kind.is_damage())
    }

    pub(super) fn has_finding(&self, kind: FindingKind) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind)
    }

    /// Returns the time until the next scrub. After the clock was set back, it is due at once.
    pub(super) fn time_until_next_scrub(&self, now: Timestamp) -> Duration {
        let interval = if self.has_finding(FindingKind::Incomplete) {
            SCRUB_RETRY_INTERVAL
        } else {
            SCRUB_INTERVAL
        };
        let since = Duration::try_from(now.duration_since(self.began)).unwrap_or(interval);
        interval.saturating_sub(since)
    }
}

/// The contents of the file that keeps a member's last scrub outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScrubRecord {
    /// The cluster and member IDs. A restore may leave the file of an earlier member behind.
    pub(super) owner: (u64, u64),
    /// The generation (directory number) of the store that was scrubbed.
    pub(super) generation: u64,
    pub(super) outcome: Outcome,
}

pub(super) fn cluster_and_member_ids(identity: Identity) -> (u64, u64) {
    (identity.cluster.0, identity.member.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_scrub_is_due_after_a_day_or_an_hour() {
        let began = Timestamp::from_second(1_000_000).unwrap();
        let mut outcome = Outcome { began, ..Outcome::default() };
        assert_eq!(
            outcome.time_until_next_scrub(began + SCRUB_RETRY_INTERVAL),
            SCRUB_INTERVAL - SCRUB_RETRY_INTERVAL
        );
        assert_eq!(outcome.time_until_next_scrub(began + 3 * SCRUB_INTERVAL), Duration::ZERO);
        assert_eq!(
            outcome.time_until_next_scrub(began - SCRUB_INTERVAL),
            Duration::ZERO,
            "the clock was set back"
        );
        outcome.findings.push(FindingKind::Incomplete.into_finding("too many open files"));
        assert_eq!(outcome.time_until_next_scrub(began), SCRUB_RETRY_INTERVAL);
    }
}
