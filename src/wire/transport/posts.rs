//! Sends each raft message as a POST request while the peer has no stream open: the peer has just
//! started, cannot reach this member, or does not know this member yet.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use futures::{StreamExt as _, stream};
use http::StatusCode;
use prost::Message as _;

use super::local::LocalMember;
use super::outgoing::PEER_IDLE_TIMEOUT;
use super::queue::{QueueConsumer, QueueLimits, SendQueue};
use super::urls::PeerUrls;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::Message;

/// The size limit of a POSTed raft message, which fits one append of the usual size.
pub(super) const POSTED_MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The maximum number of concurrent POST requests to one peer, as in etcd.
pub(super) const POSTS_IN_FLIGHT_MAX: usize = 4;

/// The most raft messages that may queue for POSTing to one peer, as in etcd. Each POST takes a
/// round trip, so the queue can grow faster than it drains. A longer queue would then delay every
/// message until its sender has timed out, whereas raft recovers quickly from a dropped message.
pub(super) const QUEUED_MESSAGES_MAX: usize = 64;

/// The most bytes of messages that may queue for POSTing to one peer.
const QUEUED_BYTES_MAX: usize = 8 << 20;

/// Creates an empty queue with the limits for POSTed messages.
pub(super) fn new_post_queue() -> Arc<SendQueue> {
    SendQueue::new(QueueLimits {
        bytes: QUEUED_BYTES_MAX,
        messages: QUEUED_MESSAGES_MAX,
        message_bytes: POSTED_MESSAGE_BYTES_MAX,
    })
}

/// POSTs the raft messages of a queue to peer `to` until the queue is closed. The requests run
/// concurrently, so messages may be reordered. A failed message is never resent, because it may
/// hold a proposal that would be applied twice.
pub(super) async fn post_queued_messages(
    local: Arc<LocalMember>,
    to: MemberId,
    urls: Arc<PeerUrls>,
    messages: QueueConsumer,
) {
    let local = &local;
    let urls = &urls;
    let messages = &messages;

    let send_one = |message: Message| async move {
        let Err(error) = post_message(local, to, urls, &message).await else { return };
        // Otherwise a peer that comes back would get proposals whose callers gave up a minute ago.
        messages.clear();
        local.report_lost_messages(to);
        tracing::debug!("peer-id" = to.to_string(), %error, "lost a message");

        // This member opens no stream to an unlisted peer, so no other log line shows the failure.
        if !local.replica.reader().members().iter().any(|member| member.id == to.0) {
            local.unanswered.log_failure(to, &error);
        }
    };

    // The limit of one byte takes one message at a time, and leaves the rest in the queue.
    let waiting = stream::poll_fn(|cx| messages.poll_messages(cx, 1)).flat_map(stream::iter);
    waiting.for_each_concurrent(POSTS_IN_FLIGHT_MAX, send_one).await;
}

/// POSTs one raft message to the peer's current URL, and switches to the next URL on a failure.
async fn post_message(
    local: &LocalMember,
    to: MemberId,
    urls: &PeerUrls,
    message: &Message,
) -> io::Result<()> {
    let url = urls.current_url().ok_or_else(|| io::Error::other("the member has no peer URLs"))?;
    let body = message.encode_to_vec();
    let bytes = body.len() as u64;
    let request = local.peer_post_builder("application/protobuf");

    let answer = local
        .client
        .send_and_read_short(&url, "/raft", request, Body::from(body), PEER_IDLE_TIMEOUT)
        .await;
    let answer = answer.inspect_err(|_why| urls.on_url_failed(&url))?;

    if answer.status == StatusCode::NO_CONTENT {
        local.metrics.sent_bytes.with_label_values(&[to.to_string()]).inc_by(bytes);
        return Ok(());
    }

    urls.on_url_failed(&url);
    let text = answer.body_text();
    // The rejection may say that this member is removed, and must exit.
    local.handle_error_response(&url, answer.status, &answer.headers, &text);
    Err(io::Error::other(format!("{url} refuses a message: {}: {text}", answer.status.as_u16())))
}
