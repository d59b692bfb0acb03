//! The routes below `/raft`, on which other members send messages of raft, and receive them.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use hyper::body::Body as _;
use prost::Message as _;

use super::codec::{Channel, ENTRY_OVERHEAD_BYTES};
use super::history;
use super::identity;
use super::local::{LocalMember, REMOVED};
use super::posts::POST_BYTES_MAX;
use super::refused::{PeerError, UNKNOWN_SENDER};
use super::stock;
use super::transport::{Transport, UNKNOWN_LABEL};
use crate::net::respond::{JSON, respond};
use kat_core::replica::held_by_sender;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};
use kat_proto::kat::peer::{Message, MessageType, Snapshot};
use kat_upkeep::old_cluster::{Sender, is_old};

/// How long a member may take to send the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// POSTed messages up to this size, in bytes, bypass the concurrency limit, so that votes never
/// wait for large messages or slow senders.
const SMALL_MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// The most log entries in a POSTed raft message. A real append has at most 1 MiB, with at least
/// eight bytes per entry, but a non-member could send millions of empty entries.
const ENTRIES_MAX: usize = 1 << 17;

/// Middleware that rejects a peer request from another cluster or an incompatible version, or from
/// a process that runs on a copied or outdated data directory.
pub(super) async fn admit(
    State(transport): State<Transport>,
    request: Request,
    next: Next,
) -> Response {
    let Ok(local) = transport.attached() else { return next.run(request).await };
    let headers = request.headers().clone();
    let theirs =
        identity::header_text(&headers, &identity::CLUSTER_ID_HEADER).and_then(identity::member_id);
    let (cluster, history) = (theirs.map(|id| ClusterId(id.0)), history::parse(&headers));
    if let Some((id, urls)) = identity::sender(&headers)
        && is_old(&transport, &local.replica, Sender { id, urls, cluster, history }).await
    {
        transport.stop().await;
        return PeerError::new(StatusCode::SERVICE_UNAVAILABLE, "not ready").into_response();
    }
    let is_stock = local.is_stock(&headers);
    let checked = match identity::check(&headers, local.replica.identity().cluster) {
        Ok(()) if is_stock => stock::check_headers(&headers),
        Ok(()) if !transport.runs_kat(&local, &headers).await => Err(identity::OTHER_VERSION),
        Ok(()) => history::check_request(&local.replica, &headers).await,
        refused => refused,
    };
    if let Err(why) = checked {
        let refused = PeerError::new(StatusCode::PRECONDITION_FAILED, why);
        local.refusals.add(&refused, &headers);
        let mut response = refused.into_response();
        if let Some(ClusterId(id)) = cluster.filter(|id| local.replica.was_cluster(*id)) {
            response.headers_mut().insert(identity::RECOVERED_FROM_HEADER, identity::hex(id));
        }
        return response;
    }
    // Stock etcd does not name its process.
    if !is_stock && let Err(why) = transport.check_process(&local, &headers).await {
        let told = format!("{}; {}", why.reason(), why.fix());
        local.exclusions.add(&PeerError(StatusCode::CONFLICT, told.into()), &headers);
        return PeerError::new(StatusCode::CONFLICT, why.reason()).into_response();
    }
    transport.add_unlisted_sender(&headers);
    let mut response = next.run(request).await;
    // Stock etcd treats any 403 as its removal from the cluster, and exits.
    if is_stock && response.status() == StatusCode::FORBIDDEN {
        let sender = identity::sender_id(&headers);
        if !sender.is_some_and(|sender| local.replica.reader().was_removed(sender)) {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
    }
    response
}

/// Serves `POST /raft`: receives one raft message.
pub(super) async fn message(
    State(transport): State<Transport>,
    request: Request,
) -> Result<Response, PeerError> {
    let local = transport.attached()?;
    let (head, body) = request.into_parts();
    let received = async {
        let is_small =
            body.size_hint().upper().is_some_and(|bytes| bytes <= SMALL_MESSAGE_BYTES_MAX);
        let place = async { if is_small { None } else { Some(local.bodies.acquire().await) } };
        let _place = tokio::time::timeout(BODY_TIMEOUT, place).await.map_err(|_elapsed| {
            PeerError::new(StatusCode::SERVICE_UNAVAILABLE, "too many messages at once")
        })?;
        let bytes = read_body(body, POST_BYTES_MAX).await?;
        let size = bytes.len();
        let message = Message::decode(bytes);
        let mut message =
            message.map_err(|_why| PeerError::bad("error unmarshalling raft message"))?;
        // etcd 3.5 puts an empty snapshot into every message.
        let is_empty = |it: &Snapshot| it.metadata.as_ref().is_some_and(|place| place.index == 0);
        message.snapshot.take_if(|it| local.is_stock(&head.headers) && is_empty(it));
        if message.entries.len() > ENTRIES_MAX || message.snapshot.is_some() {
            return Err(PeerError::bad("the message has too many entries, or a snapshot"));
        }
        check_log_position(&local, &message)?;
        Ok((message, size))
    };
    let (message, bytes) = received.await.inspect_err(|refused| {
        local.refusals.add(refused, &head.headers);
        local.metrics.received_failures.with_label_values(&[UNKNOWN_LABEL]).inc();
    })?;
    let name = transport.metric_label(MemberId(message.from));
    local.metrics.received_bytes.with_label_values(&[name]).inc_by(bytes as u64);
    transport.record_posted_promise(&local, &head.headers, &message);
    let weight = bytes as u64 + ENTRY_OVERHEAD_BYTES * message.entries.len() as u64;
    Ok(match local.receive(message, usize::try_from(weight).unwrap_or(usize::MAX)).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(why) => {
            respond(StatusCode::FORBIDDEN, JSON, serde_json::json!({ "message": why }).to_string())
        }
    })
}

/// Rejects a POSTed raft message that commits or acknowledges entries which this member's log
/// lacks. Passing such a message to raft would end the process, because it implies that the disk
/// has lost entries. That is right for a stream that this member has opened, but a POST may come
/// from a non-member.
fn check_log_position(local: &LocalMember, message: &Message) -> Result<(), PeerError> {
    let is_heartbeat = message.r#type() == MessageType::MsgHeartbeat;
    if is_heartbeat && LogIndex(message.commit) > local.replica.status().last {
        return Err(PeerError::bad("the heartbeat commits entries that this member does not have"));
    }
    if LogIndex(held_by_sender(message)) > local.replica.status().last {
        return Err(PeerError::bad(
            "the message acknowledges entries that this member does not have",
        ));
    }
    Ok(())
}

/// Reads a request body of at most `bytes_max` bytes, within `BODY_TIMEOUT`.
pub(super) async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, PeerError> {
    let bytes = tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, bytes_max)).await;
    let bytes = bytes.map_err(|_elapsed| PeerError::bad("error reading body"))?;
    bytes.map_err(|_why| PeerError::bad("error reading body"))
}

/// Serves `/raft/stream`: streams raft messages to the requesting peer until the connection ends.
pub(super) async fn stream(
    State(transport): State<Transport>,
    Path((channel, from)): Path<(String, String)>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, PeerError> {
    if method != Method::GET {
        return Err(PeerError::new(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"));
    }
    let local = transport.attached()?;
    let connect = || {
        let channels = [Channel::Messages, Channel::Appends];
        let channel = channels.into_iter().find(|one| one.name() == channel);
        let channel = channel.ok_or_else(|| not_found("invalid path"))?;
        let from = identity::member_id(&from).ok_or_else(|| not_found("invalid from"))?;
        if local.replica.reader().was_removed(from) {
            return Err(PeerError::new(StatusCode::GONE, REMOVED));
        }
        let to =
            identity::header_text(&headers, &identity::TO_HEADER).and_then(identity::member_id);
        if to != Some(local.id()) {
            return Err(PeerError::new(StatusCode::PRECONDITION_FAILED, identity::OTHER_MEMBER));
        }
        let is_stock = local.is_stock(&headers);
        transport.connect(from, channel, is_stock).ok_or_else(|| not_found(UNKNOWN_SENDER))
    };
    let messages = connect().inspect_err(|refused| local.refusals.add(refused, &headers))?;
    Ok(Response::new(Body::new(messages)))
}

fn not_found(text: &'static str) -> PeerError {
    PeerError::new(StatusCode::NOT_FOUND, text)
}
