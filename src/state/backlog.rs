//! [`WatchBacklog`]: the unread events of a watch, within the memory that all watches of a client
//! share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::types::{KV, WatchEvent};
use kat_proto::ids::Revision;

/// The memory for the unread events of one client, in bytes. A watch may hold a quarter of what is
/// free, so that a few unread watches leave room for the others. A watch without room pauses.
const CLIENT_BACKLOG_BYTES_MAX: usize = 32 << 20;

/// The hard limit on the unread events of a client's watches, in bytes. Below it, a waiting reader
/// gets a whole response even if its queue is full. Above it, the reader gets only one revision,
/// because it may never read the rest.
const CLIENT_OVERDRAFT_BYTES_MAX: usize = 64 << 20;

/// The memory that a watch may always use, in bytes.
const WATCH_RESERVED_BYTES: usize = 8 << 10;

/// The estimated memory of an event without its keys and values, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 2 * size_of::<WatchEvent>() + 64;

/// The time within which a woken watch reader must poll again, to prove that its future was not
/// dropped.
const READER_POLL_TIMEOUT: Duration = Duration::from_millis(20);

/// The queue between the task of a watch and its reader.
#[derive(Debug)]
pub(crate) struct WatchBacklog {
    /// The total bytes of the unread events of all of the client's watches.
    client_bytes: Arc<AtomicUsize>,
    state: Mutex<BacklogState>,
    drained: Notify,
}

#[derive(Debug, Default)]
struct BacklogState {
    events: VecDeque<WatchEvent>,
    bytes: usize,
    /// The reader's waker, if the reader has found the queue empty.
    reader: Option<Waker>,
    /// Whether the reader has drained the queue and polled for the events that did not fit.
    is_awaited: bool,
    has_ended: bool,
    error: Option<Error>,
}

impl WatchBacklog {
    pub(crate) fn new(client_bytes: Arc<AtomicUsize>) -> WatchBacklog {
        WatchBacklog { client_bytes, state: Mutex::default(), drained: Notify::new() }
    }

    /// Adds the events of whole revisions. Returns the first revision that did not fit, if any.
    pub(crate) async fn extend(&self, mut events: Vec<WatchEvent>) -> Option<Revision> {
        // An event's `version` is the revision of the change.
        let first = events.first()?.kv.version;
        let mut left_out = None;
        if !self.has_room(events.iter().map(event_bytes).sum()) {
            if !self.has_waiting_reader().await {
                return Some(first);
            }

            // A waiting reader gets events beyond the queue's room. Above the client's hard limit
            // it gets only one revision, because it may never read the rest.
            if CLIENT_OVERDRAFT_BYTES_MAX < self.client_bytes.load(Ordering::Relaxed) {
                left_out =
                    events.iter().map(|event| event.kv.version).find(|revision| first < *revision);
                events.retain(|event| event.kv.version == first);
            }
        }

        let bytes: usize = events.iter().map(event_bytes).sum();
        let mut state = self.state.lock();
        state.is_awaited = false;
        self.client_bytes.fetch_add(bytes, Ordering::Relaxed);
        state.bytes += bytes;
        state.events.extend(events);
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
        left_out
    }

    async fn has_waiting_reader(&self) -> bool {
        if self.state.lock().is_awaited {
            return true;
        }
        let Some(reader) = self.state.lock().reader.take() else { return false };
        reader.wake();
        timeout(READER_POLL_TIMEOUT, self.wait_until_drained()).await.is_ok()
    }

    fn has_room(&self, bytes: usize) -> bool {
        let free =
            CLIENT_BACKLOG_BYTES_MAX.saturating_sub(self.client_bytes.load(Ordering::Relaxed));
        self.state.lock().bytes + bytes <= WATCH_RESERVED_BYTES.max(free / 4)
    }

    /// Ends the queue with `error` as its last item, unless the queue has already ended.
    pub(crate) fn end_with_error(&self, error: Error) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.has_ended, true) {
            state.error = Some(error);
        }
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// Waits until the reader has drained the queue and polls for the next event.
    pub(crate) async fn wait_until_drained(&self) {
        while self.state.lock().reader.is_none() {
            self.drained.notified().await;
        }
        self.state.lock().is_awaited = true;
    }

    /// Takes the next event. An ended queue yields its remaining events, then its error if it has
    /// one, and then `None`.
    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Option<Result<WatchEvent>>> {
        let mut state = self.state.lock();
        if let Some(event) = state.events.pop_front() {
            let bytes = event_bytes(&event);
            let left = state.events.len();
            state.bytes -= bytes;
            self.client_bytes.fetch_sub(bytes, Ordering::Relaxed);

            // A queue that is mostly empty gives back the memory of a past burst.
            if 4 * left + 16 < state.events.capacity() {
                state.events.shrink_to_fit();
            }
            return Poll::Ready(Some(Ok(event)));
        }

        if state.has_ended {
            return Poll::Ready(state.error.take().map(Err));
        }
        state.reader = Some(cx.waker().clone());

        // The sender of events that did not fit may be waiting for the queue to drain.
        self.drained.notify_one();
        Poll::Pending
    }
}

impl Drop for WatchBacklog {
    fn drop(&mut self) {
        self.client_bytes.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

fn event_bytes(event: &WatchEvent) -> usize {
    let bytes = |kv: &KV| kv.key.len() + kv.value.len();
    EVENT_OVERHEAD_BYTES + bytes(&event.kv) + event.prev_kv.as_ref().map_or(0, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::EventKind;

    #[tokio::test]
    async fn readers_that_ask_once_and_stop_take_bounded_memory() {
        let event = |revision| {
            let kv = KV { key: "a".into(), value: vec![0; 100_000], version: Revision(revision) };
            WatchEvent { kind: EventKind::Put, kv, prev_kv: None }
        };
        let bytes = Arc::<AtomicUsize>::default();
        let backlogs = Vec::from_iter((0..100).map(|_| WatchBacklog::new(Arc::clone(&bytes))));
        let mut left_out = Vec::new();
        for backlog in &backlogs {
            assert!(backlog.poll_next(&Context::from_waker(Waker::noop())).is_pending());
            backlog.wait_until_drained().await;
            left_out.push(backlog.extend((1..=50).map(event).collect()).await);
        }
        assert_eq!((left_out[0], left_out[99]), (None, Some(Revision(2))));
        assert!(bytes.load(Ordering::Relaxed) < CLIENT_OVERDRAFT_BYTES_MAX + (16 << 20));
    }
}
