//! [`WatchStream`]: the watchers of one gRPC stream, and the queue of its
//! responses.
//!
//! Requests are answered at once into the queue of responses; events join it as
//! notes and history are worked off, one small step after another, only while
//! that queue is empty. So few responses are made before the client can take them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::coop::consume_budget;

use super::batch::Share;
use super::holder::{Holder, may_watch};
use super::hub::Watchers;
use super::index::Registration;
use super::leaving::Leaving;
use super::mailbox::{Mailbox, Note};
use super::outgoing::Outgoing;
use super::prefetch::Prefetch;
use super::progress::Progress;
use super::reading::Reading;
use super::watcher::{NO_ID, State, Watcher, response};
use crate::store::{Caller, KeyRange, Rejection};
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use kat_proto::ids::Revision;

/// Watchers whose rights are checked before other streams have their turn.
const CHECKED_MAX: usize = 512;

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const NEGATIVE_REVISION: &str = "etcdserver: mvcc: required revision has been compacted";

/// How a stream behaves.
#[derive(Clone, Copy, Debug)]
pub struct WatchOptions {
    /// How often a quiet watcher that asked for it is told of progress.
    pub progress_every: Duration,
    /// An encoded response from this size on is split, for watchers that asked.
    pub fragment_bytes: usize,
    /// How the client is told why a watcher may not go on.
    pub reason: fn(Rejection) -> String,
}

/// The watchers of one gRPC stream, and the responses to them, in order.
///
/// - Between two calls of `request` the gRPC service takes what `next` has: that
///   bounds the queue of answers.
pub struct WatchStream {
    pub(super) hub: Arc<Watchers>,
    number: u64,
    pub(super) mailbox: Arc<Mailbox>,
    options: WatchOptions,
    /// By their numbers in the hub, which are never used again.
    /// They are boxed, because the nodes of the map are half empty.
    pub(super) watchers: BTreeMap<u64, Box<Watcher>>,
    /// The numbers by the ids that the client knows.
    ids: BTreeMap<i64, u64>,
    next_id: i64,
    watcher_bytes: usize,
    /// The responses to send next.
    pub(super) responses: VecDeque<Outgoing>,
    /// The memory that they and the last one take.
    pub(super) share: Share,
    /// The memory that they have in common with the responses of other streams.
    pub(super) common: Option<Arc<Share>>,
    /// Notes that were taken from the mailbox.
    pub(super) notes: VecDeque<Note>,
    pub(super) prefetch: Prefetch,
    /// Watchers that read history.
    pub(super) behind: BTreeSet<u64>,
    /// The next of them is the first from this number on.
    pub(super) turn: u64,
    /// What is read for one of them.
    reading: Option<(u64, Reading)>,
    progress: Progress,
    holder: Holder,
    /// Rights must be checked of the watchers from this number on.
    check_from: Option<u64>,
    is_logged_out: bool,
}

/// What a step came to.
enum Step {
    /// There may be more to do.
    Done,
    /// There is nothing to do until the mailbox wakes the stream.
    Idle,
}

impl Watchers {
    /// A new stream.
    pub fn stream(self: &Arc<Watchers>, options: WatchOptions) -> WatchStream {
        WatchStream::new(Arc::clone(self), options)
    }
}

impl WatchStream {
    fn new(hub: Arc<Watchers>, options: WatchOptions) -> WatchStream {
        let mailbox = Arc::<Mailbox>::default();
        let number = hub.begin(Arc::clone(&mailbox));
        WatchStream {
            hub,
            number,
            mailbox,
            options,
            watchers: BTreeMap::new(),
            ids: BTreeMap::new(),
            next_id: 0,
            watcher_bytes: 0,
            responses: VecDeque::new(),
            share: Share::default(),
            common: None,
            notes: VecDeque::new(),
            prefetch: Prefetch::default(),
            behind: BTreeSet::new(),
            turn: 0,
            reading: None,
            progress: Progress::default(),
            holder: Holder::default(),
            check_from: None,
            is_logged_out: false,
        }
    }

    /// Says in whose name the next requests are made; it is the same client each
    /// time.
    pub fn belongs_to(&mut self, holder: Holder) {
        self.mailbox.set_user(&holder.caller.user);
        self.holder = holder;
    }

    /// Takes a client's request.
    pub fn request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request),
            Some(RequestUnion::CancelRequest(request)) => {
                self.cancel(request.watch_id, String::new());
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress.request(self.current(), None, &self.watchers);
            }
            None => {}
        }
    }

    /// Answers a create request that the api refuses (rights): `created` and
    /// `canceled` with this reason, in its turn.
    pub fn refuse(&mut self, reason: String) {
        let answer = response(NO_ID, self.current());
        self.respond(WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..answer
        });
    }

    /// The keys of the watcher with this id.
    #[doc(hidden)]
    pub fn range_of(&self, id: i64) -> Option<&KeyRange> {
        Some(&self.watchers.get(self.ids.get(&id)?)?.interest.range)
    }

    /// Estimates the memory of its watchers.
    #[doc(hidden)]
    pub fn watcher_bytes(&self) -> usize {
        self.watcher_bytes
    }

    /// Whether the stream has ended because its client must log in again.
    pub fn is_logged_out(&self) -> bool {
        self.is_logged_out
    }

    /// The next response, in order; headers have the revision alone. `None` when
    /// the member stops, or the client must log in again. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchResponse> {
        self.next_outgoing().await?.into_whole().ok()
    }

    /// The same, where a large revision is still in the store.
    #[doc(hidden)]
    pub async fn next_outgoing(&mut self) -> Option<Outgoing> {
        loop {
            if self.mailbox.take_recheck() {
                self.recheck();
            }
            if self.is_logged_out || self.hub.is_closed() {
                return None;
            }
            if let Some(response) = self.responses.pop_front() {
                return Some(response);
            }
            // The caller has sent the last response when it asks for the next.
            (self.share, self.common) = (Share::default(), None);
            // Thousands of responses may be ready, and other tasks need the thread.
            consume_budget().await;
            if let Some(from) = self.check_from {
                self.check_rights(from);
                tokio::task::yield_now().await;
                continue;
            }
            match self.step() {
                Step::Done => {}
                Step::Idle => self.rest().await,
            }
        }
    }

    pub(super) fn respond(&mut self, response: WatchResponse) {
        self.responses.push_back(response.into());
    }

    pub(super) fn current(&self) -> Revision {
        Revision(self.hub.reader().revision())
    }
}

// Requests.
impl WatchStream {
    fn create(&mut self, mut request: WatchCreateRequest) {
        if request.key.is_empty() {
            // The first key there is.
            request.key = vec![0].into();
        }
        if request.start_revision < 0 {
            return self.refuse(NEGATIVE_REVISION.into());
        }
        // Copies, so that the watcher does not keep the buffer of the request.
        let [key, end] = [&request.key, &request.range_end].map(|it| Bytes::copy_from_slice(it));
        let range = KeyRange::new(&key, &end);
        if range.is_empty() {
            return self.refuse(EMPTY_RANGE.into());
        }
        let id = if request.watch_id == 0 { self.next_free_id() } else { request.watch_id };
        if self.ids.contains_key(&id) {
            return self.refuse(DUPLICATE_ID.into());
        }
        let number = self.hub.next_number();
        let mut watcher = Watcher::new(id, range, &request, self.options.fragment_bytes);
        let current = self.register(number, &mut watcher);
        if watcher.state == State::Behind {
            self.behind.insert(number);
        }
        if watcher.notify {
            self.progress.tick_every(self.options.progress_every);
        }
        self.respond(WatchResponse { created: true, ..watcher.response(current) });
        self.ids.insert(id, number);
        self.watcher_bytes += watcher.bytes();
        self.watchers.insert(number, Box::new(watcher));
        self.hub.count(1, 0);
        // What was reduced since the client was admitted may have missed this one.
        if self.holder.is_outdated(self.hub.reader()) {
            self.check_from = Some(0);
        }
    }

    /// Ids go up from 0, around those that clients chose; none comes back.
    fn next_free_id(&mut self) -> i64 {
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Registers a new watcher if it needs no history; returns the store's revision,
    /// which is the one below its first if it watches from now on.
    fn register(&self, number: u64, watcher: &mut Watcher) -> Revision {
        let from_now = watcher.start == Revision(0);
        if !from_now && watcher.start <= self.hub.published() {
            return self.current();
        }
        let entry = self.hub.register(&watcher.interest.range, self.registration(number, watcher));
        if from_now {
            watcher.next = Revision(entry.current.0 + 1);
        }
        if watcher.next > entry.published {
            watcher.state = State::Synced;
        } else {
            self.hub.unregister(&watcher.interest.range, number);
        }
        entry.current
    }

    pub(super) fn registration(&self, number: u64, watcher: &Watcher) -> Registration {
        Registration { number, wants: watcher.interest.wants, mailbox: Arc::clone(&self.mailbox) }
    }

    fn cancel(&mut self, id: i64, cancel_reason: String) {
        let Some(number) = self.ids.remove(&id) else { return };
        let watcher = self.watchers.remove(&number).expect("an id names a watcher");
        self.watcher_bytes -= watcher.bytes();
        match watcher.state {
            State::Synced => self.hub.unregister(&watcher.interest.range, number),
            State::Behind => drop(self.behind.remove(&number)),
            State::Compacted => {}
        }
        self.hub.count(0, u64::from(watcher.state != State::Compacted));
        let answer = watcher.response(self.current());
        self.respond(WatchResponse { canceled: true, cancel_reason, ..answer });
    }
}

// Events.
impl WatchStream {
    fn step(&mut self) -> Step {
        if let Some((number, reading)) = self.reading.take_if(|(_, reading)| reading.is_over()) {
            self.catch_up(number, reading.take());
            return Step::Done;
        }
        if self.reading.is_none()
            && let Some(number) = self.next_behind()
        {
            self.turn = number + 1;
            self.reading = Some((number, self.begin_reading(&self.watchers[&number])));
        }
        let Some(first) = self.notes.front() else { return self.fetch() };
        // Notes come in order, so everything below the first was delivered.
        if self.answer_progress(Revision(first.revision.0 - 1)) {
            return Step::Done;
        }
        if !self.take_prefetched() {
            return Step::Idle;
        }
        if let Some(note) = self.notes.pop_front() {
            self.deliver(&note);
        }
        Step::Done
    }

    fn next_behind(&self) -> Option<u64> {
        self.behind.range(self.turn..).next().or_else(|| self.behind.first()).copied()
    }

    /// Empties the mailbox; if that brings no notes, answers progress requests.
    fn fetch(&mut self) -> Step {
        if self.progress.is_due() {
            self.progress.on_tick(self.current(), &mut self.watchers);
        }
        // In this order: what was published before is in the mailbox now.
        let published = self.hub.published();
        self.mailbox.empty_into(&mut self.notes);
        if !self.notes.is_empty() || self.answer_progress(published) {
            return Step::Done;
        }
        // The next publication may be what a progress request waits for.
        let waits = self.progress.waits_for();
        match waits.is_some_and(|at| !self.hub.awaits(at, &self.mailbox)) {
            true => Step::Done,
            false => Step::Idle,
        }
    }

    /// Answers the first progress request if everything up to its revision was
    /// delivered; whether there was one.
    fn answer_progress(&mut self, delivered: Revision) -> bool {
        let answered = self.progress.answer(delivered, &self.watchers);
        self.responses.extend(answered.iter().flatten().cloned().map(Outgoing::from));
        answered.is_some()
    }

    async fn rest(&mut self) {
        let is_due = tokio::select! {
            () = self.mailbox.woken() => false,
            () = self.progress.due() => true,
        };
        if is_due {
            self.progress.on_tick(self.current(), &mut self.watchers);
        }
    }
}

// Rights: when they may have been reduced, each watcher is checked again, and canceled if
// it may not go on, before any other response is sent. If the client must log in again,
// the whole stream ends: client libraries begin a new one with a new token, in which
// their watchers go on where they were.
impl WatchStream {
    /// Begins to check. Watchers about which something is to be told are first: one
    /// that may not be told it is canceled, so that it never goes on with a gap.
    fn recheck(&mut self) {
        let Some(caller) = self.renewed() else { return };
        let mut refused = BTreeMap::new();
        for Outgoing { response, .. } in self.responses.iter().filter(|it| it.events() > 0) {
            let Some(number) = self.ids.get(&response.watch_id) else { continue };
            let range = &self.watchers[number].interest.range;
            if let Err(rejection) = may_watch(self.hub.reader(), &caller, range) {
                refused.insert(response.watch_id, rejection);
            }
        }
        self.responses
            .retain(|it| it.events() == 0 || !refused.contains_key(&it.response.watch_id));
        for (id, rejection) in refused {
            self.cancel(id, (self.options.reason)(rejection));
        }
        self.check_from = Some(0);
    }

    /// Checks the watchers from a number on, as many as one step may.
    fn check_rights(&mut self, from: u64) {
        self.check_from = None;
        let Some(caller) = self.renewed() else { return };
        let watchers: Vec<(u64, i64)> =
            self.watchers.range(from..).take(CHECKED_MAX).map(|(n, it)| (*n, it.id)).collect();
        for (number, id) in &watchers {
            let range = &self.watchers[number].interest.range;
            if let Err(rejection) = may_watch(self.hub.reader(), &caller, range) {
                self.cancel(*id, (self.options.reason)(rejection));
            }
        }
        if watchers.len() == CHECKED_MAX {
            self.check_from = watchers.last().map(|(last, _)| last + 1);
        }
    }

    /// The client as of now; `None` if there is nothing to check, because accounts are
    /// not enforced, there is no watcher, or the client must log in again.
    fn renewed(&mut self) -> Option<Caller> {
        if !self.hub.reader().is_auth_on() || self.watchers.is_empty() {
            return None;
        }
        let caller = self.holder.renewed(self.hub.reader());
        self.is_logged_out = caller.is_none();
        caller
    }
}

#[cfg(test)]
impl WatchStream {
    /// Whether it has work that does not wait for new events.
    pub(super) fn is_busy(&self) -> bool {
        self.reading.is_some() || self.check_from.is_some() || !self.notes.is_empty()
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.hub.end(self.number);
        let watchers = std::mem::take(&mut self.watchers);
        let leaving = Leaving::new(Arc::clone(&self.hub), watchers);
        leaving.unregister((std::mem::take(&mut self.ids), std::mem::take(&mut self.notes)));
    }
}
