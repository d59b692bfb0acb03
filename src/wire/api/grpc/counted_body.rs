//! [`CountedBody`]: counts the bytes of a response until they are written to the socket, so
//! that a client that does not read cannot fill the memory (`memory/unsent.rs`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tonic::Status;

use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::response::Body;
use crate::api::grpc::trailers::reencode_grpc_message;
use crate::api::memory::unsent::{
    SelfReservingStreamMarker, SendCapacityFuture, UnsentBytes, UnsentBytesGuard,
};

/// The memory overhead of a response, in bytes, until its HTTP/2 stream is closed.
const RESPONSE_OVERHEAD_BYTES: usize = 1024;

/// Wraps a response's body, so that its bytes count as unsent until they are written to the socket.
pub(crate) fn track_unsent_bytes(
    unsent: &Arc<UnsentBytes>,
    mut response: http::Response<Body>,
) -> http::Response<CountedBody> {
    // Only a response without a message has its status in the headers.
    if !matches!(response.body(), Body::Message(_)) {
        reencode_grpc_message(response.headers_mut());
    }

    // Such a stream reserves the bytes of each message before it builds the message.
    let counts_ahead = response.extensions().get::<SelfReservingStreamMarker>().is_some();
    response.map(|body| {
        // `made` is the number of the body's bytes that are in memory already.
        let made = match &body {
            Body::Message(message) => message.len(),
            Body::Other(body) => usize::try_from(body.size_hint().lower()).unwrap_or(0),
            // These bodies are produced chunk by chunk.
            _ => 0,
        };

        // Open streams are not counted: HTTP/2 limits their number.
        let is_stream = matches!(body, Body::Other(_)) && made == 0;
        let response = unsent.claim(if is_stream { 0 } else { RESPONSE_OVERHEAD_BYTES });
        let made = unsent.claim(made);
        CountedBody {
            body,
            unsent: Arc::clone(unsent),
            made,
            _response: response,
            counts_ahead,
            queued: None,
            counter: None,
        }
    })
}

/// The body of a response whose bytes are counted until they are sent.
pub(crate) struct CountedBody {
    body: Body,
    unsent: Arc<UnsentBytes>,
    /// The guard that counts the body's bytes that are already in memory as unsent.
    made: UnsentBytesGuard,
    _response: UnsentBytesGuard,
    /// Whether the stream reserves its unsent bytes itself. It then must not wait here, where its
    /// own reservation would block it.
    counts_ahead: bool,
    queued: Option<SendCapacityFuture>,
    /// Counts the messages of a gRPC call for the metrics.
    counter: Option<ByteCounter>,
}

impl CountedBody {
    /// Marks the body as a gRPC response, whose message bytes `counter` adds to the metrics.
    pub(crate) fn set_metrics_counter(&mut self, counter: ByteCounter) {
        self.counter = Some(counter);
    }
}

/// A chunk of a response, which counts as unsent until it is written to the socket.
#[derive(Default)]
pub(crate) struct UnsentChunk {
    bytes: Bytes,
    _claim: Option<UnsentBytesGuard>,
}

impl UnsentChunk {
    /// Returns the only chunk of a response, which also counts the response's overhead.
    pub(crate) fn of_whole_response(unsent: &Arc<UnsentBytes>, bytes: Bytes) -> UnsentChunk {
        UnsentChunk { _claim: Some(unsent.claim(RESPONSE_OVERHEAD_BYTES + bytes.len())), bytes }
    }
}

impl HttpBody for CountedBody {
    type Data = UnsentChunk;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<UnsentChunk>, Status>>> {
        let this = self.get_mut();
        // A body that is in memory already takes less memory as it is sent, so it need not wait.
        if matches!(this.body, Body::Other(_)) && this.made.is_empty() && !this.counts_ahead {
            std::task::ready!(this.unsent.poll_stream_send_capacity(cx, &mut this.queued));
        }

        // The trailers of `Body::Success` are in etcd's form already.
        let is_success = matches!(this.body, Body::Success);
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        polled.map_ok(|mut frame| {
            if !is_success && let Some(trailers) = frame.trailers_mut() {
                reencode_grpc_message(trailers);
            }

            frame.map_data(|bytes| {
                if let Some(counter) = &mut this.counter {
                    counter.count(&bytes);
                }
                // The chunk takes its bytes over from the body's guard, and counts any that the
                // guard lacks.
                UnsentChunk { _claim: Some(this.made.split_off(bytes.len())), bytes }
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for UnsentChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn message(bytes: usize) -> http::Response<Body> {
        http::Response::new(Body::Message(vec![7; bytes].into()))
    }

    fn next(body: &mut CountedBody) -> Option<Frame<UnsentChunk>> {
        let mut cx = Context::from_waker(Waker::noop());
        match Pin::new(body).poll_frame(&mut cx) {
            Poll::Ready(frame) => frame.map(Result::unwrap),
            Poll::Pending => panic!("it is pending"),
        }
    }

    #[test]
    fn a_response_counts_until_its_bytes_are_dropped() {
        let unsent = UnsentBytes::new(Arc::default());
        let bytes = || unsent.bytes();
        let mut body = track_unsent_bytes(&unsent, message(5000)).into_body();
        assert_eq!(bytes(), RESPONSE_OVERHEAD_BYTES + 5000);
        let data = next(&mut body).unwrap().into_data().unwrap_or_else(|_| panic!("it is data"));
        assert_eq!((data.remaining(), bytes()), (5000, RESPONSE_OVERHEAD_BYTES + 5000));
        assert!(next(&mut body).unwrap().is_trailers());
        drop(body);
        assert_eq!(bytes(), 5000, "the connection still has them");
        drop(data);
        assert_eq!(bytes(), 0);
    }

    #[test]
    fn a_page_counts_before_it_is_sent() {
        let unsent = UnsentBytes::new(Arc::default());
        let page = axum::body::Body::from(vec![7; 150_000]);
        let page = http::Response::new(Body::Other(tonic::body::Body::new(page)));
        let body = track_unsent_bytes(&unsent, page);
        assert_eq!(unsent.bytes(), RESPONSE_OVERHEAD_BYTES + 150_000);
        drop(body);
        assert_eq!(unsent.bytes(), 0);
    }
}
