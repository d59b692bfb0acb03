//! Answers HTTP/1 clients that close their sending side after the request, as `nc -N`, BusyBox's
//! `nc` and `socat` do in check scripts.
//!
//! A server cannot distinguish such a client from one that has disconnected, and hyper drops the
//! request of either. hyper's option for half-closed connections would keep the watches and the
//! waiting locks of disconnected clients. So [`HalfCloseFilter`] delays the EOF, but only while a
//! request is open that ends by itself.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::api::listen::usage::BodyWithGuard;
use crate::net::filter::{Filter, Filtered};

/// How long a response may make no progress after the client's EOF. A member without a quorum
/// responds within seven seconds.
const HALF_CLOSED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The suffixes of the JSON gateway's paths whose calls may last until their client disconnects.
const LONG_LIVED_PATH_SUFFIXES: [&str; 4] =
    ["/watch", "/lock/lock", "/election/campaign", "/election/observe"];

/// The states of a response: none is pending, it is being built, or it is complete and may still be
/// in hyper's buffer.
const RESPONSE_NONE: u8 = 0;
const RESPONSE_PENDING: u8 = 1;
const RESPONSE_BUFFERED: u8 = 2;

/// Whether a response is pending on an HTTP/1 connection, which has one response at a time.
#[derive(Clone, Default)]
pub(super) struct ResponseState(Arc<AtomicU8>);

impl ResponseState {
    /// Marks the response to a request as pending, unless the request is HTTP/2 or lasts until its
    /// client disconnects.
    pub(super) fn mark_pending<B>(&self, request: &http::Request<B>) -> PendingResponse {
        if request.version() == http::Version::HTTP_2
            || lasts_until_disconnect(request.uri().path())
        {
            return PendingResponse(None);
        }
        self.0.store(RESPONSE_PENDING, Ordering::Relaxed);
        PendingResponse(Some(self.clone()))
    }

    /// Wraps a connection in the filter that delays its EOF while a response is pending.
    pub(super) fn wrap_connection<I>(&self, io: I) -> Filtered<I, HalfCloseFilter> {
        Filtered { io, filter: HalfCloseFilter { responses: self.clone(), held: None } }
    }
}

/// Whether a request must end at the client's EOF, because it would not end by itself.
fn lasts_until_disconnect(path: &str) -> bool {
    let carries_raft = path.starts_with("/raft") && path != "/raft/probing";
    carries_raft || LONG_LIVED_PATH_SUFFIXES.iter().any(|ending| path.ends_with(ending))
}

/// A guard that marks a response as pending, so that the connection's EOF is delayed.
pub(super) struct PendingResponse(Option<ResponseState>);

impl PendingResponse {
    /// Moves the guard into the response's body, so that the response is pending until its body is
    /// dropped.
    pub(super) fn attach_to_response<B>(
        self,
        response: http::Response<B>,
    ) -> http::Response<BodyWithGuard<B, PendingResponse>> {
        response.map(|body| BodyWithGuard::new(body, self))
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(responses) = &self.0 {
            responses.0.store(RESPONSE_BUFFERED, Ordering::Relaxed);
        }
    }
}

/// A connection filter that reports the client's EOF only after the pending response is sent.
pub(super) struct HalfCloseFilter {
    responses: ResponseState,
    /// The response timeout, set while the EOF is delayed.
    held: Option<Pin<Box<Sleep>>>,
}

impl Filter for HalfCloseFilter {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let read = ready!(Pin::new(io).poll_read(cx, buffer));
        let has_ended = match &read {
            // A read that adds nothing to a buffer with room is the EOF.
            Ok(()) => room > 0 && buffer.remaining() == room,
            // The TLS client closed the connection without a `close_notify` alert.
            Err(why) => why.kind() == io::ErrorKind::UnexpectedEof,
        };

        // hyper would drop the request at the EOF, so the EOF waits while a response is pending.
        if has_ended && self.responses.0.load(Ordering::Relaxed) != RESPONSE_NONE {
            let held =
                self.held.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSED_RESPONSE_TIMEOUT)));
            ready!(held.as_mut().poll(cx));
        }
        Poll::Ready(read)
    }

    /// Extends the time limit if a write has made progress.
    fn on_write(&mut self, is_ready: bool) {
        if is_ready && let Some(held) = &mut self.held {
            held.as_mut().reset(Instant::now() + HALF_CLOSED_RESPONSE_TIMEOUT);
        }
    }

    /// hyper flushes a connection only when its own buffer is empty.
    fn on_flushed(&mut self, cx: &Context<'_>) {
        if self.responses.0.load(Ordering::Relaxed) == RESPONSE_BUFFERED {
            self.responses.0.store(RESPONSE_NONE, Ordering::Relaxed);
            if self.held.take().is_some() {
                cx.waker().wake_by_ref();
            }
        }
    }
}
