//! [`EndedWatchers`]: unregisters the watchers of a stream that has ended.
//!
//! A client may leave 100,000 watchers behind when it disconnects. Removing and freeing them takes
//! longer than a put, so it happens on a blocking thread, where it delays no other call.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::hub::Watchers;
use super::watcher::{Watcher, WatcherState};

/// The most watchers that are removed on the stream's own thread: a tenth of a millisecond of work.
const INLINE_UNREGISTER_WATCHERS_MAX: usize = 256;

/// The watchers of an ended stream. Dropping this value unregisters them from the hub.
pub(super) struct EndedWatchers {
    hub: Arc<Watchers>,
    watchers: BTreeMap<u64, Box<Watcher>>,
}

impl EndedWatchers {
    /// Takes ownership of all watchers of an ended stream.
    pub(super) fn new(hub: Arc<Watchers>, watchers: BTreeMap<u64, Box<Watcher>>) -> EndedWatchers {
        EndedWatchers { hub, watchers }
    }

    /// Unregisters the watchers, and frees `rest`, the stream's other state. With many watchers,
    /// that happens on a blocking thread.
    pub(super) fn unregister(self, rest: impl Send + 'static) {
        if self.watchers.len() > INLINE_UNREGISTER_WATCHERS_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            // A runtime that shuts down drops the task, which also unregisters the watchers.
            runtime.spawn_blocking(move || drop((self, rest)));
        }
    }
}

impl Drop for EndedWatchers {
    fn drop(&mut self) {
        let registered =
            self.watchers.iter().filter(|(_, watcher)| watcher.state == WatcherState::Synced);
        self.hub.unregister_watchers(
            registered.map(|(number, watcher)| (&watcher.interest.range, *number)),
        );
        let alive =
            self.watchers.values().filter(|watcher| watcher.state != WatcherState::Compacted);
        self.hub.update_watcher_count(0, alive.count() as u64);
    }
}
