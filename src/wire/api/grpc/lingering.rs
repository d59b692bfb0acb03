//! [`LingeringBody`]: the body of an HTTP/2 request, which is read a little longer than its call
//! lasts.
//!
//! A response may end before its request: the call is refused, or the client sends the end of the
//! request in a frame of its own. If the body is dropped then, h2 resets the stream, remembers it
//! for 5 s, and counts its late frames against the connection. A client ends or cancels such a
//! stream within a round trip, and then nothing remains of it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use hyper::body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use kat_core::budget;

/// How long the rest of a request is read and discarded before h2 resets the stream. A server
/// shutdown waits for this time.
const LINGER_TIMEOUT: Duration = Duration::from_millis(250);

/// Limits the unfinished bodies that this process drains, at about 1 KiB each. Further ones are
/// dropped.
static LINGER_PERMITS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(budget::scaled(1 << 16)));

/// A request body that, if it is dropped before its end, is read and discarded for a short time, so
/// that h2 need not reset the stream.
pub(crate) struct LingeringBody<B: Body + Send + Unpin + 'static> {
    /// `None` only during the drop.
    body: Option<B>,
    is_http2: bool,
}

impl<B: Body + Send + Unpin + 'static> LingeringBody<B> {
    /// Wraps the body of an HTTP/2 request.
    pub(crate) fn new(body: B) -> LingeringBody<B> {
        LingeringBody { body: Some(body), is_http2: true }
    }

    /// Wraps the body of a request of any HTTP version.
    pub(crate) fn wrap(request: http::Request<B>) -> http::Request<LingeringBody<B>> {
        let is_http2 = request.version() == http::Version::HTTP_2;
        request.map(|body| LingeringBody { body: Some(body), is_http2 })
    }
}

impl<B: Body + Send + Unpin + 'static> Drop for LingeringBody<B> {
    fn drop(&mut self) {
        let Some(mut body) = self.body.take() else { return };
        if !self.is_http2 {
            return;
        }

        // A request whose end has already arrived needs no task.
        let mut cx = Context::from_waker(Waker::noop());
        if poll_discard_until_end(&mut body, &mut cx).is_ready() {
            return;
        }

        // If too many bodies are being drained, this one is dropped, and h2 resets its stream.
        let Ok(permit) = LINGER_PERMITS.try_acquire() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            let discard = poll_fn(|cx| poll_discard_until_end(&mut body, cx));
            timeout(LINGER_TIMEOUT, discard).await.ok();
            drop(permit);
        });
    }
}

/// Discards frames until the client has ended or cancelled the request.
fn poll_discard_until_end(body: &mut (impl Body + Unpin), cx: &mut Context<'_>) -> Poll<()> {
    while !body.is_end_stream()
        && matches!(ready!(Pin::new(&mut *body).poll_frame(cx)), Some(Ok(_)))
    {}
    Poll::Ready(())
}

impl<B: Body + Send + Unpin + 'static> Body for LingeringBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
