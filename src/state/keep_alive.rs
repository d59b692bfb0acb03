//! [`KeepAliveStreams`]: the open streams on which the leases of a client are renewed.
//!
//! An endpoint normally has one stream. A lease whose keep-alive is unanswered there uses another
//! stream on a new connection, because the first connection may be dead or congested.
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

/// The keep-alive streams of one endpoint.
pub(crate) struct KeepAliveStreams {
    /// The connection of the first stream. The lease grant has usually established it already.
    leases: Channel,
    dial: Dialer,
    /// The endpoint's streams. The first entry is the stream on the `leases` connection.
    streams: Mutex<Vec<Weak<KeepAliveStream>>>,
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

struct KeepAliveStream {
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
        let streams = Mutex::new(vec![Weak::new()]);
        KeepAliveStreams { leases, dial, streams, standby_opened: Mutex::default() }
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
        let (mut streams, mut opened) = (at.streams.lock(), at.standby_opened.lock());
        if let Some(stream) = streams[0].upgrade().filter(|it| it.is_open()) {
            self.retain_stream(stream);
        } else if opened.is_none_or(|opened| self.ttl / 4 < opened.elapsed()) {
            let stream = KeepAliveStream::open(at.leases.clone(), token, &self.scope);
            (streams[0], *opened) = (Arc::downgrade(&stream), Some(Instant::now()));
            self.retain_stream(stream);
        }
    }

    fn send_to_endpoint(
        &self,
        at: &KeepAliveStreams,
        token: Option<HeaderValue>,
    ) -> Option<KeepAliveAckReceiver> {
        let mut streams = at.streams.lock();
        let is_open = |it: &Weak<KeepAliveStream>| it.upgrade().is_some_and(|it| it.is_open());
        let (channel, place) = if is_open(&streams[0]) {
            let sent =
                streams.iter().filter_map(Weak::upgrade).find_map(|it| self.send_on_stream(it));
            if sent.is_some() {
                return sent;
            }
            (at.dial.plain(), (1..).find(|at| !streams.get(*at).is_some_and(is_open))?)
        } else {
            (at.leases.clone(), 0)
        };
        let (stream, count) = (KeepAliveStream::open(channel, token, &self.scope), streams.len());
        streams.resize(count.max(place + 1), Weak::new());
        streams[place] = Arc::downgrade(&stream);
        self.send_on_stream(stream)
    }

    fn send_on_stream(&self, stream: Arc<KeepAliveStream>) -> Option<KeepAliveAckReceiver> {
        let acknowledgement = stream.send_keep_alive(self.lease, self.ttl)?;
        self.retain_stream(stream);
        Some(acknowledgement)
    }

    fn retain_stream(&self, stream: Arc<KeepAliveStream>) {
        let mut used = self.streams.lock();
        // A closed stream may still answer an earlier attempt.
        let is_awaited = |it: &KeepAliveStream| {
            let unanswered = it.unanswered.lock();
            unanswered
                .as_ref()
                .and_then(|all| all.get(&self.lease.0))
                .is_some_and(|it| !it.recipient.is_closed())
        };
        used.retain(|it| (it.is_open() || is_awaited(it)) && !Arc::ptr_eq(it, &stream));
        used.push(stream);
    }
}

impl KeepAliveStream {
    fn open(channel: Channel, token: Option<HeaderValue>, scope: &Scope) -> Arc<KeepAliveStream> {
        let (requests, responses) = duplex::open_keep_alive_stream(channel, token);
        let (unused, entered) = (CancellationToken::new(), scope.register_task());
        let (requests, unanswered) =
            (Mutex::new(Some(requests)), Mutex::new(Some(BTreeMap::new())));
        let stream = Arc::new(KeepAliveStream {
            requests,
            unanswered,
            _in_use: unused.clone().drop_guard(),
        });
        let receiving = dispatch_responses(Arc::downgrade(&stream), responses);
        tokio::spawn(async move {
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

    /// Sends a keep-alive, and returns the receiver of its response. Returns `None` if the stream
    /// has failed, or has not answered the lease's previous keep-alive.
    fn send_keep_alive(&self, LeaseId(id): LeaseId, ttl: Duration) -> Option<KeepAliveAckReceiver> {
        let mut unanswered = self.unanswered.lock();
        if let Some(earlier) = unanswered.as_ref()?.get(&id) {
            // A stream that is silent for a whole TTL has failed.
            if earlier.sent.elapsed() > ttl {
                *unanswered = None;
            }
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
        if ttl <= SHORT_LEASE_TTL_MAX && LATE_RESPONSE_THRESHOLD < renewal.sent.elapsed() {
            *stream.requests.lock() = None;
        }
        renewal.recipient.send(Ok(ttl)).ok();
    };
    let unanswered =
        stream.upgrade().and_then(|it| it.unanswered.lock().take()).unwrap_or_default();
    let oldest = unanswered.values().map(|it| it.sent).min();
    for PendingKeepAlive { sent, recipient } in unanswered.into_values() {
        // A denial concerns only the oldest request. The other leases try again at once.
        if failure.code() != Code::PermissionDenied || Some(sent) == oldest {
            recipient.send(Err(failure.clone())).ok();
        }
    }
}
