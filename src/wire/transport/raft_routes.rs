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

use super::codec::{ENTRY_OVERHEAD_BYTES, RaftStreamKind};
use super::history;
use super::identity;
use super::local::{LocalMember, REMOVED_MEMBER_MESSAGE};
use super::posts::POSTED_MESSAGE_BYTES_MAX;
use super::refused::{PeerError, UNKNOWN_SENDER_MESSAGE};
use super::stock;
use super::transport::{Transport, UNKNOWN_SENDER_LABEL};
use crate::net::respond::{JSON_CONTENT_TYPE, respond};
use crate::net::version::{check_kat_release, has_kat_version_header};
use kat_core::replica::held_by_sender;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};
use kat_proto::kat::peer::{Message, MessageType, Snapshot};
use kat_upkeep::old_cluster::{Sender, is_old};

/// How long a member may take to send the body of a request.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// POSTed messages up to this size, in bytes, bypass the concurrency limit, so that votes never
/// wait for large messages or slow senders.
const SMALL_MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// The most log entries in a POSTed raft message. A real append has at most 1 MiB, with at least
/// eight bytes per entry, but a non-member could send millions of empty entries.
const POSTED_ENTRIES_MAX: usize = 1 << 17;

/// Middleware that rejects a peer request from another cluster or an incompatible version, or from
/// a process that runs on a copied or outdated data directory.
pub(super) async fn admit_peer_request(
    State(transport): State<Transport>,
    request: Request,
    next: Next,
) -> Response {
    let Ok(local) = transport.local_member() else { return next.run(request).await };

    let headers = request.headers().clone();
    let theirs = identity::header_text(&headers, &identity::CLUSTER_ID_HEADER)
        .and_then(identity::parse_member_id);
    let cluster = theirs.map(|id| ClusterId(id.0));
    let history = history::parse_history_header(&headers);
    // If the sender is from this member's old cluster, this member must stop answering: the sender
    // would count it as a voter, although its history differs.
    if let Some((id, urls)) = identity::sender_id_and_urls(&headers)
        && is_old(&transport, &local.replica, Sender { id, urls, cluster, history }).await
    {
        transport.stop().await;
        return PeerError::new(StatusCode::SERVICE_UNAVAILABLE, "not ready").into_response();
    }

    if let Err(why) = check_kat_release(&headers) {
        let refused = PeerError(StatusCode::PRECONDITION_FAILED, why.into());
        local.refusals.log_rejection(&refused, &headers);
        return refused.into_response();
    }

    let is_stock = local.is_from_stock_etcd(&headers);
    let checked =
        match identity::check_cluster_and_version(&headers, local.replica.identity().cluster) {
            Ok(()) if is_stock => stock::check_version_header(&headers),
            Ok(()) if !has_kat_version_header(&headers) => Err(identity::VERSION_MISMATCH_MESSAGE),
            Ok(()) => history::check_request_history(&local.replica, &headers).await,
            refused => refused,
        };

    if let Err(why) = checked {
        let refused = PeerError::new(StatusCode::PRECONDITION_FAILED, why);
        local.refusals.log_rejection(&refused, &headers);
        let mut response = refused.into_response();
        // The header informs a member of the former cluster that `recover` has left it behind.
        if let Some(ClusterId(id)) = cluster
            && local.replica.was_cluster(ClusterId(id))
        {
            response
                .headers_mut()
                .insert(identity::RECOVERED_FROM_HEADER, identity::hex_header_value(id));
        }
        return response;
    }

    // Stock etcd does not name its process.
    if !is_stock && let Err(why) = transport.check_sender_process(&local, &headers).await {
        let told = format!("{}; {}", why.reason(), why.fix());
        local.exclusions.log_rejection(&PeerError(StatusCode::CONFLICT, told.into()), &headers);
        return PeerError::new(StatusCode::CONFLICT, why.reason()).into_response();
    }

    // Only a sender that has passed all checks gets a send queue. The queue must exist before
    // the handler passes the message to raft, or raft's response would be dropped.
    transport.add_unlisted_sender(&headers);
    let mut response = next.run(request).await;

    // Stock etcd treats any 403 as its removal from the cluster, and exits.
    if is_stock && response.status() == StatusCode::FORBIDDEN {
        let was_removed = identity::sender_id(&headers)
            .is_some_and(|sender| local.replica.reader().was_removed(sender));
        if !was_removed {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
    }
    response
}

/// Serves `POST /raft`: receives one raft message.
pub(super) async fn serve_posted_message(
    State(transport): State<Transport>,
    request: Request,
) -> Result<Response, PeerError> {
    let local = transport.local_member()?;
    let (head, body) = request.into_parts();

    let received = async {
        // Only large bodies wait for a permit, so that a vote never waits for a slow sender.
        let is_small =
            body.size_hint().upper().is_some_and(|bytes| bytes <= SMALL_MESSAGE_BYTES_MAX);
        let place = async { if is_small { None } else { Some(local.bodies.acquire().await) } };
        let _place = tokio::time::timeout(BODY_READ_TIMEOUT, place).await.map_err(|_elapsed| {
            PeerError::new(StatusCode::SERVICE_UNAVAILABLE, "too many messages at once")
        })?;

        let bytes = read_body(body, POSTED_MESSAGE_BYTES_MAX).await?;
        let size = bytes.len();
        let message = Message::decode(bytes);
        let mut message =
            message.map_err(|_why| PeerError::bad_request("error unmarshalling raft message"))?;

        // etcd 3.5 puts an empty snapshot into every message.
        let is_empty =
            |snapshot: &Snapshot| snapshot.metadata.as_ref().is_some_and(|place| place.index == 0);
        message
            .snapshot
            .take_if(|snapshot| local.is_from_stock_etcd(&head.headers) && is_empty(snapshot));

        // A POST may come from a non-member, and a snapshot must arrive with its data, on its
        // own route.
        if message.entries.len() > POSTED_ENTRIES_MAX || message.snapshot.is_some() {
            return Err(PeerError::bad_request("the message has too many entries, or a snapshot"));
        }
        check_log_position(&local, &message)?;
        Ok((message, size))
    };
    let (message, bytes) = received.await.inspect_err(|refused| {
        local.refusals.log_rejection(refused, &head.headers);
        local.metrics.received_failures.with_label_values(&[UNKNOWN_SENDER_LABEL]).inc();
    })?;

    let name = transport.metric_label(MemberId(message.from));
    local.metrics.received_bytes.with_label_values(&[name]).inc_by(bytes as u64);

    // The acknowledgement is recorded before raft can rely on it, as on a stream.
    transport.record_posted_ack(&local, &head.headers, &message);
    // Raft's queue counts memory, and a decoded entry takes more than its encoded bytes.
    let weight = bytes as u64 + ENTRY_OVERHEAD_BYTES * message.entries.len() as u64;

    let weight = usize::try_from(weight).unwrap_or(usize::MAX);
    Ok(match local.deliver_to_raft(message, weight).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(why) => respond(
            StatusCode::FORBIDDEN,
            JSON_CONTENT_TYPE,
            serde_json::json!({ "message": why }).to_string(),
        ),
    })
}

/// Rejects a POSTed raft message that commits or acknowledges entries which this member's log
/// lacks. Passing such a message to raft would end the process, because it implies that the disk
/// has lost entries. That is right for a stream that this member has opened, but a POST may come
/// from a non-member.
fn check_log_position(local: &LocalMember, message: &Message) -> Result<(), PeerError> {
    let is_heartbeat = message.r#type() == MessageType::MsgHeartbeat;
    if is_heartbeat && LogIndex(message.commit) > local.replica.status().last {
        return Err(PeerError::bad_request(
            "the heartbeat commits entries that this member does not have",
        ));
    }
    if LogIndex(held_by_sender(message)) > local.replica.status().last {
        return Err(PeerError::bad_request(
            "the message acknowledges entries that this member does not have",
        ));
    }
    Ok(())
}

/// Reads a request body of at most `bytes_max` bytes, within `BODY_READ_TIMEOUT`.
pub(super) async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, PeerError> {
    let bytes =
        tokio::time::timeout(BODY_READ_TIMEOUT, axum::body::to_bytes(body, bytes_max)).await;
    let bytes = bytes.map_err(|_elapsed| PeerError::bad_request("error reading body"))?;
    bytes.map_err(|_why| PeerError::bad_request("error reading body"))
}

/// Serves `/raft/stream`: streams raft messages to the requesting peer until the connection ends.
pub(super) async fn serve_raft_stream(
    State(transport): State<Transport>,
    Path((channel, from)): Path<(String, String)>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, PeerError> {
    if method != Method::GET {
        return Err(PeerError::new(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"));
    }
    let local = transport.local_member()?;

    let connect = || {
        let channels = [RaftStreamKind::Messages, RaftStreamKind::Appends];
        let channel = channels.into_iter().find(|one| one.path_segment() == channel);
        let channel = channel.ok_or_else(|| not_found_error("invalid path"))?;
        let from =
            identity::parse_member_id(&from).ok_or_else(|| not_found_error("invalid from"))?;

        // This response is how a member that was down during its removal learns of it.
        if local.replica.reader().was_removed(from) {
            return Err(PeerError::new(StatusCode::GONE, REMOVED_MEMBER_MESSAGE));
        }

        // The sender may be dialling the address of a member that this one has replaced.
        let to = identity::header_text(&headers, &identity::RECIPIENT_ID_HEADER)
            .and_then(identity::parse_member_id);
        if to != Some(local.id()) {
            to.inspect(|other| transport.beacon().on_call_for(*other));
            return Err(PeerError::new(
                StatusCode::PRECONDITION_FAILED,
                identity::RECIPIENT_MISMATCH_MESSAGE,
            ));
        }

        let is_stock = local.is_from_stock_etcd(&headers);
        transport
            .attach_outgoing_stream(from, channel, is_stock)
            .ok_or_else(|| not_found_error(UNKNOWN_SENDER_MESSAGE))
    };

    let messages =
        connect().inspect_err(|refused| local.refusals.log_rejection(refused, &headers))?;
    Ok(Response::new(Body::new(messages)))
}

fn not_found_error(text: &'static str) -> PeerError {
    PeerError::new(StatusCode::NOT_FOUND, text)
}
