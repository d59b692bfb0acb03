//! [`OutgoingStream`]: the messages to another member, as the body of a response. The response
//! ends when the connection does.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use prometheus::IntCounter;
use tokio::time::{Sleep, sleep};

use super::codec::{RaftStreamEncoder, RaftStreamKind, encoded_bytes_max};
use super::local::LocalMember;
use super::queue::QueueConsumer;
use super::stock::has_kat_entries;
use kat_core::tasks::next_check_time;
use kat_proto::ids::MemberId;

/// How long a peer may send nothing before the connection counts as dead, as in etcd.
pub(super) const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The target size, in bytes, of one chunk of the response body; a larger message exceeds it.
/// Several chunks are written with one system call.
const BODY_CHUNK_BYTES: usize = 256 << 10;

/// The HTTP response body that streams raft messages to a peer on one connection.
pub(super) struct OutgoingStream {
    local: Arc<LocalMember>,
    to: MemberId,
    /// Whether stock etcd has opened the connection.
    is_stock: bool,
    messages: QueueConsumer,
    encoder: RaftStreamEncoder,
    next_keep_alive: Pin<Box<Sleep>>,
    sent_bytes: IntCounter,
}

impl OutgoingStream {
    /// Creates a body that streams the messages of a queue. Must be called inside a tokio runtime.
    pub(super) fn new(
        local: Arc<LocalMember>,
        to: MemberId,
        channel: RaftStreamKind,
        is_stock: bool,
        messages: QueueConsumer,
    ) -> OutgoingStream {
        let next_keep_alive = Box::pin(sleep(Duration::ZERO));
        let sent_bytes = local.metrics.sent_bytes.with_label_values(&[to.to_string()]);
        let encoder = RaftStreamEncoder::new(channel);
        OutgoingStream { local, to, is_stock, messages, encoder, next_keep_alive, sent_bytes }
    }
}

impl Body for OutgoingStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut piece = BytesMut::new();
        match self.messages.poll_messages(cx, BODY_CHUNK_BYTES) {
            // Stock etcd would skip an entry of kat, or crash on it, so the stream ends instead.
            Poll::Ready(Some(messages))
                if self.is_stock && messages.iter().any(has_kat_entries) =>
            {
                return Poll::Ready(None);
            }
            Poll::Ready(Some(messages)) => {
                piece.reserve(messages.iter().map(encoded_bytes_max).sum());
                for message in &messages {
                    self.encoder.write_message(message, &mut piece);
                }
            }
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => {
                // The peer treats a silent stream as dead.
                ready!(self.next_keep_alive.as_mut().poll(cx));
                self.next_keep_alive.as_mut().reset(next_check_time(PEER_IDLE_TIMEOUT / 3));
                self.encoder.write_keep_alive(&mut piece);
            }
        }

        self.sent_bytes.inc_by(piece.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(piece.freeze()))))
    }
}

impl Drop for OutgoingStream {
    fn drop(&mut self) {
        self.local.report_lost_messages(self.to);
    }
}
