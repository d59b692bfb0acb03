//! Opens the two bidirectional streams of etcd's API.
//!
//! etcd-client has both streams too, but it sends no second request before the first response, and
//! it ties a keep-alive stream to one lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http::HeaderValue;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tower::ServiceExt as _;

use kat_proto::etcdserverpb::lease_client::LeaseClient;
use kat_proto::etcdserverpb::watch_client::WatchClient;
use kat_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchRequest, WatchResponse,
};

/// The responses of a stream. The first poll opens the stream.
pub(crate) type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Opens a watch stream, and returns its request sender and its responses. The stream ends if its
/// member has no raft leader. Adds the size of the responses to `received_bytes`.
pub(crate) fn open_watch_stream(
    channel: Channel,
    token: Option<HeaderValue>,
    received_bytes: Arc<AtomicUsize>,
) -> (UnboundedSender<WatchRequest>, ResponseStream<WatchResponse>) {
    let (requests, mut request) = new_streaming_request(token);
    // etcd ignores the second header, and reports progress only every ten minutes.
    for name in ["hasleader", "kat-progress-on-compaction"] {
        request.metadata_mut().as_mut().insert(name, HeaderValue::from_static("true"));
    }

    let count = move |body: Body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                received_bytes.fetch_add(data.len(), Ordering::Relaxed);
            }
            frame
        }))
    };
    let channel = channel.map_response(move |response: http::Response<Body>| response.map(count));
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);

    let opening = async move { client.watch(request).await.map(Response::into_inner) };
    (requests, stream::once(opening).try_flatten().boxed())
}

pub(crate) fn open_keep_alive_stream(
    channel: Channel,
    token: Option<HeaderValue>,
) -> (UnboundedSender<LeaseKeepAliveRequest>, ResponseStream<LeaseKeepAliveResponse>) {
    let (requests, request) = new_streaming_request(token);
    let mut client = LeaseClient::new(channel);
    let opening = async move { client.lease_keep_alive(request).await.map(Response::into_inner) };
    (requests, stream::once(opening).try_flatten().boxed())
}

/// Returns the status to report for a stream that has ended without an error.
pub(crate) fn stream_ended_status() -> Status {
    Status::unavailable("the stream ended")
}

fn new_streaming_request<T>(
    token: Option<HeaderValue>,
) -> (UnboundedSender<T>, Request<UnboundedReceiverStream<T>>) {
    let (sender, receiver) = unbounded_channel();
    let mut request = Request::new(UnboundedReceiverStream::new(receiver));
    if let Some(token) = token {
        request.metadata_mut().as_mut().insert("token", token);
    }
    (sender, request)
}
