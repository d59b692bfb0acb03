//! Decides whether a member stops when it has proof that a recovery or a restore has replaced its
//! cluster.
//!
//! Members that have come back since must stop, or they would take writes beside the new cluster.
//! A quorum that has served throughout has clients and writes of its own, and the operator may have
//! been mistaken. It keeps serving, and the operator chooses.
//!
//! Only durations are compared, so the clocks of the two sides need not agree.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The longest time without a raft leader that counts as an election, and not as a lost quorum.
const ELECTION_GAP_MAX: Duration = Duration::from_secs(5);
/// A quorum that had served for this long when the new cluster's member started is established.
/// That member may then be a forgotten host of a recovery that was given up.
pub const ESTABLISHED_AFTER: Duration = Duration::from_secs(600);

/// What a member says about the recovery or restore that has made its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replacement {
    /// The new cluster's ID.
    pub cluster: u64,
    /// The time since the command; `None` if 0.7.0 has run it, or the clock has gone back since.
    pub age: Option<Duration>,
    /// How long the member has run; `None` if it runs 0.7.0.
    pub uptime: Option<Duration>,
}

impl Replacement {
    /// Returns whether the old cluster keeps serving, if it has had a quorum for the last `served`.
    pub fn is_outlasted_by(self, served: Duration) -> bool {
        // The command came before the start, whatever a wrong clock says.
        let age = self.age.max(self.uptime);
        let established = self.uptime.unwrap_or_default().saturating_add(ESTABLISHED_AFTER);
        age.is_some_and(|age| age < served) || established < served
    }

    /// Returns whether the old cluster keeps serving, if it was last established `ago`, before a
    /// restart: after the command, and before the new cluster's member started.
    pub fn is_abandoned_since(self, ago: Duration) -> bool {
        let is_after_command = self.age > Some(ago.saturating_add(ESTABLISHED_AFTER));
        is_after_command && self.uptime.is_some_and(|uptime| uptime < ago)
    }

    /// Returns the facts as they are after `elapsed`.
    pub fn later(self, elapsed: Duration) -> Replacement {
        let later = |time: Option<Duration>| time.map(|time| time.saturating_add(elapsed));
        Replacement { age: later(self.age), uptime: later(self.uptime), ..self }
    }
}

/// Measures how long a member has had a quorum without a break.
#[derive(Default)]
pub struct QuorumClock {
    /// The first and the last time at which the member had a leader, since the last break.
    period: Option<(Duration, Duration)>,
}

impl QuorumClock {
    /// Notes that the member has a raft leader. A process that was frozen has noted nothing.
    pub fn on_leader(&mut self, now: Duration) {
        self.period = Some((now - self.served(now), now));
    }

    /// Returns how long the member has served; 0 if it has no quorum.
    pub fn served(&self, now: Duration) -> Duration {
        let current = self.period.filter(|(_, last)| now.saturating_sub(*last) <= ELECTION_GAP_MAX);
        current.map_or(Duration::ZERO, |(first, _)| now.saturating_sub(first))
    }
}
