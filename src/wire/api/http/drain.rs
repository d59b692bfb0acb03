//! [`DrainingBody`]: reads the rest of a request's body after the request was refused.
//!
//! A refused request's body may be unread when the response is sent. If the connection is
//! closed then, the kernel resets it, and the client may lose the response. So the rest of
//! the body is read and dropped, up to a limit of size and time.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;

use crate::api::grpc::inbound::InboundBody;

/// The maximum number of bytes that are drained from a refused request's body.
const DRAINED_BYTES_MAX: usize = 8 << 20;

/// How long a client may take to send the rest of a refused request's body.
const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A request body whose unread rest is drained when the body is dropped.
pub(crate) struct DrainingBody(Option<InboundBody>);

impl DrainingBody {
    /// Wraps a request's body so that its unread rest is drained on drop. A body with an `Expect`
    /// header is not drained, because the client does not send it unasked.
    pub(crate) fn wrap_request(
        request: http::Request<InboundBody>,
    ) -> http::Request<axum::body::Body> {
        let is_withheld = request.headers().contains_key(http::header::EXPECT);
        request.map(|body| {
            if is_withheld || body.is_end_stream() {
                axum::body::Body::new(body)
            } else {
                axum::body::Body::new(DrainingBody(Some(body)))
            }
        })
    }
}

impl Body for DrainingBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.0 = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for DrainingBody {
    fn drop(&mut self) {
        let Some(body) = self.0.take().filter(|body| !body.is_end_stream()) else { return };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(tokio::time::timeout(BODY_DRAIN_TIMEOUT, drain_body(body)));
        }
    }
}

/// Reads a body and drops it.
async fn drain_body(mut body: InboundBody) {
    let mut left = DRAINED_BYTES_MAX;
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
    {
        let Some(rest) = left.checked_sub(frame.data_ref().map_or(0, Bytes::len)) else { return };
        left = rest;
    }
}
