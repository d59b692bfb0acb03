//! [`Reading`]: a slice of history that is read for a stream on another thread.
//!
//! To read a slice takes milliseconds, and longer from a slow disk, while the thread of the
//! stream's connection has other calls to serve. When many clients connect again at once,
//! all their watchers read history: the streams take turns, and few slices are read at a
//! time.
//!
//! - A stream is not asked for responses while its client does not read. So that such
//!   streams do not fill the memory, or keep others from reading, a slice that its stream
//!   does not take at once is dropped. The stream reads it again when it is asked.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::{spawn_blocking, yield_now};

use super::mailbox::Mailbox;
use super::watcher::Interest;
use crate::store::{Reader, Rejection};
use kat_proto::ids::Revision;
use kat_proto::mvccpb::Event;

/// The bytes of a slice.
const SLICE_BYTES: usize = 512 << 10;
/// Slices that are read at a time; other streams wait.
const READERS: usize = 2;
/// So often all other tasks of the thread run before a slice is dropped. A stream that is
/// asked for responses takes it the first time, unless the thread has hundreds of tasks.
const ROUNDS: usize = 8;

/// What a watcher wants of a part of history.
#[derive(Debug)]
pub(super) struct Slice {
    /// The events of each revision that changed its range; there may be none that it wants.
    pub(super) revisions: Vec<Vec<Event>>,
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
    ) -> Result<Slice, Rejection> {
        let current = Revision(reader.revision());
        let history = reader.history(&interest.range, from, SLICE_BYTES)?;
        assert!(history.next > from || from > current, "history must go on");
        let revisions = history.changes.iter();
        let revisions = revisions
            .map(|changes| interest.told_of(&changes.events, changes.revision, reader))
            .collect();
        Ok(Slice { revisions, next: history.next, current })
    }
}

/// The turns in which streams read history.
#[derive(Debug)]
pub(super) struct Readers(Arc<Semaphore>);

impl Default for Readers {
    fn default() -> Readers {
        Readers(Arc::new(Semaphore::new(READERS)))
    }
}

/// A slice that is being read, for the stream that holds this.
#[derive(Debug)]
pub(super) struct Reading(Arc<Mutex<State>>);

#[derive(Debug, Default)]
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
        mailbox: &Arc<Mailbox>,
    ) -> Reading {
        let state = Arc::<Mutex<State>>::default();
        let reading = Reading(Arc::clone(&state));
        let (permits, mailbox) = (Arc::clone(&self.0), Arc::clone(mailbox));
        let (reader, interest) = (reader.clone(), interest.clone());
        let Ok(runtime) = Handle::try_current() else {
            // The simulator has no other threads.
            *state.lock() = State::Read(Slice::read(&reader, &interest, from));
            mailbox.wake();
            return reading;
        };
        runtime.spawn(async move {
            let _permit = permits.acquire().await;
            // The stream drops its side when it takes the slice, or ends.
            let is_awaited = || Arc::strong_count(&state) > 1;
            if !is_awaited() {
                return;
            }
            let read = spawn_blocking(move || Slice::read(&reader, &interest, from)).await;
            *state.lock() = read.map_or(State::Dropped, State::Read);
            mailbox.wake();
            for _ in 0..ROUNDS {
                yield_now().await;
                if !is_awaited() {
                    return;
                }
            }
            *state.lock() = State::Dropped;
        });
        reading
    }
}

impl Reading {
    /// Whether the slice was read.
    pub(super) fn is_over(&self) -> bool {
        !matches!(*self.0.lock(), State::Waiting)
    }

    /// The slice; `None` if it was dropped.
    pub(super) fn take(self) -> Option<Result<Slice, Rejection>> {
        let state = std::mem::take(&mut *self.0.lock());
        if let State::Read(slice) = state { Some(slice) } else { None }
    }
}
