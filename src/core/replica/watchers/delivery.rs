//! Builds the responses of a watch stream from published revisions, and from slices of the history.

use prost::Message as _;

use super::fragments;
use super::mailbox::Note;
use super::outgoing::OutgoingResponse;
use super::published::event_bytes;
use super::reading::{HistoryRead, Slice};
use super::stream::WatchStream;
use super::watcher::{State, Watcher};
use crate::store::{EventRows, Previous, Rejection};
use kat_proto::etcdserverpb::WatchResponse;
use kat_proto::ids::Revision;
use kat_proto::mvccpb::{Event, KeyValue};

impl WatchStream {
    /// Delivers the events of one revision to one watcher.
    pub(super) fn deliver(&mut self, note: &Note) {
        let Some(watcher) = self.watchers.get_mut(&note.number) else { return };
        if watcher.state != State::Synced {
            return;
        }
        let changes = note.changes.upgrade();
        if changes.is_some() && note.revision < watcher.next {
            return;
        }
        let (interest, memory) = (&watcher.interest, self.hub.batch_memory());
        let (mut own, mut common) = (0, 0);
        let events = changes.and_then(|changes| {
            let found = changes.within(&interest.range);
            interest.response_events(found, note.revision, self.hub.reader(), |event, made| {
                let fetched = made.prev_kv.as_ref().filter(|_| event.previous == Previous::Unknown);
                own += size_of::<Event>() + fetched.map_or(0, KeyValue::encoded_len);
                common += event_bytes(event);
                if common > memory.free_bytes && self.common.is_none() {
                    self.common = changes.share(memory);
                }
                let has_common = common <= memory.free_bytes || self.common.is_some();
                has_common && self.share.covers(own, memory)
            })
        });
        let Some(events) = events else {
            watcher.next = watcher.next.max(note.revision);
            return self.fall_behind(note.number);
        };
        watcher.next = Revision(note.revision.0 + 1);
        self.send(note.number, note.revision, events);
    }

    /// Unregisters a synced watcher, so that it catches up from the store's history.
    fn fall_behind(&mut self, number: u64) {
        let watcher = self.watchers.get_mut(&number).expect("it is synced");
        self.hub.unregister(&watcher.interest.range, number);
        watcher.state = State::Behind;
        self.behind.insert(number);
    }

    fn send(&mut self, number: u64, revision: Revision, events: Vec<Event>) {
        let Some(watcher) = self.watchers.get_mut(&number) else { return };
        if events.is_empty() {
            return;
        }
        watcher.quiet = false;
        self.hub.count_events_sent(events.len());
        let response = WatchResponse { events, ..watcher.response(revision) };
        match watcher.interest.fragment_bytes {
            Some(bytes) => {
                fragments::split(response, bytes).into_iter().for_each(|it| self.respond(it));
            }
            None => self.respond(response),
        }
    }

    /// Sends the pending batch of the watcher `number`, and then the `fragments` of a revision that
    /// is too large for memory. Their events are read from the store while they are sent.
    fn send_long(&mut self, number: u64, fragments: Vec<EventRows>) {
        self.send_batch(number);
        let count = fragments.len();
        let watcher = self.watchers.get_mut(&number).expect("it has just read");
        watcher.quiet = false;
        for (place, rows) in (1..).zip(fragments) {
            self.hub.count_events_sent(rows.events());
            let response =
                WatchResponse { fragment: place < count, ..watcher.response(watcher.next) };
            self.responses.push_back(OutgoingResponse { response, rows: Some(rows) });
        }
    }

    pub(super) fn begin_reading(&self, watcher: &Watcher) -> HistoryRead {
        let (readers, reader) = (self.hub.readers(), self.hub.reader());
        readers.begin(
            reader,
            &watcher.interest,
            watcher.next,
            self.hub.batch_memory(),
            &self.mailbox,
        )
    }

    /// Adds past events to the batch of the watcher `number`, and registers the watcher for live
    /// events once it has caught up. `slice` is the result of a background read; with `None`, the
    /// events are read here. A watcher completes its batch before the next one reads, so a stream
    /// holds only one batch.
    pub(super) fn catch_up(&mut self, number: u64, slice: Option<Result<Slice, Rejection>>) {
        // The client may have canceled the watcher meanwhile.
        let Some(watcher) = self.watchers.get(&number) else { return };
        let slice = slice.unwrap_or_else(|| self.read(watcher));
        let Some(current) = self.add(number, slice) else { return };
        let watcher = &self.watchers[&number];
        if watcher.next <= current {
            if !watcher.batch.is_empty() {
                self.turn = number;
            }
            return;
        }
        // A few revisions may have been published meanwhile.
        let registration = self.registration(number, watcher);
        let published = self.hub.register(&watcher.interest.range, registration).published;
        let watcher = self.watchers.get_mut(&number).expect("it has just read");
        watcher.state = State::Synced;
        self.behind.remove(&number);
        while self.watchers[&number].next <= published {
            // Responses must not pile up, so the watcher tries again once they are sent.
            if self.responses.len() > 1 {
                self.fall_behind(number);
                break;
            }
            let slice = self.read(&self.watchers[&number]);
            if self.add(number, slice).is_none() {
                return;
            }
        }
        self.send_batch(number);
    }

    fn read(&self, watcher: &Watcher) -> Result<Slice, Rejection> {
        Slice::read(self.hub.reader(), &watcher.interest, watcher.next, self.hub.batch_memory())
    }

    /// Adds past events to the batch of the watcher `number`. Returns the store's revision when
    /// they were read; `None` if the history was compacted, which cancels the watcher.
    fn add(&mut self, number: u64, slice: Result<Slice, Rejection>) -> Option<Revision> {
        let Ok(slice) = slice else {
            self.end_compacted(number, Revision(self.hub.reader().compact_revision()));
            return None;
        };
        if !slice.long.is_empty() {
            self.send_long(number, slice.long);
        }
        self.watchers.get_mut(&number).expect("it has just read").batch.share.merge(slice.share);
        for events in slice.revisions {
            let Watcher { interest, batch, .. } = &*self.watchers[&number];
            if interest.fragment_bytes.is_none() && !batch.has_room_for(&events) {
                self.send_batch(number);
            }
            let watcher = self.watchers.get_mut(&number).expect("it has just read");
            watcher.batch.add(events);
            if watcher.batch.is_full() {
                self.send_batch(number);
            }
        }
        let watcher = self.watchers.get_mut(&number).expect("it has just read");
        watcher.next = slice.next;
        if !watcher.batch.may_grow(self.hub.batch_memory()) {
            self.send_batch(number);
        }
        Some(slice.current)
    }

    /// Sends a watcher's batch. The header has a revision up to which the watcher then has all
    /// events, because Node's `etcd3` resumes after the header's revision.
    fn send_batch(&mut self, number: u64) {
        let watcher = self.watchers.get_mut(&number).expect("it has just read");
        let (events, share) = std::mem::take(&mut watcher.batch).end(self.hub.batch_memory());
        self.share.merge(share);
        let last = events.last().and_then(|event| event.kv.as_ref());
        let revision = last.map_or(0, |kv| kv.mod_revision).max(watcher.next.0 - 1);
        self.send(number, Revision(revision), events);
    }

    fn end_compacted(&mut self, number: u64, compacted: Revision) {
        self.send_batch(number);
        let watcher = self.watchers.get_mut(&number).expect("it has just read");
        if watcher.state == State::Synced {
            self.hub.unregister(&watcher.interest.range, number);
        }
        watcher.state = State::Compacted;
        self.behind.remove(&number);
        self.hub.count_watchers(0, 1);
        let response = watcher.response(Revision(0));
        self.respond(WatchResponse { canceled: true, compact_revision: compacted.0, ..response });
    }
}
