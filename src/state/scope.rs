//! [`Scope`]: ends the watches and sessions of a client, or of all clients of an embedded member.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::error::{Error, Result};

/// A shutdown handle that ends a group of watches and sessions together.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    pub(crate) ended: CancellationToken,
    sessions: TaskTracker,
    outer: Option<TaskTracker>,
    failure: Arc<Mutex<Option<Error>>>,
}

impl Scope {
    /// Ends the scope's watches and sessions, and waits until each session has tried to revoke its
    /// lease. A failed revocation is returned only once.
    pub async fn end(&self) -> Result<()> {
        self.ended.cancel();
        self.sessions.close();
        self.sessions.wait().await;
        self.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Records a lease revocation that failed during shutdown, so that `end` returns the error.
    pub(crate) fn record_failed_revocation(&self, revoked: &Result<()>) {
        if let Err(error) = revoked {
            *self.failure.lock() = Some(error.clone());
        }
    }

    /// Returns a child scope, which also ends when this scope ends.
    pub(crate) fn child(&self) -> Scope {
        let ended = self.ended.child_token();
        let outer = Some(self.sessions.clone());
        Scope { ended, outer, ..Scope::default() }
    }

    /// Registers a running task, so that [`Scope::end`] waits until the returned tokens are
    /// dropped.
    pub(crate) fn register_task(&self) -> Vec<TaskTrackerToken> {
        self.outer.iter().chain([&self.sessions]).map(TaskTracker::token).collect()
    }
}
