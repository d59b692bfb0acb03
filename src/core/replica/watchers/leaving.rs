//! [`Leaving`]: the watchers of a stream that has ended.
//!
//! A client may leave 100,000 watchers behind when it disconnects. To remove and free
//! them takes longer than a put, so it happens on a thread where no other call waits.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::hub::Watchers;
use super::watcher::{State, Watcher};

/// So many watchers leave at once: a tenth of a millisecond of work.
const AT_ONCE_MAX: usize = 256;

/// Watchers that leave the hub when this is dropped.
pub(super) struct Leaving {
    hub: Arc<Watchers>,
    watchers: BTreeMap<u64, Box<Watcher>>,
}

impl Leaving {
    /// All watchers of a stream.
    pub(super) fn new(hub: Arc<Watchers>, watchers: BTreeMap<u64, Box<Watcher>>) -> Leaving {
        Leaving { hub, watchers }
    }

    /// Has them leave, at once if they are few, and frees the rest with them.
    pub(super) fn unregister(self, rest: impl Send + 'static) {
        if self.watchers.len() > AT_ONCE_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            // A runtime that shuts down drops the task, which does the same.
            runtime.spawn_blocking(move || drop((self, rest)));
        }
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        let registered = self.watchers.iter().filter(|(_, it)| it.state == State::Synced);
        self.hub
            .unregister_all(registered.map(|(number, watcher)| (&watcher.interest.range, *number)));
        let alive = self.watchers.values().filter(|watcher| watcher.state != State::Compacted);
        self.hub.count(0, alive.count() as u64);
    }
}
