//! [`Reply`]: sends the response of an HTTP/2 stream through h2, and notices if the client cancels
//! the stream.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Buf as _;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::CONTENT_LENGTH;
use hyper::body::Body;

use crate::api::grpc::counted_body::UnsentChunk;
use crate::api::grpc::response::grpc_response_with_body;
use crate::api::grpc::trailers::success_trailers;

/// The sending side of a stream that has no response yet. Dropping it resets the stream.
pub(super) struct Reply(pub(super) SendResponse<UnsentChunk>);

impl Reply {
    /// Awaits `work`, which makes the response. Returns `None` if the stream has ended first.
    pub(super) fn unless_cancelled<F: Future + Unpin>(
        &mut self,
        mut work: F,
    ) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |cx| match Pin::new(&mut work).poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => self.0.poll_reset(cx).map(|_reason| None),
        })
    }

    /// Queues the whole response of a successful gRPC call with one message.
    pub(super) fn send_message(&mut self, message: UnsentChunk) -> Result<(), h2::Error> {
        let mut stream = self.0.send_response(grpc_response_with_body(()), false)?;
        stream.send_data(message, false)?;
        stream.send_trailers(success_trailers())
    }

    /// Queues the headers of a response. Returns the future that sends its body, if it has one.
    pub(super) fn send_head<B: Body<Data = UnsentChunk> + Unpin>(
        &mut self,
        response: http::Response<B>,
    ) -> Option<impl Future<Output = ()> + use<B>> {
        let (mut head, body) = response.into_parts();
        let has_body = !body.is_end_stream();
        if has_body && let Some(length) = body.size_hint().exact() {
            head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
        }

        // An error means that the client has cancelled the stream.
        let stream = self.0.send_response(http::Response::from_parts(head, ()), !has_body).ok()?;
        has_body.then_some(async move { send_body(body, stream).await.unwrap_or_default() })
    }
}

/// Sends a body as fast as its client reads. Returns `None` if the stream has ended before it.
async fn send_body<B: Body<Data = UnsentChunk> + Unpin>(
    mut body: B,
    mut stream: SendStream<UnsentChunk>,
) -> Option<()> {
    loop {
        let next = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_reason) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map_err(drop).map(Some),
        });
        let chunk = match next.await? {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(chunk) => chunk,
                Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
            },
            Some(Err(())) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            }
            None => return stream.send_data(UnsentChunk::default(), true).ok(),
        };

        // Capacity is requested only for a chunk that exists: an idle stream must not hold a part
        // of the connection's window. h2 raises the request to the chunk's size.
        if chunk.has_remaining() {
            stream.reserve_capacity(1);
            poll_fn(|cx| poll_capacity(&mut stream, cx)).await?;
        }

        let is_last = body.is_end_stream();
        stream.send_data(chunk, is_last).ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// Waits until h2 accepts more bytes for a stream. Returns `None` if the stream has ended.
fn poll_capacity(stream: &mut SendStream<UnsentChunk>, cx: &mut Context<'_>) -> Poll<Option<()>> {
    while stream.capacity() == 0 {
        if !matches!(ready!(stream.poll_capacity(cx)), Some(Ok(_))) {
            return Poll::Ready(None);
        }
    }
    Poll::Ready(Some(()))
}
