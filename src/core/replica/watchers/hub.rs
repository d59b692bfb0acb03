//! [`Watchers`]: the hub that passes events from the applier to the watch
//! streams.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::batch::BatchMemory;
use super::index::{Index, Registration};
use super::mailbox::{self, Mailbox};
use super::published::Published;
use super::reading::Readers;
use crate::budget;
use crate::store::{Changes, KeyRange, Reader, Reduced};
use kat_proto::ids::Revision;

/// Changes that streams may still look up: half a second of the fastest writer.
/// What falls out is read from history by those who were too slow.
const RING_BYTES_MAX: usize = 32 << 20;
/// Watchers that leave under one hold of the lock; then the threads that wait for
/// it, the applier most of all, have it first.
const LEAVING_MAX: usize = 32;
/// Streams that are visited under one hold of the lock.
const STREAMS_AT_ONCE: usize = 256;

/// The hub: one ring buffer of changes for all streams.
pub struct Watchers {
    reader: Reader,
    /// Everything at or below was posted.
    published: AtomicI64,
    closed: AtomicBool,
    alive: AtomicU64,
    told: AtomicU64,
    last_number: AtomicU64,
    batch_memory: BatchMemory,
    readers: Readers,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    index: Index,
    ring: Ring,
    streams: BTreeMap<u64, Arc<Mailbox>>,
    /// Streams that want to be woken by the next publication, whatever it is.
    awaiting: Vec<Arc<Mailbox>>,
}

/// The revisions of the store and the hub when a watcher was registered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    /// From the next revision on, the watcher will hear of everything.
    pub(super) published: Revision,
    /// The store's revision, the same or higher.
    pub(super) current: Revision,
}

impl Watchers {
    /// A hub without streams, on a store.
    pub fn new(reader: Reader) -> Arc<Watchers> {
        Watchers::with_memory(reader, BatchMemory::default())
    }

    pub(super) fn with_memory(reader: Reader, batch_memory: BatchMemory) -> Arc<Watchers> {
        let published = AtomicI64::new(reader.revision());
        Arc::new(Watchers {
            reader,
            published,
            closed: AtomicBool::new(false),
            alive: AtomicU64::new(0),
            told: AtomicU64::new(0),
            last_number: AtomicU64::new(0),
            batch_memory,
            readers: Readers::default(),
            inner: Mutex::default(),
        })
    }

    /// Called by the applier after each entry, in order, once the reader shows it.
    ///
    /// - A revision that did not follow the last one (the store was replaced by
    ///   a snapshot) sends all watchers to history.
    /// - One whose events were not kept sends those of its keys there.
    pub fn publish(&self, changes: Vec<Changes>, revision: Revision) {
        let mut woken = Vec::new();
        let mut inner = self.inner.lock();
        let before = self.published.load(Ordering::Relaxed);
        assert!(before <= revision.0, "revision {revision} was published after {before}");
        if !inner.index.is_empty() {
            if follows(&changes, before, revision) {
                for changes in changes {
                    if changes.events.is_empty() {
                        let keys = self.reader.eventless();
                        inner.index.lose(changes.revision, keys.as_ref(), &mut woken);
                    }
                    inner.post(changes, &mut woken);
                }
            } else {
                inner.index.lose(Revision(before + 1), None, &mut woken);
            }
        }
        // A stream that sees this revision has all notes up to it in its mailbox.
        self.published.store(revision.0, Ordering::Release);
        for mailbox in &inner.awaiting {
            mailbox.set_awaits(false);
        }
        woken.append(&mut inner.awaiting);
        drop(inner);
        for mailbox in woken {
            mailbox.wake();
        }
    }

    /// Watchers alive, and streams.
    pub fn counts(&self) -> (u64, u64) {
        let streams = self.inner.lock().streams.len() as u64;
        (self.alive.load(Ordering::Relaxed), streams)
    }

    /// Watchers that read history, and notes that wait for a stream to tell them.
    pub fn lag(&self) -> (u64, u64) {
        let registered = self.inner.lock().index.registered();
        let mut waiting = 0;
        self.each_stream(|mailbox| waiting += mailbox.waiting());
        (self.alive.load(Ordering::Relaxed).saturating_sub(registered), waiting)
    }

    /// Events that watchers were told.
    pub fn told(&self) -> u64 {
        self.told.load(Ordering::Relaxed)
    }

    /// Counts events that a watcher is told.
    pub(super) fn count_told(&self, events: usize) {
        self.told.fetch_add(events as u64, Ordering::Relaxed);
    }

    /// Has streams check the rights of their clients again. Called by the applier
    /// before it publishes anything later.
    pub fn recheck(&self, reduced: &[Reduced]) {
        // Almost every entry: no stream needs to be visited.
        if reduced.is_empty() {
            return;
        }
        self.each_stream(|mailbox| mailbox.recheck(reduced));
    }

    /// Visits the mailboxes of all streams, a few under one hold of the lock.
    fn each_stream(&self, mut visit: impl FnMut(&Mailbox)) {
        let mut next = Some(0);
        while let Some(from) = next {
            let inner = self.inner.lock();
            let mut last = None;
            for (number, mailbox) in inner.streams.range(from..).take(STREAMS_AT_ONCE) {
                visit(mailbox);
                last = Some(*number);
            }
            next = last.map(|last| last + 1);
        }
    }

    /// The member stops: all streams end.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for mailbox in self.inner.lock().streams.values() {
            mailbox.wake();
        }
    }

    /// Whether the member stops.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// The store.
    pub(super) fn reader(&self) -> &Reader {
        &self.reader
    }

    /// The memory that large batches of all streams share.
    pub(super) fn batch_memory(&self) -> &BatchMemory {
        &self.batch_memory
    }

    /// The turns in which all streams read history.
    pub(super) fn readers(&self) -> &Readers {
        &self.readers
    }

    /// Everything at or below lies in the mailboxes by now.
    pub(super) fn published(&self) -> Revision {
        Revision(self.published.load(Ordering::Acquire))
    }

    /// A number that no other watcher or stream has.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Counts watchers that came to life or ended.
    pub(super) fn count(&self, born: u64, ended: u64) {
        self.alive.fetch_add(born, Ordering::Relaxed);
        self.alive.fetch_sub(ended, Ordering::Relaxed);
    }

    /// Registers a watcher: it gets everything that is published from now on.
    pub(super) fn register(&self, range: &KeyRange, registration: Registration) -> Entry {
        let mut inner = self.inner.lock();
        inner.index.insert(range, registration);
        let published = Revision(self.published.load(Ordering::Relaxed));
        Entry { published, current: Revision(self.reader.revision()) }
    }

    /// Removes a watcher.
    pub(super) fn unregister(&self, range: &KeyRange, number: u64) {
        let dropped = self.inner.lock().unregister(range, number);
        // Freed after the lock is released.
        drop(dropped);
    }

    /// Adds the mailbox of a new stream; the number of the stream.
    pub(super) fn begin(&self, mailbox: Arc<Mailbox>) -> u64 {
        let number = self.next_number();
        self.inner.lock().streams.insert(number, mailbox);
        number
    }

    /// Forgets a stream, whose watchers may leave later.
    pub(super) fn end(&self, stream: u64) {
        self.inner.lock().streams.remove(&stream);
    }

    /// Removes many watchers.
    pub(super) fn unregister_all<'a>(&self, registered: impl Iterator<Item = (&'a KeyRange, u64)>) {
        let mut inner = self.inner.lock();
        let mut rings = Vec::new();
        for (count, (range, number)) in (1..).zip(registered) {
            rings.extend(inner.unregister(range, number));
            if count % LEAVING_MAX == 0 {
                MutexGuard::bump(&mut inner);
            }
        }
        drop(inner);
        drop(rings);
    }

    /// Has a stream woken by the next publication; false if this one was made.
    pub(super) fn awaits(&self, revision: Revision, mailbox: &Arc<Mailbox>) -> bool {
        let mut inner = self.inner.lock();
        if self.published() >= revision {
            return false;
        }
        if !mailbox.set_awaits(true) {
            inner.awaiting.push(Arc::clone(mailbox));
        }
        true
    }
}

impl Inner {
    fn post(&mut self, changes: Changes, woken: &mut Vec<Arc<Mailbox>>) {
        let changes = Arc::new(Published::new(changes));
        if self.index.post(&changes, mailbox::room(self.streams.len()), woken) {
            self.ring.push(changes);
        }
    }

    /// Removes a watcher, and the ring buffer with the last one.
    fn unregister(&mut self, range: &KeyRange, number: u64) -> Option<Ring> {
        self.index.remove(range, number);
        self.index.is_empty().then(|| std::mem::take(&mut self.ring))
    }
}

/// Whether changes are all that lies between two revisions.
fn follows(changes: &[Changes], before: i64, revision: Revision) -> bool {
    let mut last = before;
    let mut is_next = |changes: &Changes| {
        last += 1;
        changes.revision.0 == last
    };
    changes.iter().all(&mut is_next) && last == revision.0
}

/// A ring buffer of the newest changes that a watcher wanted.
#[derive(Default)]
struct Ring {
    entries: VecDeque<Arc<Published>>,
    bytes: usize,
}

impl Ring {
    fn push(&mut self, changes: Arc<Published>) {
        self.bytes += changes.bytes;
        self.entries.push_back(changes);
        while self.bytes > budget::scaled(RING_BYTES_MAX) {
            self.bytes -= self.entries.pop_front().expect("bytes belong to an entry").bytes;
        }
    }
}
