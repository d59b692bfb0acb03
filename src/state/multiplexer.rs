//! [`WatchMultiplexer`]: runs a group of watchers of an endpoint on one gRPC stream.
//!
//! Proxies allow about 100 streams on a connection. The stream's task never waits for a
//! [`Watcher`], so a watcher's owner must read it promptly, or drop it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::select_ok;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender, WeakUnboundedSender};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use crate::duplex::{self, ResponseStream};
use kat_net::channel::Dialer;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};

/// The base of the client's watch IDs. A server that assigns its own IDs counts from 0, so the
/// client can detect such a server.
const WATCH_ID_BASE: i64 = 1 << 40;

/// The watch ID in a refused creation, and in a progress notification for the whole stream.
const NO_WATCH_ID: i64 = -1;

/// A stream of [`WatchGroup::Resumed`] gets no new watchers once its cancelled watchers outnumber
/// its open ones by more than this count. Those stay: a quiet watch may be unable to resume.
const EXCESS_CANCELLED_WATCHERS_MAX: usize = 8;

/// A stream counts as congested if more bytes than this arrive while a new watcher waits for its
/// confirmation.
const CONGESTION_THRESHOLD_BYTES: usize = 64 << 10;

/// The error message of a watch stream that the client has ended itself, and whose endpoint has
/// therefore not failed.
pub(crate) const STREAM_REPLACED_MESSAGE: &str = "the client replaces the watch stream";

/// The most streams on one connection. A further stream gets a new connection.
const STREAMS_PER_CONNECTION_MAX: usize = 32;

/// A class of watchers. Each class has its own stream to an endpoint.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum WatchGroup {
    Watches,
    /// The watchers that keep a `View` current, and need progress notifications. A server sends
    /// none while any watcher of the stream lags or starts at a future revision.
    Views,
    /// Watches that have paused for a slow reader, and may do so again and again. etcd keeps the
    /// unsent events of a cancelled watcher until its stream ends, so these streams retire early.
    Resumed,
    /// The watchers of locks and elections, which must not wait for an application's large events.
    Elections,
}

/// The watch streams of one endpoint and group.
pub(crate) struct WatchMultiplexer {
    group: WatchGroup,
    dial: Dialer,
    /// Whether the server ignores the client's watch IDs, as etcd's gRPC proxy does. That proxy
    /// also confirms watchers in any order, so watchers are then created one at a time.
    ignores_ids: Arc<AtomicBool>,
    state: Mutex<MultiplexerState>,
}

struct MultiplexerState {
    channel: Channel,
    /// The streams on `channel`. New watchers use the newest stream; each stream ends with its last
    /// watcher.
    streams: Vec<WeakUnboundedSender<WatchStreamCommand>>,
    /// The number of watchers that the newest stream has had.
    created: usize,
    /// The bytes received on the newest stream.
    received_bytes: Arc<AtomicUsize>,
    /// The auth token with which the newest stream was opened.
    token: Option<HeaderValue>,
    next_id: i64,
}

/// One watcher on a shared stream. Dropping it cancels the watcher in the server.
pub(crate) struct Watcher {
    id: i64,
    commands: UnboundedSender<WatchStreamCommand>,
    responses: UnboundedReceiver<Result<WatchResponse, Status>>,
}

type WatchResponseSender = UnboundedSender<Result<WatchResponse, Status>>;

enum WatchStreamCommand {
    Create(WatchCreateRequest, WatchResponseSender),
    Cancel(i64),
    RequestProgress(i64),
}

impl WatchMultiplexer {
    pub(crate) fn new(dial: Dialer, group: WatchGroup) -> WatchMultiplexer {
        let state = MultiplexerState {
            channel: dial.monitored(),
            streams: Vec::new(),
            created: 0,
            received_bytes: Arc::default(),
            token: None,
            next_id: WATCH_ID_BASE,
        };
        WatchMultiplexer { group, dial, ignores_ids: Arc::default(), state: Mutex::new(state) }
    }

    /// Creates a watcher, and returns it with its first response, which confirms or refuses it. If
    /// other watchers' events delay that response beyond `late_after`, a new connection is tried
    /// too.
    pub(crate) async fn create_watcher(
        &self,
        request: &WatchCreateRequest,
        token: Option<&HeaderValue>,
        late_after: Duration,
    ) -> Result<(Watcher, WatchResponse), Status> {
        let watcher = self.send_create_request(request, token);
        let mut first = Box::pin(self.await_confirmation(watcher, request, token));

        // A new connection helps only if other watchers' events are the cause of the delay.
        let received = Arc::clone(&self.state.lock().received_bytes);
        let before = received.load(Ordering::Relaxed);
        loop {
            if let Ok(confirmed) = timeout(late_after, &mut first).await {
                return confirmed;
            }
            if before + CONGESTION_THRESHOLD_BYTES < received.load(Ordering::Relaxed) {
                break;
            }
        }

        self.switch_to_new_connection(&received);
        let watcher = self.send_create_request(request, token);
        let second = Box::pin(self.await_confirmation(watcher, request, token));
        select_ok([first, second]).await.map(|(confirmed, _)| confirmed)
    }

    /// Waits for the response that confirms or refuses a new watcher. If the client replaces the
    /// stream meanwhile, the create request is sent again.
    async fn await_confirmation(
        &self,
        mut watcher: Watcher,
        request: &WatchCreateRequest,
        token: Option<&HeaderValue>,
    ) -> Result<(Watcher, WatchResponse), Status> {
        loop {
            match watcher.next_response().await {
                Err(why) if why.message() == STREAM_REPLACED_MESSAGE => {
                    watcher = self.send_create_request(request, token);
                }
                response => return Ok((watcher, response?)),
            }
        }
    }

    /// Moves future watchers to a new connection, unless the stream that `received_bytes` counts
    /// has already been replaced.
    fn switch_to_new_connection(&self, received_bytes: &Arc<AtomicUsize>) {
        let mut state = self.state.lock();
        if Arc::ptr_eq(&state.received_bytes, received_bytes) {
            state.channel = self.dial.monitored();
            state.streams = Vec::new();
            state.received_bytes = Arc::default();
        }
    }

    /// Queues the request for a watcher on the newest stream, or on a new one. Returns the watcher,
    /// which is not confirmed yet.
    fn send_create_request(
        &self,
        request: &WatchCreateRequest,
        token: Option<&HeaderValue>,
    ) -> Watcher {
        let mut state = self.state.lock();
        let open = state.streams.last().and_then(WeakUnboundedSender::upgrade);
        // Each watcher holds one sender, and `open` is one more.
        let live = open.as_ref().map_or(0, |stream| stream.strong_count() - 1);
        let cancelled = state.created.saturating_sub(live);

        // etcd keeps the unsent events of a cancelled watcher until its stream ends.
        let is_retired =
            self.group == WatchGroup::Resumed && EXCESS_CANCELLED_WATCHERS_MAX + live < cancelled;
        let commands = match open.filter(|stream| !stream.is_closed() && !is_retired) {
            Some(stream) if state.token.as_ref() == token => stream,
            // A stream with an old token keeps its watchers, but gets no new ones.
            _ => self.open_stream(&mut state, token.cloned()),
        };

        state.created += 1;
        state.next_id += 1;
        let id = state.next_id;
        let (recipient, responses) = mpsc::unbounded_channel();
        let request = WatchCreateRequest { watch_id: id, ..request.clone() };
        commands.send(WatchStreamCommand::Create(request, recipient)).ok();
        Watcher { id, commands, responses }
    }

    /// Opens a stream for new watchers, on a new connection if the current one is full. Returns the
    /// sender of the stream's commands.
    fn open_stream(
        &self,
        state: &mut MultiplexerState,
        token: Option<HeaderValue>,
    ) -> UnboundedSender<WatchStreamCommand> {
        state.streams.retain(|stream| stream.strong_count() > 0);
        if STREAMS_PER_CONNECTION_MAX <= state.streams.len() {
            state.channel = self.dial.monitored();
            state.streams = Vec::new();
        }

        state.received_bytes = Arc::default();
        let counter = Arc::clone(&state.received_bytes);
        let (requests, responses) =
            duplex::open_watch_stream(state.channel.clone(), token.clone(), counter);
        let (commands, received) = mpsc::unbounded_channel();
        let stream = WatchStreamTask {
            has_pipelined: false,
            requests,
            ignores_ids: Arc::clone(&self.ignores_ids),
            unsent: VecDeque::new(),
            unconfirmed: VecDeque::new(),
            watchers: BTreeMap::new(),
            server_ids: BTreeMap::new(),
            awaiting_progress: BTreeMap::new(),
        };
        tokio::spawn(stream.run(received, responses));

        state.streams.push(commands.downgrade());
        state.created = 0;
        state.token = token;
        commands
    }
}

impl Watcher {
    pub(crate) async fn next_response(&mut self) -> Result<WatchResponse, Status> {
        self.responses
            .recv()
            .await
            .unwrap_or_else(|| Err(Status::unavailable(STREAM_REPLACED_MESSAGE)))
    }

    /// Requests a progress notification.
    pub(crate) fn request_progress(&self) {
        self.commands.send(WatchStreamCommand::RequestProgress(self.id)).ok();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.responses.close();
        self.commands.send(WatchStreamCommand::Cancel(self.id)).ok();
    }
}

/// The state of the task that runs one gRPC watch stream.
struct WatchStreamTask {
    /// Whether two watchers have ever been unconfirmed at once.
    has_pipelined: bool,
    requests: UnboundedSender<WatchRequest>,
    ignores_ids: Arc<AtomicBool>,
    unsent: VecDeque<(WatchCreateRequest, WatchResponseSender)>,
    /// The watchers that await confirmation, with the client's ID, in request order. A refusal has
    /// no ID, so responses are matched by position.
    unconfirmed: VecDeque<(i64, WatchResponseSender)>,
    /// The confirmed watchers, by the server's id.
    watchers: BTreeMap<i64, WatchResponseSender>,
    /// Maps each of the client's watch IDs to the server's watch ID.
    server_ids: BTreeMap<i64, i64>,
    /// The watchers that have requested progress. Other watchers do not get the notification: etcd
    /// before 3.5.13 can send it ahead of events, and a resumed watch would skip those events.
    awaiting_progress: BTreeMap<i64, WatchResponseSender>,
}

impl WatchStreamTask {
    /// Runs the stream until its last watcher is dropped, or until it fails. Each watcher gets the
    /// failure.
    async fn run(
        mut self,
        mut commands: UnboundedReceiver<WatchStreamCommand>,
        mut responses: ResponseStream<WatchResponse>,
    ) {
        let failure = loop {
            tokio::select! {
                biased;
                command = commands.recv() => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                response = responses.next() => {
                    let response = response.unwrap_or_else(|| Err(duplex::stream_ended_status()));
                    if let Err(failure) = response.and_then(|response| self.on_response(response)) {
                        break failure;
                    }
                }
            }
            self.send_queued_create_requests();
        };

        commands.close();
        let unconfirmed = self.unconfirmed.iter().map(|(_, recipient)| recipient);
        let unsent = self.unsent.iter().map(|(_, recipient)| recipient);
        for recipient in self.watchers.values().chain(unconfirmed).chain(unsent) {
            recipient.send(Err(failure.clone())).ok();
        }
    }

    /// Handles a watcher's command: queues a creation, or sends a cancellation or a progress
    /// request.
    fn on_command(&mut self, command: WatchStreamCommand) {
        match command {
            WatchStreamCommand::Create(request, recipient) => {
                self.unsent.push_back((request, recipient));
            }
            WatchStreamCommand::Cancel(id) => {
                // `id` is the client's ID of the watcher, and `watch_id` the server's.
                let Some(watch_id) = self.server_ids.remove(&id) else { return };
                self.watchers.remove(&watch_id);
                self.awaiting_progress.remove(&watch_id);
                self.send_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            }
            // etcd's gRPC proxy would log an error, and not respond.
            WatchStreamCommand::RequestProgress(_) if self.ignores_ids.load(Ordering::Relaxed) => {}
            WatchStreamCommand::RequestProgress(id) => {
                if let Some(recipient) = self.watchers.get(&id) {
                    self.awaiting_progress.insert(id, recipient.clone());
                }
                self.send_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            }
        }
    }

    fn send_queued_create_requests(&mut self) {
        while self.unconfirmed.is_empty() || !self.ignores_ids.load(Ordering::Relaxed) {
            let Some((request, recipient)) = self.unsent.pop_front() else { return };
            if !recipient.is_closed() {
                self.has_pipelined |= !self.unconfirmed.is_empty();
                self.unconfirmed.push_back((request.watch_id, recipient));
                self.send_request(RequestUnion::CreateRequest(request));
            }
        }
    }

    fn on_response(&mut self, response: WatchResponse) -> Result<(), Status> {
        if response.created {
            return self.on_created(response);
        }
        if response.watch_id == NO_WATCH_ID {
            for recipient in std::mem::take(&mut self.awaiting_progress).values() {
                recipient.send(Ok(response.clone())).ok();
            }
        } else if let Some(recipient) = self.watchers.get(&response.watch_id) {
            recipient.send(Ok(response)).ok();
        }
        Ok(())
    }

    /// Passes a confirmation or a refusal to the oldest unconfirmed watcher. Fails if the response
    /// may be another watcher's.
    fn on_created(&mut self, response: WatchResponse) -> Result<(), Status> {
        let Some((id, recipient)) = self.unconfirmed.pop_front() else { return Ok(()) };
        if !response.canceled {
            // A server that ignores IDs also confirms in any order, so this response may belong
            // to another pending watcher.
            if response.watch_id != id {
                self.ignores_ids.store(true, Ordering::Relaxed);

                // The order matters only if two watchers have been unconfirmed at once.
                if self.has_pipelined {
                    return Err(Status::unavailable(STREAM_REPLACED_MESSAGE));
                }
            }
            self.server_ids.insert(id, response.watch_id);
            self.watchers.insert(response.watch_id, recipient.clone());
        }

        // The watcher may have been dropped before the server confirmed it.
        if recipient.send(Ok(response)).is_err() {
            self.on_command(WatchStreamCommand::Cancel(id));
        }
        Ok(())
    }

    /// Sends a request. Errors are ignored, because a broken stream also fails its responses.
    fn send_request(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).ok();
    }
}
