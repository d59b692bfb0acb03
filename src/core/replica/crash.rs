//! [`CrashState`]: stops a member after a panic in one of its threads.
//!
//! A disk failure is a panic, and a panic may leave the state in memory half changed. `kat-agent`
//! exits in its panic hook. A program that embeds the member keeps running, so no thread of the
//! member may use that state again.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

use tokio_util::sync::CancellationToken;

use crate::engine::Panic;

/// Records the first panic of a member, and prevents further work after it.
#[derive(Default)]
pub(super) struct CrashState {
    reason: OnceLock<Panic>,
    has_happened: CancellationToken,
}

impl CrashState {
    /// Runs `work`, and catches and records any panic; `None` if the member has crashed, now or
    /// earlier. A lock that the caller holds is kept until the panic is recorded, so the lock's
    /// next holder sees the crash.
    pub(super) fn run_unless_crashed<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        if self.reason.get().is_some() {
            return None;
        }
        match catch_unwind(AssertUnwindSafe(work)) {
            Ok(done) => Some(done),
            Err(payload) => {
                self.record_panic(&Panic::of(&*payload));
                None
            }
        }
    }

    pub(super) fn record_panic(&self, reason: &Panic) {
        if self.reason.set(reason.clone()).is_ok() {
            tracing::error!(event = "crash", reason = reason.text, "the member has crashed");
        }
        self.has_happened.cancel();
    }

    pub(super) fn reason(&self) -> Option<&Panic> {
        self.reason.get()
    }

    /// Waits for a crash, and returns its reason.
    pub(super) async fn await_crash(&self) -> &Panic {
        self.has_happened.cancelled().await;
        self.reason().expect("it is set first")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_work_runs_after_a_panic() {
        let crash = CrashState::default();
        assert_eq!(crash.run_unless_crashed(|| 1), Some(1));
        assert_eq!(crash.run_unless_crashed(|| panic!("disk {}", "full")), None::<()>);
        assert_eq!(crash.run_unless_crashed(|| 2), None);
        assert_eq!(crash.reason(), Some(&crate::engine::Cause::Other.with("disk full")));
    }
}
