//! [`Crash`]: stops a member after a panic in one of its threads.
//!
//! A disk failure is a panic, and the state in memory may be half changed after one. `kat-agent`
//! exits in its panic hook. A program that embeds the member keeps running, so no thread of the
//! member may work on that state again.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

use tokio_util::sync::CancellationToken;

/// The first failure of a member.
#[derive(Default)]
pub(super) struct Crash {
    reason: OnceLock<String>,
    has_happened: CancellationToken,
}

impl Crash {
    /// Runs work unless the member has crashed, and records a panic of it. A caller that holds a
    /// lock keeps it until then, so the next holder finds the crash.
    pub(super) fn contain<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        if self.reason.get().is_some() {
            return None;
        }
        let payload = match catch_unwind(AssertUnwindSafe(work)) {
            Ok(done) => return Some(done),
            Err(payload) => payload,
        };
        let text = payload.downcast_ref::<String>().map(String::as_str);
        self.record(text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic"));
        None
    }

    pub(super) fn record(&self, reason: &str) {
        if self.reason.set(reason.to_owned()).is_ok() {
            tracing::error!(event = "crash", reason, "the member has crashed");
        }
        self.has_happened.cancel();
    }

    pub(super) fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Waits for a crash, and returns its reason.
    pub(super) async fn wait(&self) -> &str {
        self.has_happened.cancelled().await;
        self.reason().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_work_runs_after_a_panic() {
        let crash = Crash::default();
        assert_eq!(crash.contain(|| 1), Some(1));
        assert_eq!(crash.contain(|| panic!("disk {}", "full")), None::<()>);
        assert_eq!(crash.contain(|| 2), None);
        assert_eq!(crash.reason(), Some("disk full"));
    }
}
