//! [`SnapshotFailures`]: snapshots that have arrived and could not be used.
//!
//! A raft leader resends its snapshot as soon as a transfer fails, and each transfer reads its
//! whole store. After a few failures a learner gives up, and exits. A voter stays, because its vote
//! can elect a leader with a usable snapshot; it rejects this leader's snapshots for a while.

use std::sync::OnceLock;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::transport::refused::PeerError;

/// The number of consecutive snapshot failures after which the cause counts as permanent.
const CONSECUTIVE_FAILURES_MAX: u32 = 3;
/// How long a voter rejects a leader's snapshots after `CONSECUTIVE_FAILURES_MAX` failures.
const SNAPSHOT_REJECTION_PERIOD: Duration = Duration::from_secs(60);

/// The failed snapshot imports since the last successful import.
#[derive(Default)]
pub(super) struct SnapshotFailures {
    last: Mutex<Option<LastFailure>>,
    /// The last import error, which is set once this learner has stopped retrying snapshots.
    reason: OnceLock<String>,
    has_given_up: CancellationToken,
}

struct LastFailure {
    count: u32,
    term: u64,
    at: Instant,
    why: String,
}

impl SnapshotFailures {
    /// Rejects a snapshot during the pause that follows repeated failures in the same term.
    pub(super) fn check_backoff(&self, term: u64, now: Instant) -> Result<(), PeerError> {
        match &*self.last.lock() {
            Some(last)
                if last.count >= CONSECUTIVE_FAILURES_MAX
                    && last.term == term
                    && now < last.at + SNAPSHOT_REJECTION_PERIOD =>
            {
                let text = format!("the last snapshots could not be used: {}", last.why);
                Err(PeerError(StatusCode::SERVICE_UNAVAILABLE, text.into()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn record_failure(&self, term: u64, why: &str, is_voter: bool, now: Instant) {
        let mut last = self.last.lock();
        let count = last.as_ref().map_or(1, |last| last.count.saturating_add(1));
        *last = Some(LastFailure { count, term, at: now, why: why.to_owned() });

        // A voter stays, because its vote can elect a leader with a usable snapshot.
        if count >= CONSECUTIVE_FAILURES_MAX && !is_voter {
            self.reason.get_or_init(|| why.to_owned());
            self.has_given_up.cancel();
        }
    }

    pub(super) fn clear(&self) {
        *self.last.lock() = None;
    }

    /// Waits until this learner stops retrying because `CONSECUTIVE_FAILURES_MAX` snapshots in a
    /// row have failed to import, and returns the last error.
    pub(super) async fn wait_until_given_up(&self) -> String {
        self.has_given_up.cancelled().await;
        self.reason.get().cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_gives_up_after_failures_in_a_row() {
        let failures = SnapshotFailures::default();
        let now = Instant::now();
        for _ in 0..2 {
            failures.clear();
            (1..CONSECUTIVE_FAILURES_MAX)
                .for_each(|_| failures.record_failure(2, "early", false, now));
            assert!(
                failures.check_backoff(2, now).is_ok() && !failures.has_given_up.is_cancelled()
            );
        }
        failures.record_failure(3, "last", false, now);
        assert!(failures.has_given_up.is_cancelled());
        assert_eq!(failures.reason.get().unwrap(), "last");
    }

    #[test]
    fn a_voter_pauses_the_snapshots_of_one_leader() {
        let failures = SnapshotFailures::default();
        let now = Instant::now();
        (0..CONSECUTIVE_FAILURES_MAX)
            .for_each(|_| failures.record_failure(2, "bad row", true, now));
        assert!(!failures.has_given_up.is_cancelled());
        assert!(failures.check_backoff(2, now).unwrap_err().1.ends_with("bad row"));
        assert!(failures.check_backoff(3, now).is_ok(), "another leader");
        assert!(failures.check_backoff(2, now + SNAPSHOT_REJECTION_PERIOD).is_ok());
    }
}
