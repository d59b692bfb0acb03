//! [`Watchers`]: the hub that passes events from the applier to the watch
//! streams.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::batch::EventMemoryBudget;
use super::index::{WatcherIndex, WatcherRegistration};
use super::mailbox::{self, StreamMailbox};
use super::published::PublishedRevision;
use super::reading::HistoryReadLanes;
use crate::budget;
use crate::store::{Changes, KeyRange, Reader, ReducedAccess};
use kat_proto::ids::Revision;

/// The maximum bytes of recent changes in the ring buffer: half a second of the fastest writer.
/// Streams that are too slow read evicted changes from the store's history.
const RING_BUFFER_BYTES_MAX: usize = 32 << 20;
/// How many watchers are unregistered before the hub's lock is yielded to waiting threads, above
/// all the applier.
const UNREGISTER_BATCH_WATCHERS_MAX: usize = 32;
/// How many streams are visited before the hub's lock is released.
const VISIT_BATCH_STREAMS_MAX: usize = 256;

/// The hub that passes changes from the applier to all watch streams, through one ring buffer.
pub struct Watchers {
    reader: Reader,
    /// The highest revision for which all watchers' notifications are in their streams' mailboxes.
    published: AtomicI64,
    closed: AtomicBool,
    alive: AtomicU64,
    told: AtomicU64,
    last_number: AtomicU64,
    batch_memory: EventMemoryBudget,
    readers: HistoryReadLanes,
    inner: Mutex<WatchHubState>,
}

#[derive(Default)]
struct WatchHubState {
    index: WatcherIndex,
    ring: RevisionRingBuffer,
    streams: BTreeMap<u64, Arc<StreamMailbox>>,
    /// The mailboxes of streams that the next published revision wakes, whatever keys it changes.
    awaiting: Vec<Arc<StreamMailbox>>,
}

/// The revisions of the store and the hub when a watcher was registered.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegistrationRevisions {
    /// The last published revision. The watcher is notified of all later revisions.
    pub(super) published: Revision,
    /// The store's revision, which is at least `published`.
    pub(super) current: Revision,
}

impl Watchers {
    /// Creates a hub without streams, which starts at the store's current revision.
    pub fn new(reader: Reader) -> Arc<Watchers> {
        Watchers::with_memory_budget(reader, EventMemoryBudget::default())
    }

    pub(super) fn with_memory_budget(
        reader: Reader,
        batch_memory: EventMemoryBudget,
    ) -> Arc<Watchers> {
        let published = AtomicI64::new(reader.revision());
        Arc::new(Watchers {
            reader,
            published,
            closed: AtomicBool::new(false),
            alive: AtomicU64::new(0),
            told: AtomicU64::new(0),
            last_number: AtomicU64::new(0),
            batch_memory,
            readers: HistoryReadLanes::default(),
            inner: Mutex::default(),
        })
    }

    /// Notifies the watchers of an entry's changes. The applier calls it after each entry, in
    /// order, once readers can see `revision`.
    ///
    /// - After a gap in the revisions (a snapshot replaced the store), all watchers read history.
    /// - If a revision's events were not kept, the watchers of its keys read history.
    pub fn publish(&self, changes: Vec<Changes>, revision: Revision) {
        let mut woken = Vec::new();
        let mut inner = self.inner.lock();
        let before = self.published.load(Ordering::Relaxed);
        assert!(before <= revision.0, "revision {revision} was published after {before}");

        // The index stays locked until the revision is stored. A watcher that registers meanwhile
        // is therefore either notified of these changes, or sees them as published.
        if !inner.index.is_empty() {
            if are_consecutive_revisions(&changes, before, revision) {
                for changes in changes {
                    // The store has not kept this revision's events, so their watchers must read
                    // history.
                    if changes.events.is_empty() {
                        let keys = self.reader.dropped_events_key_range();
                        inner.index.mark_watchers_unsynced(
                            changes.revision,
                            keys.as_ref(),
                            &mut woken,
                        );
                    }
                    inner.notify_and_buffer(changes, &mut woken);
                }
            } else {
                // Revisions are missing, so the watchers of all keys (`None`) read history.
                inner.index.mark_watchers_unsynced(Revision(before + 1), None, &mut woken);
            }
        }

        // A stream that sees this revision has all notes up to it in its mailbox.
        self.published.store(revision.0, Ordering::Release);

        // A stream with a pending progress request waits for a revision, whatever keys it changes.
        for mailbox in &inner.awaiting {
            mailbox.swap_wake_on_publish(false);
        }
        woken.append(&mut inner.awaiting);

        drop(inner);
        for mailbox in woken {
            mailbox.wake_stream();
        }
    }

    /// Returns the number of live watchers, and the number of watch streams.
    pub fn counts(&self) -> (u64, u64) {
        let streams = self.inner.lock().streams.len() as u64;
        (self.alive.load(Ordering::Relaxed), streams)
    }

    /// Returns the number of watchers that are catching up from history, and the number of revision
    /// notifications that wait for delivery.
    pub fn lag(&self) -> (u64, u64) {
        let registered = self.inner.lock().index.watcher_count();
        let mut waiting = 0;
        self.visit_stream_mailboxes(|mailbox| waiting += mailbox.notification_count());
        (self.alive.load(Ordering::Relaxed).saturating_sub(registered), waiting)
    }

    /// Returns the total number of events sent to watchers.
    pub fn told(&self) -> u64 {
        self.told.load(Ordering::Relaxed)
    }

    /// Adds to the total number of events sent to watchers.
    pub(super) fn count_events_sent(&self, events: usize) {
        self.told.fetch_add(events as u64, Ordering::Relaxed);
    }

    /// Makes the affected streams check their clients' permissions again. The applier calls it
    /// before it publishes any later revision.
    pub fn recheck(&self, reduced: &[ReducedAccess]) {
        // Almost no entry reduces permissions, so usually no stream is visited.
        if reduced.is_empty() {
            return;
        }
        self.visit_stream_mailboxes(|mailbox| mailbox.request_permission_recheck(reduced));
    }

    /// Visits the mailboxes of all watch streams. The hub's lock is released after every
    /// `VISIT_BATCH_STREAMS_MAX` streams, so that the applier does not wait long.
    fn visit_stream_mailboxes(&self, mut visit: impl FnMut(&StreamMailbox)) {
        let mut next = Some(0);
        while let Some(from) = next {
            let inner = self.inner.lock();
            let mut last = None;
            for (number, mailbox) in inner.streams.range(from..).take(VISIT_BATCH_STREAMS_MAX) {
                visit(mailbox);
                last = Some(*number);
            }
            next = last.map(|last| last + 1);
        }
    }

    /// Ends all streams, because the member is stopping.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for mailbox in self.inner.lock().streams.values() {
            mailbox.wake_stream();
        }
    }

    /// Whether the hub was closed, because the member is stopping.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Returns read access to the store.
    pub(super) fn store_reader(&self) -> &Reader {
        &self.reader
    }

    /// Returns the memory budget for events, which all streams share.
    pub(super) fn event_memory_budget(&self) -> &EventMemoryBudget {
        &self.batch_memory
    }

    /// Returns the fair semaphores that limit concurrent history reads across all watch streams.
    pub(super) fn history_read_lanes(&self) -> &HistoryReadLanes {
        &self.readers
    }

    /// Returns the highest revision of which all watchers have been notified.
    pub(super) fn published_revision(&self) -> Revision {
        Revision(self.published.load(Ordering::Acquire))
    }

    /// Returns a unique number for a new watcher or stream.
    pub(super) fn next_unique_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Updates the number of live watchers: `born` were created, and `ended` have ended.
    pub(super) fn update_watcher_count(&self, born: u64, ended: u64) {
        self.alive.fetch_add(born, Ordering::Relaxed);
        self.alive.fetch_sub(ended, Ordering::Relaxed);
    }

    /// Registers a watcher, which is then notified of all revisions that are published later.
    pub(super) fn register_watcher(
        &self,
        range: &KeyRange,
        registration: WatcherRegistration,
    ) -> RegistrationRevisions {
        let mut inner = self.inner.lock();
        inner.index.insert(range, registration);
        let published = Revision(self.published.load(Ordering::Relaxed));
        RegistrationRevisions { published, current: Revision(self.reader.revision()) }
    }

    /// Unregisters the watcher of `range` with the hub-wide id `number`.
    pub(super) fn unregister_watcher(&self, range: &KeyRange, number: u64) {
        let dropped = self.inner.lock().unregister_watcher(range, number);
        // Freed after the lock is released.
        drop(dropped);
    }

    /// Registers the mailbox of a new watch stream, and returns the stream's hub-wide id.
    pub(super) fn add_stream(&self, mailbox: Arc<StreamMailbox>) -> u64 {
        let number = self.next_unique_number();
        self.inner.lock().streams.insert(number, mailbox);
        number
    }

    /// Removes the mailbox of a stream. Its watchers may be unregistered later.
    pub(super) fn remove_stream(&self, stream: u64) {
        self.inner.lock().streams.remove(&stream);
    }

    /// Unregisters many watchers, given as `(range, hub-wide id)`, and yields the lock to other
    /// threads in between.
    pub(super) fn unregister_watchers<'a>(
        &self,
        registered: impl Iterator<Item = (&'a KeyRange, u64)>,
    ) {
        let mut inner = self.inner.lock();
        let mut rings = Vec::new();
        for (count, (range, number)) in (1..).zip(registered) {
            rings.extend(inner.unregister_watcher(range, number));
            if count % UNREGISTER_BATCH_WATCHERS_MAX == 0 {
                MutexGuard::bump(&mut inner);
            }
        }
        drop(inner);
        drop(rings);
    }

    /// Makes the next published revision wake the stream that owns `mailbox`. Returns false, and
    /// does nothing, if `revision` is already published.
    pub(super) fn wake_at_next_revision(
        &self,
        revision: Revision,
        mailbox: &Arc<StreamMailbox>,
    ) -> bool {
        let mut inner = self.inner.lock();
        if self.published_revision() >= revision {
            return false;
        }
        if !mailbox.swap_wake_on_publish(true) {
            inner.awaiting.push(Arc::clone(mailbox));
        }
        true
    }
}

impl WatchHubState {
    fn notify_and_buffer(&mut self, changes: Changes, woken: &mut Vec<Arc<StreamMailbox>>) {
        let changes = Arc::new(PublishedRevision::new(changes));
        let room = mailbox::notification_limit_per_stream(self.streams.len());
        let is_wanted = self.index.notify_watchers(&changes, room, woken);
        if is_wanted {
            self.ring.push(changes);
        }
    }

    /// Removes a watcher. After the last one, returns the ring buffer to be freed outside the lock.
    fn unregister_watcher(&mut self, range: &KeyRange, number: u64) -> Option<RevisionRingBuffer> {
        self.index.remove(range, number);
        self.index.is_empty().then(|| std::mem::take(&mut self.ring))
    }
}

/// Whether `changes` are exactly the consecutive revisions after `before`, up to `revision`.
fn are_consecutive_revisions(changes: &[Changes], before: i64, revision: Revision) -> bool {
    let mut last = before;
    let mut is_next = |changes: &Changes| {
        last += 1;
        changes.revision.0 == last
    };
    changes.iter().all(&mut is_next) && last == revision.0
}

/// A ring buffer of the newest changes that a watcher wanted.
#[derive(Default)]
struct RevisionRingBuffer {
    entries: VecDeque<Arc<PublishedRevision>>,
    bytes: usize,
}

impl RevisionRingBuffer {
    fn push(&mut self, changes: Arc<PublishedRevision>) {
        self.bytes += changes.bytes;
        self.entries.push_back(changes);
        while self.bytes > budget::scaled(RING_BUFFER_BYTES_MAX) {
            self.bytes -= self.entries.pop_front().expect("bytes belong to an entry").bytes;
        }
    }
}
