//! Sends each message as a request, while another member has no stream open: it has just started,
//! cannot reach this member, or does not know it yet.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use futures::{StreamExt as _, stream};
use http::StatusCode;
use prost::Message as _;

use super::local::Local;
use super::outgoing::SILENCE_MAX;
use super::queue::{Limits, Queue, Taker};
use super::urls::Urls;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::Message;

/// The largest message that is sent so: one append of usual size.
pub(super) const POST_BYTES_MAX: usize = 4 << 20;

/// How many requests are open at once; etcd's number.
pub(super) const REQUESTS_MAX: usize = 4;

/// How many messages may wait; etcd's number. Each takes a round trip, so they can arrive faster
/// than they leave. A longer queue would then delay every message until its sender has given up,
/// whereas raft makes up for a lost one with the next.
pub(super) const WAITING_MAX: usize = 64;

/// How many bytes may wait.
const WAITING_BYTES_MAX: usize = 8 << 20;

/// An empty queue for these messages.
pub(super) fn queue() -> Arc<Queue> {
    Queue::new(Limits {
        bytes: WAITING_BYTES_MAX,
        messages: WAITING_MAX,
        message_bytes: POST_BYTES_MAX,
    })
}

/// Sends the messages of a queue until it is closed. They may arrive in another order. A message
/// is never sent twice: it may hold a proposal.
pub(super) async fn send(local: Arc<Local>, to: MemberId, urls: Arc<Urls>, messages: Taker) {
    let (local, urls, messages) = (&local, &urls, &messages);
    let send_one = |message: Message| async move {
        let Err(error) = post(local, to, urls, &message).await else { return };
        // Else a member that returns would get proposals whose callers gave up a minute ago.
        messages.clear();
        local.lost(to);
        tracing::debug!("peer-id" = to.to_string(), %error, "lost a message");
        if !local.replica.reader().members().iter().any(|member| member.id == to.0) {
            local.unanswered.add(to, &error);
        }
    };
    let waiting = stream::poll_fn(|cx| messages.poll_take(cx, 1)).flat_map(stream::iter);
    waiting.for_each_concurrent(REQUESTS_MAX, send_one).await;
}

async fn post(local: &Local, to: MemberId, urls: &Urls, message: &Message) -> io::Result<()> {
    let url = urls.used().ok_or_else(|| io::Error::other("the member has no peer URLs"))?;
    let body = message.encode_to_vec();
    let bytes = body.len() as u64;
    let request = local.post("application/protobuf");
    let answer = local.client.ask(&url, "/raft", request, Body::from(body), SILENCE_MAX).await;
    let answer = answer.inspect_err(|_why| urls.failed(&url))?;
    if answer.status == StatusCode::NO_CONTENT {
        local.metrics.sent_bytes.with_label_values(&[to.to_string()]).inc_by(bytes);
        return Ok(());
    }
    urls.failed(&url);
    let text = answer.text();
    local.check_refusal(&url, answer.status, &answer.headers, &text);
    Err(io::Error::other(format!("{url} refuses a message: {}: {text}", answer.status.as_u16())))
}
