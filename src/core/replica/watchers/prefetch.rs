//! [`PrevKvPrefetch`]: reads `prev_kv` values ahead on another thread while the store's cache is
//! cold.
//!
//! The thread of a stream also serves other calls, and would wait for the disk at each event. The
//! rows only enter the engine's cache, so the stream holds no memory, and its watchers stay synced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::Handle;

use super::stream::WatchStream;
use crate::replica::fair::{Flow, Meter};
use crate::tasks::{boxed, spawn_blocking};

/// The maximum number of queued revision notifications for which one prefetch reads `prev_kv`
/// values. `PREFETCH_ROWS_MAX` limits the rows per notification.
const PREFETCH_NOTIFICATIONS_MAX: usize = 256;
const PREFETCH_ROWS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct PrevKvPrefetch {
    /// How many of the stream's next revision notifications the current prefetch covers.
    notes: usize,
    is_running: Arc<AtomicBool>,
}

impl WatchStream {
    /// Starts a prefetch of `prev_kv` values if one is needed, and returns whether the next queued
    /// revision can be delivered now. If not, the stream is woken when the prefetch is done.
    pub(super) fn poll_prev_kv_prefetch(&mut self) -> bool {
        if self.prefetch.notes == 0 && self.hub.store_reader().is_cold() {
            self.start_prev_kv_prefetch();
        }
        let is_ready = !self.prefetch.is_running.load(Ordering::Acquire);
        self.prefetch.notes = self.prefetch.notes.saturating_sub(is_ready.into());
        is_ready
    }

    /// Starts a task that reads the `prev_kv` values of the next notifications into the engine's
    /// cache, and then wakes the stream.
    fn start_prev_kv_prefetch(&mut self) {
        let mut keys = Vec::new();
        for note in self.notes.iter().take(PREFETCH_NOTIFICATIONS_MAX) {
            self.prefetch.notes += 1;
            if let Some(watcher) = self.watchers.get(&note.number)
                && watcher.interest.prev_kv
                && let Some(changes) = note.changes.upgrade()
            {
                let events = changes.events_in_range(&watcher.interest.range);
                keys.extend(watcher.interest.missing_prev_kvs(events).take(PREFETCH_ROWS_MAX));
            }
            if PREFETCH_NOTIFICATIONS_MAX <= keys.len() {
                break;
            }
        }
        if keys.is_empty() {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };

        let reader = self.hub.store_reader().clone();
        let lane = self.hub.history_read_lanes().prefetches.clone();
        let mailbox = self.mailbox.clone();
        let is_running = self.prefetch.is_running.clone();
        let flow = Flow::current();
        let meter = Meter::of_call();
        let read = meter.wrap(move || reader.prefetch_previous_versions(keys));

        is_running.store(true, Ordering::Release);
        runtime.spawn(boxed(async move {
            // The lane's permit limits the concurrent prefetches of all streams.
            let _held = (lane.enter(flow, 1).await, meter);
            spawn_blocking(read).await.ok();
            is_running.store(false, Ordering::Release);
            mailbox.wake_stream();
        }));
    }
}
