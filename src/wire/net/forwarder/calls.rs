//! [`Forwarder`]: passes gRPC calls on to the members of a cluster, for a proxy.
//!
//! A call that was certainly not executed is retried on the next member, and waits if no member is
//! available. Any other failed call is not retried.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request};
use hyper::body::{Frame, Incoming};
use hyper_util::client::legacy;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::transport::Channel;

use super::backends::{Backend, Backends, State, probe_linearizable_read, root_cause_text};
use super::replay::ReplayableBody;
use crate::net::channel::with_scheme;
use crate::net::connector::{Connector, page};
use crate::net::http2;
use crate::net::tls::ClientTls;
use kat_core::refusals::{NO_LEADER, NOT_FOR_LEARNER, NOT_SERVING_YET};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::cluster_client::ClusterClient;
use kat_proto::report::causes;

/// The timeout of the calls that the proxy itself makes to a member, such as health checks.
const PROXY_OWN_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a forwarded call waits for a member to accept it, unless the client gives up earlier.
const AVAILABLE_MEMBER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a forwarded call tries all members again. A member's state change ends it
/// early.
const FORWARD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The path prefix of etcd's Maintenance calls, which concern one specific member. The proxy does
/// not end them when the member fails its health probes, as etcd does during a defragmentation.
const MAINTENANCE_PATH_PREFIX: &str = "/etcdserverpb.Maintenance/";
const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
/// The error message for calls that the proxy ends because their member is down.
const FAILOVER_MESSAGE: &str = "the member cannot serve";

/// Forwards gRPC calls to the healthiest member, over connections that all clients share.
pub(crate) struct Forwarder {
    connections: legacy::Client<Connector, Body>,
    backends: Arc<Backends>,
    /// Serialises health checks, so that any number of them needs only one connection at a time.
    check: Mutex<()>,
}

/// The failure of one attempt to forward a call to a member.
struct AttemptFailure {
    status: Status,
    /// Whether the member has stated that it did not execute the call.
    is_refused: bool,
}

impl Forwarder {
    /// Creates a forwarder to these endpoints, of which there must be at least one.
    pub(crate) fn new(endpoints: &[String], tls: Option<ClientTls>) -> Forwarder {
        let connector = Connector { tls: tls.as_ref().map(ClientTls::for_grpc), local: None };
        let connections = http2::proxy_client().build(connector);
        let urls: Vec<_> = endpoints.iter().map(|endpoint| with_scheme(endpoint)).collect();
        Forwarder { connections, backends: Backends::new(&urls, tls), check: Mutex::default() }
    }

    /// Forwards a call with its metadata, and returns the response with its body still streaming.
    pub(crate) async fn forward_call(&self, request: Request<Body>) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let body = ReplayableBody::new(body);

        let begin = Instant::now();
        let mut changes = self.backends.subscribe_to_changes();
        let mut status = no_endpoints_error();
        loop {
            let ranked = self.backends.ranked().await;
            for backend in &ranked {
                match self.send_to_backend(backend, &head, body.begin_attempt()).await {
                    Ok(response) => return Ok(response),
                    // `end_attempt` returns whether the call can safely be sent again.
                    Err(failed) if body.end_attempt(failed.is_refused) => status = failed.status,
                    Err(failed) => return Err(failed.status),
                }
            }

            // Learners would refuse the call again, so it waits only if there is a voter.
            let has_voter = ranked.iter().any(|backend| backend.state() != State::Learner);
            if !has_voter || begin.elapsed() >= AVAILABLE_MEMBER_TIMEOUT {
                return Err(status);
            }
            timeout(FORWARD_RETRY_DELAY, changes.changed()).await.ok();
        }
    }

    /// Makes one attempt to forward a call to `backend`, and records what a failure shows about
    /// that member's state.
    async fn send_to_backend(
        &self,
        backend: &Arc<Backend>,
        head: &Parts,
        body: Body,
    ) -> Result<Response, AttemptFailure> {
        let endpoint = &backend.url;
        // `is_refused` says that the member has certainly not executed the call.
        let failed = |why: &str, is_refused| AttemptFailure {
            status: Status::unavailable(format!("{endpoint}: {why}")),
            is_refused,
        };

        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::from_parts(head.clone(), body);
        *request.uri_mut() = page(endpoint, path).map_err(|why| failed(&why.to_string(), true))?;
        // `left` ends the call when the proxy abandons the member. A Maintenance call concerns this
        // very member, so its token is never cancelled.
        let stays = path.starts_with(MAINTENANCE_PATH_PREFIX);
        let left = if stays { CancellationToken::new() } else { backend.left() };

        let response = match left.run_until_cancelled(self.connections.request(request)).await {
            None => return Err(failed(FAILOVER_MESSAGE, false)),
            Some(Ok(response)) => response,
            Some(Err(why)) => {
                if why.is_connect() {
                    self.backends.record_state(backend, State::Unreachable, &root_cause_text(&why));
                }
                return Err(failed(&root_cause_text(&why), is_stream_refused(&why)));
            }
        };

        // A member sends these errors before it executes a call, so another member may get it.
        let refusals = [(NOT_FOR_LEARNER, State::Learner), (NOT_SERVING_YET, State::Failing)];
        if let Some(status) = Status::from_header_map(response.headers())
            && let Some((_, state)) =
                refusals.iter().find(|(refusal, _)| refusal.text() == status.message())
        {
            self.backends.record_state(backend, *state, status.message());
            return Err(AttemptFailure { status, is_refused: true });
        }

        // Opening a watch changes nothing, so it can be repeated.
        if path == WATCH_PATH && should_fail_over(&self.backends, backend, response.headers()) {
            return Err(failed(FAILOVER_MESSAGE, true));
        }

        let left = Box::pin(left.cancelled_owned());
        let backends = Arc::clone(&self.backends);
        let backend = Arc::clone(backend);
        Ok(response
            .map(|body| Body::new(RelayedBody { body: Some(body), left, backends, backend })))
    }

    /// Succeeds if some member serves a linearizable read; otherwise the error gives the reason.
    pub(crate) async fn check_health(&self) -> Result<(), Status> {
        let _check = self.check.lock().await;
        let mut outcome = Err(no_endpoints_error());
        // The best member may have failed since its last probe.
        for (at, backend) in self.backends.ranked().await.iter().enumerate() {
            if outcome.is_err() && (at == 0 || !backend.state().is_down()) {
                let channel = self.backends.open_channel(&backend.url)?;
                outcome = with_call_timeout(probe_linearizable_read(channel)).await;
            }
        }
        outcome
    }

    /// Fetches the voters' client URLs from the cluster, and forwards to them from now on. Returns
    /// the URLs if they have changed.
    pub(crate) async fn refresh_endpoints(&self) -> Result<Option<Vec<String>>, Status> {
        let mut client = ClusterClient::new(self.channel_to_best_member().await?);
        let list =
            with_call_timeout(client.member_list(pb::MemberListRequest { linearizable: true }))
                .await?;
        let voters = list.into_inner().members.into_iter().filter(|member| !member.is_learner);
        let found: Vec<String> = voters.flat_map(|member| member.client_ur_ls).collect();
        let has_changed = !found.is_empty() && self.backends.replace_urls(&found);
        Ok(has_changed.then_some(found))
    }

    /// Makes a channel to the best member, for calls of the proxy itself.
    pub(crate) async fn channel_to_best_member(&self) -> Result<Channel, Status> {
        let ranked = self.backends.ranked().await;
        self.backends.open_channel(&ranked.first().ok_or_else(no_endpoints_error)?.url)
    }
}

/// Runs one of the proxy's own calls with the timeout `PROXY_OWN_CALL_TIMEOUT`.
pub(crate) async fn with_call_timeout<T>(
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let outcome = timeout(PROXY_OWN_CALL_TIMEOUT, Box::pin(call)).await;
    outcome.unwrap_or_else(|_elapsed| Err(Status::unavailable("the member does not respond")))
}

fn no_endpoints_error() -> Status {
    Status::unavailable("the proxy has no endpoints")
}

/// Whether the member refused the stream before reading it, as it does while it stops (RFC 9113
/// §8.7). h2 reports a GOAWAY frame only to the streams that the frame excludes.
fn is_stream_refused(error: &legacy::Error) -> bool {
    let mut of_protocol = causes(error).filter_map(|cause| cause.downcast_ref::<h2::Error>());
    of_protocol.any(|why| {
        let is_orderly = why.is_go_away() && why.reason() == Some(h2::Reason::NO_ERROR);
        why.is_remote() && (is_orderly || why.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

/// Whether a gRPC status reports that the member has no leader, while another member serves. Go's
/// client would end its watches permanently on that status.
fn should_fail_over(backends: &Backends, backend: &Backend, status: &HeaderMap) -> bool {
    Status::from_header_map(status).is_some_and(|status| {
        status.message() == NO_LEADER.text()
            && backends.try_fail_over_from(backend, status.message())
    })
}

/// The body of a forwarded response. It ends with the status `Unavailable` if the member fails or
/// the proxy abandons the member, so that clients reopen their watches and lease keep-alives.
struct RelayedBody {
    body: Option<Incoming>,
    left: Pin<Box<WaitForCancellationFutureOwned>>,
    backends: Arc<Backends>,
    backend: Arc<Backend>,
}

impl hyper::body::Body for RelayedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let why = match Pin::new(body).poll_frame(cx) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(Ok(frame))) => {
                let trailers = frame.trailers_ref();
                if !trailers
                    .is_some_and(|status| should_fail_over(&self.backends, &self.backend, status))
                {
                    return Poll::Ready(Some(Ok(frame)));
                }
                FAILOVER_MESSAGE.to_owned()
            }
            Poll::Ready(Some(Err(why))) => root_cause_text(&why),
            // The proxy has abandoned the member, because it is down and another one serves.
            Poll::Pending if self.left.as_mut().poll(cx).is_ready() => FAILOVER_MESSAGE.to_owned(),
            Poll::Pending => return Poll::Pending,
        };

        // The proxy drops the member's stream, and ends the call with trailers of its own.
        self.body = None;
        let mut trailers = HeaderMap::new();
        let status = Status::unavailable(format!("{}: {why}", self.backend.url));
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(hyper::body::Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Starts a member that passes probes, reads each put, and resets the first one for a reason.
    /// Returns its URL, and the number of its puts.
    async fn resetting(reason: h2::Reason) -> (String, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let puts = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&puts);
        let respond = move |request: Request<h2::RecvStream>,
                            mut sender: h2::server::SendResponse<Bytes>| {
            let puts = Arc::clone(&counted);
            async move {
                if request.uri().path() == "/Put" {
                    assert_eq!(request.into_body().data().await.unwrap().unwrap(), "message");
                    if puts.fetch_add(1, Ordering::SeqCst) == 0 {
                        return sender.send_reset(reason);
                    }
                }
                let denied = Response::builder().header("grpc-status", "7").body(()).unwrap();
                sender.send_response(denied, true).ok();
            }
        };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let respond = respond.clone();
                tokio::spawn(async move {
                    let mut connection = h2::server::handshake(stream).await.unwrap();
                    while let Some(Ok((request, sender))) = connection.accept().await {
                        tokio::spawn(respond(request, sender));
                    }
                });
            }
        });
        (url, puts)
    }

    /// Answers each call with its stream identifier, after a late frame for the call before it.
    async fn answer_late(mut socket: TcpStream) -> std::io::Result<()> {
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            let length = u8::try_from(payload.len()).unwrap();
            [&[0, 0, length, kind, flags], &stream.to_be_bytes()[..], payload].concat()
        };
        socket.set_nodelay(true)?;
        socket.read_exact(&mut [0; 24]).await?;
        socket.write_all(&[frame(4, 0, 0, &[]), frame(4, 1, 0, &[])].concat()).await?;
        loop {
            let mut head = [0; 9];
            socket.read_exact(&mut head).await?;
            let [_, high, low, kind, flags, stream @ ..] = head;
            let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
            socket.read_exact(&mut payload).await?;
            let stream = u32::from_be_bytes(stream);
            if kind == 6 && flags == 0 {
                socket.write_all(&frame(6, 1, 0, &payload)).await?;
            } else if kind == 1 {
                let late = if stream > 1 { frame(0, 0, stream - 2, b"late") } else { Vec::new() };
                let fields = format!("\0\x0bgrpc-status\x017\0\x06stream\x05{stream:05}");
                let answer = frame(1, 5, stream, &[&[0x88], fields.as_bytes()].concat());
                socket.write_all(&[late, answer].concat()).await?;
            }
        }
    }

    #[tokio::test]
    async fn late_frames_of_ended_calls_do_not_close_the_shared_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forwarder = Forwarder::new(&[listener.local_addr().unwrap().to_string()], None);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(answer_late(socket));
            }
        });
        for call in 0..1500 {
            let get = Request::post("/Range").body(Body::empty()).unwrap();
            let response = forwarder.forward_call(get).await.unwrap();
            assert_eq!(response.headers()["stream"], format!("{:05}", 2 * call + 1));
        }
    }

    #[tokio::test]
    async fn only_a_call_that_was_not_executed_is_sent_again() {
        for (reason, is_repeated) in
            [(h2::Reason::REFUSED_STREAM, true), (h2::Reason::INTERNAL_ERROR, false)]
        {
            let (url, puts) = resetting(reason).await;
            let put = Request::post("/Put").body(Body::from("message")).unwrap();
            let outcome = Forwarder::new(&[url], None).forward_call(put).await;
            assert_eq!(outcome.is_ok(), is_repeated, "{reason}");
            assert_eq!(puts.load(Ordering::SeqCst), 1 + usize::from(is_repeated), "{reason}");
        }
    }
}
