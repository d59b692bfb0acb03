//! The bodies of gRPC responses: a message, or a long range that is read or encoded while
//! it is sent.
//!
//! The most frequent calls are served without tonic. Its general types take a third of the
//! processor time of a small call: boxed bodies, buffers of 8 KiB, streams of one message.

use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tonic::{Code, Status};

use crate::api::grpc::trailers::success_trailers;
use crate::api::memory::budget::{BudgetShare, ResponseBudget, large_response_bytes_min};
use crate::api::memory::chunks::{
    ChunkedEncoder, ENCODE_BATCH_BYTES, begin_grpc_message, encode_grpc_message,
};
use crate::api::services::encoded::{self, EncodedChunkStream};
use crate::api::services::listing::RowStream;
use crate::api::status;
use kat_core::store::RangeRows;
use kat_proto::etcdserverpb::RangeResponse;
use kat_proto::etcdserverpb::response_op::Response as Reply;

/// A response before it has its HTTP form. The usual one is small, and therefore cheap to move.
pub(crate) enum Answer {
    /// The one encoded message of a successful call.
    Message(Bytes),
    Other(Box<http::Response<Body>>),
}

impl Answer {
    /// Returns the response with its headers.
    pub(crate) fn into_response(self) -> http::Response<Body> {
        match self {
            Answer::Message(message) => grpc_response_with_body(Body::Message(message)),
            Answer::Other(response) => *response,
        }
    }
}

impl From<http::Response<Body>> for Answer {
    fn from(response: http::Response<Body>) -> Answer {
        Answer::Other(Box::new(response))
    }
}

impl From<Status> for Answer {
    fn from(status: Status) -> Answer {
        status.into_http().into()
    }
}

/// Converts a tonic service's response. If the service encodes its messages itself, they become the
/// body.
pub(crate) fn from_tonic_response(
    mut response: http::Response<tonic::body::Body>,
) -> http::Response<Body> {
    let own = encoded::take_encoded_chunks(response.extensions_mut());
    response.map(|body| match own {
        Some(chunks) => Body::Chunks(chunks),
        None => Body::Other(body),
    })
}

/// The body of a response.
#[derive(Default)]
pub(crate) enum Body {
    /// One encoded message, followed by the trailers for success.
    Message(Bytes),
    /// Chunks that are read or encoded while they are sent, followed by trailers with the status.
    Chunks(EncodedChunkStream),
    /// The trailers for success.
    Success,
    /// The body has ended.
    #[default]
    End,
    /// A body made by tonic or the HTTP routes.
    Other(tonic::body::Body),
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        match this {
            Body::Message(message) => {
                let message = std::mem::take(message);
                *this = Body::Success;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            Body::Chunks(chunks) => match chunks.poll_next_unpin(cx) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Some(Ok(piece))) => Poll::Ready(Some(Ok(Frame::data(piece)))),
                // The headers are sent already, so the error goes into the trailers.
                Poll::Ready(Some(Err(lost))) => {
                    *this = Body::End;
                    Poll::Ready(Some(status::trailers_frame(&lost)))
                }
                Poll::Ready(None) => {
                    *this = Body::Success;
                    Pin::new(this).poll_frame(cx)
                }
            },
            Body::Success => {
                *this = Body::End;
                Poll::Ready(Some(Ok(Frame::trailers(success_trailers()))))
            }
            Body::End => Poll::Ready(None),
            Body::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Message(_) | Body::Chunks(_) | Body::Success => false,
            Body::End => true,
            Body::Other(body) => body.is_end_stream(),
        }
    }

    /// Reports no size for gRPC messages: otherwise the response would get a `content-length`,
    /// which gRPC does not need.
    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Other(body) => body.size_hint(),
            Body::Message(_) | Body::Chunks(_) | Body::Success => SizeHint::default(),
            Body::End => SizeHint::with_exact(0),
        }
    }
}

/// Encodes a response. `kind` wraps it in its variant of `Reply`. If there is a budget, a large
/// response holds a reservation there until it is sent: `share`, or else a new one.
pub(crate) async fn answer<M: Message>(
    message: M,
    kind: fn(M) -> Reply,
    budget: Option<&ResponseBudget>,
    share: Option<BudgetShare>,
) -> Result<Answer, Status> {
    if message.encoded_len() < large_response_bytes_min() {
        return encode_grpc_message(&message, false).map(Answer::Message);
    }
    // Boxed, so that small calls do not carry its state.
    Box::pin(large_body(message, kind, budget, share))
        .await
        .map(|body| grpc_response_with_body(body).into())
}

/// Returns the body of a large response. A very large one is encoded chunk by chunk, so that its
/// values are not in memory twice, and its encoding does not delay other requests.
async fn large_body<M: Message>(
    message: M,
    kind: fn(M) -> Reply,
    budget: Option<&ResponseBudget>,
    share: Option<BudgetShare>,
) -> Result<Body, Status> {
    let bytes = message.encoded_len();
    let share = match budget {
        Some(budget) => budget.reserve_unless_held(share, bytes).await,
        None => None,
    };

    if bytes <= ENCODE_BATCH_BYTES {
        return Ok(message_body(encode_grpc_message(&message, false)?, share));
    }

    let mut pieces = Box::new(ChunkedEncoder::new(kind(message), bytes)?);
    if let Some(share) = share {
        return Ok(Body::Chunks(share.into_response(pieces).into_stream().boxed()));
    }
    let next = move || if pieces.is_done() { None } else { Some(Ok(pieces.next_chunk())) };
    Ok(Body::Chunks(stream::iter(std::iter::from_fn(next)).boxed()))
}

/// Returns the body with an encoded message, which holds the memory reservation `share` until the
/// client has read the message.
pub(crate) fn message_body(message: Bytes, share: Option<BudgetShare>) -> Body {
    match share {
        Some(share) => Body::Chunks(share.into_response(message).into_stream().boxed()),
        None => Body::Message(message),
    }
}

/// Reads a unary response body to its end, and returns the encoded message. Fails with the status
/// in the trailers, if that is an error.
pub(crate) async fn collect(mut body: Body) -> Result<Bytes, Status> {
    let mut message = Bytes::new();
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame?.into_data() {
            Ok(data) if message.is_empty() => message = data,
            Ok(data) => message = [message, data].concat().into(),
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                if let Some(status) = Status::from_header_map(&trailers)
                    && status.code() != Code::Ok
                {
                    return Err(status);
                }
            }
        }
    }
    Ok(message)
}

/// Builds a range response whose rows are read from the store while they are sent. `frame` is the
/// response without its keys.
pub(crate) fn stream_range_response(
    frame: &RangeResponse,
    rows: RowStream<RangeRows>,
    on_chunk: impl Fn() + Send + 'static,
) -> http::Response<Body> {
    // In the order of the fields' numbers, the header precedes the keys, and `more` and `count`
    // follow them.
    let RangeResponse { header, more, count, .. } = *frame;
    let head = RangeResponse { header, ..RangeResponse::default() };
    let tail = RangeResponse { more, count, ..RangeResponse::default() };

    // The gRPC prefix comes first, and has the length of the whole message.
    let head_bytes = head.encoded_len();
    let message_bytes = head_bytes + rows.bytes + tail.encoded_len();
    let mut buffer = match begin_grpc_message(message_bytes, head_bytes) {
        Ok(buffer) => buffer,
        Err(status) => return status.into_http(),
    };
    head.encode(&mut buffer).expect("the buffer grows");

    let head = stream::iter([Ok(buffer.freeze())]);
    let tail = stream::iter([Ok(Bytes::from(tail.encode_to_vec()))]);
    let chunks = head.chain(rows.into_chunks().inspect(move |_| on_chunk())).chain(tail);

    // An empty frame would only count against a limit of the client's HTTP/2.
    let has_bytes =
        |chunk: &Result<Bytes, _>| std::future::ready(!chunk.as_ref().is_ok_and(Bytes::is_empty));
    grpc_response_with_body(Body::Chunks(chunks.filter(has_bytes).boxed()))
}

/// Returns a response with the headers of gRPC.
pub(crate) fn grpc_response_with_body<B>(body: B) -> http::Response<B> {
    // A copy hashes no name.
    static HEADERS: LazyLock<HeaderMap> = LazyLock::new(|| {
        HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))])
    });
    let mut response = http::Response::new(body);
    *response.headers_mut() = HEADERS.clone();
    response
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::api::memory::chunks::GRPC_PREFIX_BYTES;
    use kat_proto::etcdserverpb::{PutRequest, ResponseHeader};
    use kat_proto::mvccpb::KeyValue;

    async fn body_of(response: RangeResponse, budget: Option<&ResponseBudget>) -> Body {
        let answer = answer(response, Reply::ResponseRange, budget, None).await;
        answer.unwrap().into_response().into_body()
    }

    fn message_response(message: &impl Message) -> http::Response<Body> {
        Answer::Message(encode_grpc_message(message, false).unwrap()).into_response()
    }

    fn next(body: &mut Body) -> Option<Frame<Bytes>> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        match Pin::new(body).poll_frame(&mut cx) {
            Poll::Ready(frame) => frame.map(Result::unwrap),
            Poll::Pending => panic!("it is pending"),
        }
    }

    #[test]
    fn a_response_is_a_message_and_then_success() {
        let put = PutRequest { key: "a".into(), value: "b".into(), ..Default::default() };
        let mut body = message_response(&put).into_body();
        let message = next(&mut body).unwrap().into_data().unwrap();
        assert_eq!(PutRequest::decode(&message[GRPC_PREFIX_BYTES..]).unwrap(), put);
        let trailers = next(&mut body).unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
        assert!(next(&mut body).is_none());
    }

    #[tokio::test]
    async fn the_pieces_of_a_range_are_the_encoded_message() {
        let budget = &ResponseBudget::new(1 << 20);
        let kv = |n: usize| KeyValue { value: vec![7; n * 1000].into(), ..Default::default() };
        let header = Some(ResponseHeader { revision: 9, ..Default::default() });
        for (keys, more, budget) in [
            (0, false, None),
            (5, true, None),
            (13, true, Some(budget)),
            (40, false, None),
            (40, true, Some(budget)),
        ] {
            let kvs = (0..keys).map(kv).collect();
            let whole = RangeResponse { header, kvs, more, count: 77 };
            let mut body = body_of(whole.clone(), budget).await;
            let mut bytes = BytesMut::new();
            let mut frames = 0;
            let trailers = loop {
                match next(&mut body).unwrap().into_data() {
                    Ok(data) => bytes.extend_from_slice(&data),
                    Err(frame) => break frame.into_trailers().unwrap(),
                }
                frames += 1;
            };
            assert_eq!(trailers["grpc-status"], "0");
            assert_eq!(frames > 1, keys == 40, "{keys}");
            assert_eq!(bytes[1..5], u32::try_from(bytes.len() - 5).unwrap().to_be_bytes());
            assert_eq!(RangeResponse::decode(&bytes[5..]).unwrap(), whole, "{keys}");
        }
    }
    #[tokio::test]
    async fn a_response_that_is_reclaimed_ends_with_an_error() {
        let budget = ResponseBudget::new(1 << 20);
        let kvs = vec![KeyValue { value: vec![7; 700 << 10].into(), ..Default::default() }];
        let mut body = body_of(RangeResponse { kvs, ..Default::default() }, Some(&budget)).await;
        assert!(next(&mut body).unwrap().is_data());
        // A minute is longer than any client may take.
        budget.reclaim_from_slow_clients(
            std::time::Instant::now() + std::time::Duration::from_secs(60),
        );
        let trailers = next(&mut body).unwrap().into_trailers().unwrap();
        let status = Status::from_header_map(&trailers).unwrap();
        assert_eq!(status.message(), "etcdserver: too many requests");
        assert!(next(&mut body).is_none());
    }

    #[tokio::test]
    async fn the_message_of_a_body_is_collected() {
        let put = PutRequest { key: "a".into(), ..Default::default() };
        let message = collect(message_response(&put).into_body()).await.unwrap();
        assert_eq!(PutRequest::decode(&message[GRPC_PREFIX_BYTES..]).unwrap(), put);
        let budget = ResponseBudget::new(1 << 20);
        let lost = budget.reserve(1).await.into_response(message);
        budget.reclaim_from_slow_clients(
            std::time::Instant::now() + std::time::Duration::from_secs(60),
        );
        let refused = collect(Body::Chunks(lost.into_stream().boxed())).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: too many requests");
    }
}
