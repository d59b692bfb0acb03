//! [`Stream`]: a watch stream, and all responses on it.
//!
//! The responses to one watcher are in order; those to two watchers are not. So each
//! watcher has its own list, and so have the answers to requests. The first watcher of a
//! stream watches the marker key: when it receives a write of that key, the stream has
//! received all events before it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kat_proto::mvccpb::Event;
use tokio::time::timeout;

use super::super::requests::{cancel, create, progress, watch};
use super::super::wire::{TIMED_OUT, Watching, Wire};

/// The marker key, which sorts before all keys of the sequences.
pub(super) const MARKER: &str = "!marker";

/// How long a response may take that must come, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a response may take that may not come, before the next request.
const PAUSE: Duration = Duration::from_millis(30);
/// How many requests are sent for one response.
const ASKED_MAX: u32 = 300;

/// A watch stream, and all responses on it.
pub(super) struct Stream {
    watching: Watching,
    number: usize,
    pub(super) user: Option<&'static str>,
    answers: Vec<String>,
    responses: BTreeMap<i64, Vec<String>>,
    known: BTreeSet<i64>,
    /// Watchers that begin at a future revision.
    waiting: BTreeMap<i64, i64>,
    /// Watchers that a compaction cancelled; the server keeps their ids.
    compacted: BTreeSet<i64>,
    /// The revision of the last write of the marker key that was received.
    marker: i64,
    /// The revision of the last progress response.
    progress: i64,
    has_ended: bool,
}

fn is_answer(response: &WatchResponse) -> bool {
    response.created || response.canceled && response.compact_revision == 0
}

impl Stream {
    /// Opens a stream with its first watcher; `None` if the user may not watch.
    pub(super) async fn open(wire: &mut Wire, number: usize) -> Option<Stream> {
        let mut stream = Stream {
            watching: wire.watching(),
            number,
            user: None,
            answers: Vec::new(),
            responses: BTreeMap::new(),
            known: BTreeSet::new(),
            waiting: BTreeMap::new(),
            compacted: BTreeSet::new(),
            marker: 0,
            progress: 0,
            has_ended: false,
        };
        let answer = stream.ask(wire, create(watch(MARKER, ""))).await;
        if answer.is_some_and(|answer| !answer.canceled) {
            return Some(stream);
        }
        stream.close(wire);
        None
    }

    pub(super) fn of(self, user: Option<&'static str>) -> Stream {
        Stream { user, ..self }
    }

    /// The watchers that still exist, without the first.
    pub(super) fn watchers(&self) -> Vec<i64> {
        self.known.iter().copied().filter(|id| *id != 0).collect()
    }

    /// The latest future revision at which a watcher begins.
    pub(super) fn awaited(&self) -> i64 {
        self.waiting.values().copied().max().unwrap_or(0)
    }

    /// Receives the next response, and records it.
    async fn receive(&mut self, limit: Duration) -> Option<WatchResponse> {
        if self.has_ended {
            return None;
        }
        let end = match timeout(limit, self.watching.next()).await {
            Ok(Ok(Some(response))) => {
                self.record(&response);
                return Some(response);
            }
            Ok(Ok(None)) => "the end".to_owned(),
            Ok(Err(status)) => format!("{:?} {:?}", status.code(), status.message()),
            Err(_) if limit < TIMEOUT => return None,
            Err(_) => TIMED_OUT.to_owned(),
        };
        self.has_ended = true;
        self.answers.push(end);
        None
    }

    fn record(&mut self, response: &WatchResponse) {
        let (id, text) = (response.watch_id, format!("{response:?}"));
        if is_answer(response) {
            if response.created && !response.canceled {
                self.known.insert(id);
            }
            self.answers.push(text);
            return;
        }
        // Other watchers of the marker key receive its events before or after the first
        // watcher.
        let is_marker = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.key == MARKER);
        if id != 0 && !response.events.is_empty() && response.events.iter().all(is_marker) {
            return;
        }
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.canceled {
            self.compacted.insert(id);
        } else if id == -1 && response.events.is_empty() {
            // One answer may stand for several requests.
            if revision == self.progress {
                return;
            }
            self.progress = revision;
        } else if !self.known.contains(&id) {
            self.answers.push(format!("too early for watcher {id}"));
        }
        if id == 0 {
            self.marker = revision;
        }
        self.responses.entry(id).or_default().push(text);
    }

    /// Sends a request, and waits for its answer.
    async fn ask(&mut self, wire: &mut Wire, request: RequestUnion) -> Option<WatchResponse> {
        self.write_and_send(wire, request).await;
        loop {
            let response = self.receive(TIMEOUT).await?;
            if is_answer(&response) {
                return Some(response);
            }
        }
    }

    async fn write_and_send(&mut self, wire: &mut Wire, request: RequestUnion) {
        wire.write(format!("on stream {}: {request:?}", self.number), "");
        if !self.has_ended {
            self.watching.send(request).await;
        }
    }

    /// Waits for the write of the marker key at a revision.
    pub(super) async fn receive_marker(&mut self, revision: i64) {
        while self.marker < revision && self.receive(TIMEOUT).await.is_some() {}
    }

    /// Cancels a watcher that has received everything.
    pub(super) async fn cancel(&mut self, wire: &mut Wire, id: i64) {
        if self.known.remove(&id) {
            self.waiting.remove(&id);
            self.compacted.remove(&id);
            self.ask(wire, cancel(id)).await;
        } else {
            // The server does not answer that.
            self.write_and_send(wire, cancel(id)).await;
        }
    }

    /// Creates a watcher, and waits until it has received all old events.
    pub(super) async fn create(
        &mut self,
        wire: &mut Wire,
        request: WatchCreateRequest,
        (now, compacted): (i64, i64),
    ) {
        let start = request.start_revision;
        let is_past = (1..=now).contains(&start);
        if is_past {
            self.unblock(wire, now).await;
        }
        let Some(answer) = self.ask(wire, create(request)).await else { return };
        let id = answer.watch_id;
        if answer.canceled {
            return;
        }
        if start > now {
            self.waiting.insert(id, start);
        } else if is_past && start < compacted {
            while !self.compacted.contains(&id) && self.receive(TIMEOUT).await.is_some() {}
        } else if is_past {
            self.settle(wire, now).await;
        }
    }

    /// Cancels the watchers that keep the server from sending progress.
    async fn unblock(&mut self, wire: &mut Wire, now: i64) {
        self.waiting.retain(|_, start| *start > now);
        for id in self.blockers() {
            self.cancel(wire, id).await;
        }
    }

    fn blockers(&self) -> Vec<i64> {
        self.waiting.keys().chain(&self.compacted).copied().collect()
    }

    /// Requests progress until the server sends it: then all watchers have received all
    /// events.
    async fn settle(&mut self, wire: &mut Wire, now: i64) {
        for asked in 1..=ASKED_MAX {
            if self.has_ended {
                return;
            }
            self.watching.send(progress()).await;
            while self.progress < now && self.receive(PAUSE).await.is_some() {}
            if self.progress >= now {
                if asked > 1 {
                    self.fence().await;
                }
                return;
            }
        }
        wire.write(format!("on stream {}: progress", self.number), TIMED_OUT);
    }

    /// Requests progress; the server sends none while a watcher lags or waits for a future
    /// revision.
    pub(super) async fn progress(&mut self, wire: &mut Wire, now: i64) {
        self.waiting.retain(|_, start| *start > now);
        wire.write(format!("on stream {}: progress", self.number), "");
        if self.blockers().is_empty() {
            return self.settle(wire, now).await;
        }
        if !self.has_ended {
            self.watching.send(progress()).await;
            self.fence().await;
        }
    }

    /// Waits until the server has handled all earlier requests, with a request that it must
    /// refuse.
    async fn fence(&mut self) {
        self.watching.send(create(watch("z", "a"))).await;
        while let Some(response) = self.receive(TIMEOUT).await {
            if is_answer(&response) {
                // The number of these requests depends on timing.
                self.answers.pop();
                return;
            }
        }
    }

    /// Records all responses.
    pub(super) fn close(self, wire: &mut Wire) {
        let number = self.number;
        for (place, answer) in self.answers.into_iter().enumerate() {
            wire.write(format!("stream {number}, answer {place}"), answer);
        }
        for (id, responses) in self.responses {
            for (place, response) in responses.into_iter().enumerate() {
                wire.write(format!("stream {number}, watcher {id}, response {place}"), response);
            }
        }
    }
}
