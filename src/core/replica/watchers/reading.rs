//! [`Reading`]: a slice of history that is read for a stream on another thread.
//!
//! To read a slice takes milliseconds, and longer from a slow disk, while the thread of the
//! stream's connection has other calls to serve. When many clients connect again at once,
//! all their watchers read history: their connections take turns, and few slices are read at a
//! time.
//!
//! - A stream is not asked for responses while its client does not read. So that such
//!   streams do not fill the memory, or keep others from reading, a slice that its stream
//!   does not take at once is dropped. The stream reads it again when it is asked.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::batch::{BatchMemory, Share, bytes_of};
use super::fragments::FRAME_BYTES_MAX;
use super::mailbox::Mailbox;
use super::watcher::Interest;
use crate::replica::fair::{Flow, Lane, Meter};
use crate::store::{EventRows, Reader, Rejection};
use crate::tasks::{boxed, spawn_blocking};
use kat_proto::ids::Revision;
use kat_proto::mvccpb::Event;

/// The bytes of a slice.
const SLICE_BYTES: usize = 512 << 10;
/// Slices that are read at a time; other streams wait.
const READERS: u32 = 2;
/// So often all other tasks of the thread run before a slice is dropped. A stream that is
/// asked for responses takes it the first time, unless the thread has hundreds of tasks.
const ROUNDS: usize = 8;

/// What a watcher wants of a part of history.
pub(super) struct Slice {
    /// The events of each revision that changed its range; there may be none that it wants.
    pub(super) revisions: Vec<Vec<Event>>,
    /// Their memory.
    pub(super) share: Share,
    /// Instead, the fragments of one revision that does not fit into memory.
    pub(super) long: Vec<EventRows>,
    /// Everything below was read.
    pub(super) next: Revision,
    /// The store's revision when the read began.
    pub(super) current: Revision,
}

impl Slice {
    /// Reads history from a revision on.
    ///
    /// # Errors
    /// The revision was compacted.
    pub(super) fn read(
        reader: &Reader,
        interest: &Interest,
        from: Revision,
        memory: &BatchMemory,
    ) -> Result<Slice, Rejection> {
        let (current, room) = (Revision(reader.revision()), memory.room());
        let bytes_max = (SLICE_BYTES.min(room / 2).max(1), room);
        let history = reader.history_within(&interest.range, from, bytes_max)?;
        if reader.is_cold() {
            let events = history.changes.iter().flat_map(|changes| &changes.events);
            reader.prefetch_before(interest.lacking(events));
        }
        let (revisions, share, long) = Default::default();
        let mut slice = Slice { revisions, share, long, next: history.next, current };
        let mut bytes = 0;
        for changes in history.changes {
            let fits = |_: &_, event: &_| {
                bytes += bytes_of(event);
                slice.share.covers(bytes, memory)
            };
            let Some(events) = interest.told_of(&changes.events, changes.revision, reader, fits)
            else {
                slice.next = changes.revision;
                break;
            };
            slice.revisions.push(events);
            // Previous values may be much longer than the rows that were read.
            if bytes > 4 * SLICE_BYTES {
                slice.next = Revision(changes.revision.0 + 1);
                break;
            }
        }
        if slice.revisions.is_empty() {
            slice.share = Share::default();
        }
        if slice.next == from && from <= current {
            let bytes =
                interest.fragment_bytes.unwrap_or(usize::MAX).saturating_sub(FRAME_BYTES_MAX);
            slice.long = reader.event_rows(from.0, interest.filter(), bytes)?;
            slice.next = Revision(from.0 + 1);
        }
        Ok(slice)
    }
}

/// The turns in which streams read history, and those of `prefetch.rs`.
pub(super) struct Readers {
    history: Arc<Lane>,
    pub(super) prefetches: Arc<Lane>,
}

impl Default for Readers {
    fn default() -> Readers {
        let lane = || Arc::new(Lane::new(READERS, 0));
        Readers { history: lane(), prefetches: lane() }
    }
}

/// A slice that is being read, for the stream that holds this.
pub(super) struct Reading {
    state: Arc<Mutex<State>>,
    meter: Meter,
}

#[derive(Default)]
enum State {
    #[default]
    Waiting,
    Read(Result<Slice, Rejection>),
    Dropped,
}

impl Readers {
    /// Begins to read what a watcher wants; the mailbox wakes the stream at the end.
    pub(super) fn begin(
        &self,
        reader: &Reader,
        interest: &Interest,
        from: Revision,
        memory: &BatchMemory,
        mailbox: &Arc<Mailbox>,
    ) -> Reading {
        let state = Arc::<Mutex<State>>::default();
        let reading = Reading { state: Arc::clone(&state), meter: Meter::of_call() };
        let (lane, mailbox) = (Arc::clone(&self.history), Arc::clone(mailbox));
        let (reader, interest, memory) = (reader.clone(), interest.clone(), memory.clone());
        let read = move || Slice::read(&reader, &interest, from, &memory);
        let Ok(runtime) = Handle::try_current() else {
            // The simulator has no other threads.
            *state.lock() = State::Read(read());
            mailbox.wake();
            return reading;
        };
        let (flow, read) = (Flow::current(), reading.meter.wrap(read));
        runtime.spawn(boxed(async move {
            let _turn = lane.enter(flow, 1).await;
            // The stream drops its side when it takes the slice, or ends.
            let is_awaited = || Arc::strong_count(&state) > 1;
            if !is_awaited() {
                return;
            }
            let read = spawn_blocking(read).await;
            *state.lock() = read.map_or(State::Dropped, State::Read);
            mailbox.wake();
            for _ in 0..ROUNDS {
                yield_now().await;
                if !is_awaited() {
                    return;
                }
            }
            *state.lock() = State::Dropped;
        }));
        reading
    }
}

impl Reading {
    /// Whether the slice was read.
    pub(super) fn is_over(&self) -> bool {
        !matches!(*self.state.lock(), State::Waiting)
    }

    /// The slice; `None` if it was dropped.
    pub(super) fn take(self) -> Option<Result<Slice, Rejection>> {
        let state = std::mem::take(&mut *self.state.lock());
        if let State::Read(slice) = state { Some(slice) } else { None }
    }
}
