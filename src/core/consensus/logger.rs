//! Passes raft's log lines from slog to `tracing`.
//!
//! Only the text and the level are forwarded: raft's key-value pairs repeat what the driver already
//! logs.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, o};

struct SlogToTracingDrain;

impl Drain for SlogToTracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let text = record.msg();
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{text}"),
            Level::Warning => tracing::warn!(target: "raft", "{text}"),
            // The driver logs elections itself, so raft's info lines are only debug lines here.
            Level::Info | Level::Debug => tracing::debug!(target: "raft", "{text}"),
            Level::Trace => tracing::trace!(target: "raft", "{text}"),
        }
        Ok(())
    }
}

/// Returns a slog logger for raft that forwards to `tracing`.
pub(super) fn raft_logger() -> Logger {
    Logger::root(SlogToTracingDrain, o!())
}
