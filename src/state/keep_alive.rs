//! [`KeepAliveStreams`]: the open streams on which the leases of a client are renewed.
//!
//! An endpoint normally has one stream, its primary. Spare streams serve two cases:
//!
//! - etcd renews the leases of a stream one after another, each in a round trip to its leader. So a
//!   keep-alive joins only a short queue.
//! - A lease whose keep-alive is unanswered uses a newer connection. The older ones may be
//!   congested, or all dead, as after a NAT has lost its table.
//!
//! The endpoints that are not in use have an idle stream. After a failover, a slow endpoint then
//! needs one round trip, and not the four of a new TLS connection.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::duplex::{self, ResponseStream};
use crate::scope::Scope;
use kat_net::channel::Dialer;
use kat_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use kat_proto::ids::LeaseId;

/// How long the client waits for the server to end a stream that has no leases left. etcd 3.5 and
/// 3.6 count a stream that the client resets as a failed call.
const STREAM_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest TTL for which a late keep-alive response closes its stream. On an open stream,
/// etcd's gRPC proxy answers only at its own next renewal, which drifts by up to 500 ms each time.
/// A short lease cannot wait that long.
const SHORT_LEASE_TTL_MAX: Duration = Duration::from_secs(5);
const LATE_RESPONSE_THRESHOLD: Duration = Duration::from_millis(100);

/// The most spare streams on one connection. Proxies allow about 100.
const STREAMS_PER_CONNECTION_MAX: usize = 32;

/// The keep-alive streams of one endpoint.
pub(crate) struct KeepAliveStreams {
    /// The connection of the primary stream. The lease grant has usually established it already.
    leases: Arc<LeaseConnection>,
    dial: Dialer,
    primary: Mutex<Weak<KeepAliveStream>>,
    /// The spare streams, the oldest first. Locked after `primary`.
    spares: Mutex<Vec<Weak<KeepAliveStream>>>,
    /// The time of the last attempt to open an idle stream.
    standby_opened: Mutex<Option<Instant>>,
}

/// The sender of one lease's keep-alives. It keeps the streams that it has used open.
pub(crate) struct LeaseRenewer {
    lease: LeaseId,
    pub(crate) ttl: Duration,
    scope: Scope,
    streams: Mutex<Vec<Arc<KeepAliveStream>>>,
}

struct LeaseConnection {
    channel: Channel,
    dialled: Instant,
    /// The tasks of the streams that the server has not ended.
    streams: TaskTracker,
}

struct KeepAliveStream {
    connection: Arc<LeaseConnection>,
    is_spare: bool,
    /// The request sender; `None` after the client has closed its side of the stream.
    requests: Mutex<Option<mpsc::UnboundedSender<LeaseKeepAliveRequest>>>,
    /// The unanswered keep-alives by lease ID; `None` after the stream has failed.
    unanswered: Mutex<Option<BTreeMap<i64, PendingKeepAlive>>>,
    _in_use: DropGuard,
}

/// An unanswered keep-alive. A stream has at most one per lease, so the response to an earlier
/// keep-alive is never mistaken for the response to a later one.
struct PendingKeepAlive {
    sent: Instant,
    recipient: oneshot::Sender<Result<Duration, Status>>,
}

type KeepAliveAckReceiver = oneshot::Receiver<Result<Duration, Status>>;

impl KeepAliveStreams {
    pub(crate) fn new(leases: Channel, dial: Dialer) -> KeepAliveStreams {
        KeepAliveStreams {
            leases: LeaseConnection::new(leases),
            dial,
            primary: Mutex::default(),
            spares: Mutex::default(),
            standby_opened: Mutex::default(),
        }
    }
}

impl LeaseConnection {
    fn new(channel: Channel) -> Arc<LeaseConnection> {
        Arc::new(LeaseConnection { channel, dialled: Instant::now(), streams: TaskTracker::new() })
    }
}

impl LeaseRenewer {
    pub(crate) fn new(lease: LeaseId, ttl: Duration, scope: Scope) -> LeaseRenewer {
        LeaseRenewer { lease, ttl, scope, streams: Mutex::default() }
    }

    /// Sends one keep-alive to an endpoint, and returns the lease's remaining TTL; 0 if the lease
    /// is gone.
    pub(crate) async fn renew(
        &self,
        at: &KeepAliveStreams,
        token: Option<HeaderValue>,
    ) -> Result<Duration, Status> {
        let acknowledgement =
            self.send_to_endpoint(at, token).ok_or_else(duplex::stream_ended_status)?;
        acknowledgement.await.unwrap_or_else(|_| Err(duplex::stream_ended_status()))
    }

    /// Keeps an idle keep-alive stream open to a standby endpoint, for a fast failover. All leases
    /// together open at most one such stream per quarter of the TTL.
    pub(crate) fn ensure_standby_stream(&self, at: &KeepAliveStreams, token: Option<HeaderValue>) {
        let mut primary = at.primary.lock();
        let mut opened = at.standby_opened.lock();
        if let Some(stream) = primary.upgrade().filter(|stream| stream.is_open()) {
            self.retain_stream(stream);
        } else if opened.is_none_or(|opened| self.ttl / 4 < opened.elapsed()) {
            let stream = KeepAliveStream::open(at.leases.clone(), false, token, &self.scope);
            *primary = Arc::downgrade(&stream);
            *opened = Some(Instant::now());
            self.retain_stream(stream);
        }
    }

    /// Sends the lease's keep-alive on the first stream of an endpoint that takes it, or on a new
    /// stream. Returns the receiver of the response.
    fn send_to_endpoint(
        &self,
        at: &KeepAliveStreams,
        token: Option<HeaderValue>,
    ) -> Option<KeepAliveAckReceiver> {
        let mut primary = at.primary.lock();
        let mut spares = at.spares.lock();

        // If a keep-alive of this lease is unanswered, only connections that are newer than it
        // count.
        let used = self.streams.lock().clone();
        let of_endpoint = used.iter().filter(|used| {
            spares.iter().chain([&*primary]).any(|known| known.as_ptr() == Arc::as_ptr(used))
        });
        let silent_since =
            of_endpoint.filter_map(|stream| stream.check_unanswered(self.lease, self.ttl)).max();

        // `None` is less than any time, so all streams count if no keep-alive is unanswered.
        let is_responsive =
            |stream: &Arc<KeepAliveStream>| silent_since < Some(stream.connection.dialled);

        let Some(first) = primary.upgrade().filter(|stream| stream.is_open()) else {
            let stream = KeepAliveStream::open(at.leases.clone(), false, token, &self.scope);
            *primary = Arc::downgrade(&stream);
            return self.send_on_stream(stream);
        };
        let streams = std::iter::once(first).chain(spares.iter().filter_map(Weak::upgrade));
        for stream in streams.filter(is_responsive) {
            if let Some(sent) = self.send_on_stream(stream) {
                return Some(sent);
            }
        }

        // Grants need the primary connection, so no spare stream counts against its limit.
        spares.retain(|spare| spare.strong_count() > 0);
        let mut newest_first = spares.iter().rev().filter_map(Weak::upgrade).filter(is_responsive);
        let has_room = |spare: &Arc<KeepAliveStream>| {
            spare.connection.streams.len() < STREAMS_PER_CONNECTION_MAX
        };
        let connection = match newest_first.find(has_room) {
            Some(spare) => Arc::clone(&spare.connection),
            None => LeaseConnection::new(at.dial.plain()),
        };
        let stream = KeepAliveStream::open(connection, true, token, &self.scope);
        spares.push(Arc::downgrade(&stream));
        self.send_on_stream(stream)
    }

    fn send_on_stream(&self, stream: Arc<KeepAliveStream>) -> Option<KeepAliveAckReceiver> {
        let acknowledgement = stream.send_keep_alive(self.lease, self.ttl)?;
        self.retain_stream(stream);
        Some(acknowledgement)
    }

    /// Keeps `stream` open. Of its idle spare streams, a lease keeps only the last one.
    fn retain_stream(&self, stream: Arc<KeepAliveStream>) {
        let is_needed = |other: &KeepAliveStream| {
            let is_open = other.is_open();
            match other.unanswered.lock().as_ref().and_then(|all| all.get(&self.lease.0)) {
                // A closed stream may still answer an earlier attempt.
                Some(pending) => is_open || !pending.recipient.is_closed(),
                None => is_open && !(other.is_spare && stream.is_spare),
            }
        };
        let mut used = self.streams.lock();
        used.retain(|other| is_needed(other) && !Arc::ptr_eq(other, &stream));
        used.push(stream);
    }
}

impl KeepAliveStream {
    /// Opens a keep-alive stream on `connection`, and spawns the task that receives its responses.
    fn open(
        connection: Arc<LeaseConnection>,
        is_spare: bool,
        token: Option<HeaderValue>,
        scope: &Scope,
    ) -> Arc<KeepAliveStream> {
        let (requests, responses) =
            duplex::open_keep_alive_stream(connection.channel.clone(), token);
        let unused = CancellationToken::new();

        // The end of the scope waits until the task drops this.
        let entered = scope.register_task();
        let stream = Arc::new(KeepAliveStream {
            connection,
            is_spare,
            requests: Mutex::new(Some(requests)),
            unanswered: Mutex::new(Some(BTreeMap::new())),
            _in_use: unused.clone().drop_guard(),
        });

        // The task holds the stream only weakly, so the last lease closes it. The server then
        // gets a moment to end it.
        let receiving = dispatch_responses(Arc::downgrade(&stream), responses);
        stream.connection.streams.spawn(async move {
            tokio::select! {
                () = receiving => {}
                () = async { unused.cancelled().await; sleep(STREAM_CLOSE_TIMEOUT).await } => {}
            }
            drop(entered);
        });
        stream
    }

    fn is_open(&self) -> bool {
        self.unanswered.lock().is_some()
            && self.requests.lock().as_ref().is_some_and(|it| !it.is_closed())
    }

    /// Returns when a lease's unanswered keep-alive was sent. After a whole TTL, the stream fails.
    fn check_unanswered(&self, LeaseId(id): LeaseId, ttl: Duration) -> Option<Instant> {
        let mut unanswered = self.unanswered.lock();
        let sent = unanswered.as_ref()?.get(&id)?.sent;
        if ttl < sent.elapsed() {
            *unanswered = None;
        }
        Some(sent)
    }

    /// Sends a keep-alive, and returns the receiver of its response. Returns `None` if the stream
    /// has failed, has a long queue, or has not answered the lease's previous keep-alive.
    fn send_keep_alive(&self, LeaseId(id): LeaseId, ttl: Duration) -> Option<KeepAliveAckReceiver> {
        let mut unanswered = self.unanswered.lock();
        let queue = unanswered.as_ref()?;
        // With one place for each second of the TTL, a renewal may take up to half a second.
        if queue.contains_key(&id) || ttl.as_secs().max(1) <= queue.len() as u64 {
            return None;
        }

        self.requests.lock().as_ref()?.send(LeaseKeepAliveRequest { id }).ok()?;
        let (recipient, acknowledgement) = oneshot::channel();
        unanswered.as_mut()?.insert(id, PendingKeepAlive { sent: Instant::now(), recipient });
        Some(acknowledgement)
    }
}

/// Passes each response to the lease that waits for it, until the server ends the stream.
async fn dispatch_responses(
    stream: Weak<KeepAliveStream>,
    mut responses: ResponseStream<LeaseKeepAliveResponse>,
) {
    let failure = loop {
        let LeaseKeepAliveResponse { id, ttl, .. } = match responses.next().await {
            Some(Ok(response)) => response,
            Some(Err(failure)) => break failure,
            None => break duplex::stream_ended_status(),
        };
        let Some(stream) = stream.upgrade() else { continue };
        let Some(renewal) = stream.unanswered.lock().as_mut().and_then(|all| all.remove(&id))
        else {
            continue;
        };

        let ttl = Duration::from_secs(ttl.try_into().unwrap_or(0));

        // On an open stream, etcd's gRPC proxy answers too late for a short lease. Dropping the
        // sender closes the client's side of the stream.
        if ttl <= SHORT_LEASE_TTL_MAX && LATE_RESPONSE_THRESHOLD < renewal.sent.elapsed() {
            *stream.requests.lock() = None;
        }
        renewal.recipient.send(Ok(ttl)).ok();
    };

    let unanswered =
        stream.upgrade().and_then(|stream| stream.unanswered.lock().take()).unwrap_or_default();
    let oldest = unanswered.values().map(|pending| pending.sent).min();
    for PendingKeepAlive { sent, recipient } in unanswered.into_values() {
        // A denial concerns only the oldest request. The other leases try again at once.
        if failure.code() != Code::PermissionDenied || Some(sent) == oldest {
            recipient.send(Err(failure.clone())).ok();
        }
    }
}
