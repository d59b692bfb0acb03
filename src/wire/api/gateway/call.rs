//! [`Gateway`]: makes the gRPC call of a JSON request, and returns its response as JSON.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::responses::JsonResponses;
use super::{json, requests, routes};
use crate::api::blocking::run_blocking;
use crate::api::client::ClientInfo;
use crate::api::grpc::dispatch::Dispatcher;
use crate::api::grpc::metadata::{drop_unused_headers, parse_timeout};
use crate::api::grpc::services::Services;
use crate::api::memory::intake::{RequestMemory, StreamMemory};
use crate::api::memory::unsent::UnsentBytes;
use crate::api::methods::{Method, StreamingKind};
use crate::api::services::txn_size;
use crate::api::status;
use crate::net::respond::{JSON_CONTENT_TYPE, respond};

/// The factor by which a JSON request may exceed the largest gRPC message. Base64 needs four bytes
/// for three; the rest is for field names and numbers.
const JSON_SIZE_FACTOR: usize = 4;

/// JSON longer than this, in bytes, is decoded on a blocking thread.
const INLINE_DECODE_BYTES_MAX: usize = 64 << 10;

/// The prefix of HTTP headers that the gateway passes on as gRPC metadata, with the prefix removed.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The JSON gateway of one client connection, which translates JSON requests to gRPC calls.
#[derive(Clone)]
pub(crate) struct Gateway(Arc<GatewayState>);

struct GatewayState {
    services: Arc<Services>,
    client: ClientInfo,
    /// The counter of unsent bytes of the client's connection.
    unsent: Arc<UnsentBytes>,
    stop: CancellationToken,
    /// The gRPC dispatcher, created at the first call.
    dispatcher: OnceLock<Box<Dispatcher>>,
}

impl Gateway {
    /// Creates the gateway of one client connection. Its streams end when `stop` is cancelled.
    pub(crate) fn new(
        services: Arc<Services>,
        client: &ClientInfo,
        unsent: Arc<UnsentBytes>,
        stop: CancellationToken,
    ) -> Gateway {
        let client = client.to_gateway_client();
        let dispatcher = OnceLock::new();
        Gateway(Arc::new(GatewayState { services, client, unsent, stop, dispatcher }))
    }

    /// Translates a JSON request to a gRPC call, and returns the response as JSON.
    pub(crate) async fn respond(&self, request: Request) -> Response {
        let Some(method) = routes::find_grpc_method(request.uri().path()) else {
            return error_response(&Status::not_found("Not Found"));
        };
        if request.method() != http::Method::POST {
            return error_response(&Status::unimplemented("Method Not Allowed"));
        }

        let (parts, body) = request.into_parts();
        let deadline = match Deadline::from_headers(&parts.headers) {
            Ok(deadline) => deadline,
            Err(status) => return error_response(&status),
        };
        let metadata = grpc_metadata_from_headers(&parts.headers);

        let response = if method.kind == StreamingKind::Unary {
            let call = self.serve_unary(method, metadata, body);
            deadline.run_with_timeout(call).await.map(success_response)
        } else {
            self.serve_stream(method, metadata, body, deadline).await
        };
        response.unwrap_or_else(|status| error_response(&status))
    }

    /// Makes a unary call. An error after the first part of a long response aborts the connection.
    async fn serve_unary(
        &self,
        method: &'static Method,
        metadata: HeaderMap,
        body: Body,
    ) -> Result<Body, Status> {
        // The two guards hold the request's memory and the call's permit until this returns.
        let (message, _held) = self.read_message_with_reservation(method, body).await?;
        let _open = self.acquire_call_permit().await?;
        let mut responses = self.start_grpc_call(method, metadata, stream::iter([message])).await?;

        // The first part is read before the response begins, because an error decides the HTTP
        // status.
        let first = responses.next_unary_part().await?;
        if !responses.has_unfinished_message() {
            return Ok(Body::from(first));
        }

        let rest = stream::try_unfold(responses, |mut responses| async move {
            if !responses.has_unfinished_message() {
                return Ok(None);
            }
            responses.next_unary_part().await.map(|part| Some((part, responses)))
        });
        Ok(Body::from_stream(stream::iter([Ok(first)]).chain(rest)))
    }

    async fn start_grpc_call(
        &self,
        method: &'static Method,
        metadata: HeaderMap,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<JsonResponses, Status> {
        let GatewayState { services, client, unsent, stop, dispatcher } = &*self.0;
        let dispatcher = dispatcher.get_or_init(|| {
            let services = Arc::clone(services);
            let unsent = Arc::clone(unsent);
            Box::new(Dispatcher::new(services, client.clone(), unsent, stop.clone()))
        });
        JsonResponses::start_call(&services.member, dispatcher, method, metadata, messages).await
    }

    /// Makes a streaming gRPC call, and returns its messages as lines of JSON. Waits for the first
    /// message, because an earlier error decides the HTTP status.
    async fn serve_stream(
        &self,
        method: &'static Method,
        metadata: HeaderMap,
        body: Body,
        deadline: Deadline,
    ) -> Result<Response, Status> {
        let open = deadline.run_with_timeout(self.acquire_call_permit()).await?;
        let messages = if method.kind == StreamingKind::BidiStream {
            let kind = method.input.clone();
            let bytes_max = self.json_bytes_max();
            requests::decode_message_stream(body, kind, bytes_max, self.list_elements_max())
                .left_stream()
        } else {
            let request = self.read_request_message(method, body);
            stream::iter([deadline.run_with_timeout(request).await?]).right_stream()
        };

        let first = async {
            let mut lines = Box::pin(self.start_grpc_call(method, metadata, messages)).await?;
            Ok((lines.next_line().await?, lines))
        };
        let (first, lines) = match deadline.run_with_timeout(first).await {
            Ok((Some(first), lines)) => (first, lines),
            Ok((None, _)) => return Ok(Response::new(Body::empty())),
            Err(status) => return Ok(stream_error_response(&status)),
        };

        // There is no queue: a message is read when the connection can send the next line. An error
        // becomes the last line, even after a partial line, and the call counts as open until then.
        let rest = RemainingLines { lines, is_mid_line: !first.ends_with(b"\n"), _open: open };
        let rest = stream::unfold(Some(rest), move |rest| async move {
            let mut rest = rest?;
            match deadline.run_with_timeout(rest.lines.next_line()).await {
                Ok(None) => None,
                Ok(Some(chunk)) => {
                    rest.is_mid_line = !chunk.ends_with(b"\n");
                    Some((chunk, Some(rest)))
                }
                Err(status) => {
                    let line_end: &[u8] = if rest.is_mid_line { b"\n" } else { b"" };
                    Some(([line_end, &json::encode_error_line(&status)].concat().into(), None))
                }
            }
        });
        let chunks = stream::iter([first]).chain(rest).map(Ok::<_, Infallible>);
        Ok(success_response(Body::from_stream(chunks)))
    }

    /// Reads and decodes a JSON request. Under a memory limit, it also reserves the request's
    /// memory, and returns the reservation.
    async fn read_message_with_reservation(
        &self,
        method: &Method,
        body: Body,
    ) -> Result<(Bytes, Option<RequestMemory>), Status> {
        // The JSON and the message are in memory together, then the message and its copy.
        const COPIES: usize = 2;
        // `intake` is the connection's request limiter, which exists only under a memory limit.
        let Some(intake) = &self.0.unsent.intake else {
            return Ok((self.read_request_message(method, body).await?, None));
        };

        // With a known length, the request waits for its memory before it is read. Otherwise it can
        // only be counted afterwards.
        let length = hyper::body::Body::size_hint(&body).exact();
        let length = length.and_then(|length| usize::try_from(length).ok());
        let held = match length {
            Some(length) if length <= self.json_bytes_max() => {
                Some(intake.reserve_or_wait(COPIES * length).await?)
            }
            _ => None,
        };

        let message =
            intake.read_with_stall_timeout(self.read_request_message(method, body)).await?;
        let held = match held {
            Some(held) => held,
            None => intake.reserve_or_refuse(COPIES * message.len())?,
        };
        Ok((message, Some(held)))
    }

    async fn read_request_message(&self, method: &Method, body: Body) -> Result<Bytes, Status> {
        let json = requests::read_whole_body(body, self.json_bytes_max()).await?;
        let is_short = json.len() <= INLINE_DECODE_BYTES_MAX;
        let kind = method.input.clone();
        let elements_max = self.list_elements_max();
        let decode = move || json::decode(&kind, &json, elements_max);
        if is_short { decode() } else { run_blocking(decode).await? }
    }

    /// The maximum number of elements in all lists of a request together.
    fn list_elements_max(&self) -> usize {
        txn_size::total_ops_max(self.0.services.member.options.txn_ops_max)
    }

    /// Waits for a permit under the limit on concurrent gateway calls.
    async fn acquire_call_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let turn = Arc::clone(&self.0.services.gateway_calls).acquire_owned().await;
        turn.map_err(|closed| Status::unavailable(closed.to_string()))
    }

    /// Returns the token that is cancelled when the server stops.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        &self.0.stop
    }

    /// The maximum size of a JSON request, in bytes.
    pub(crate) fn json_bytes_max(&self) -> usize {
        self.0.services.member.message_bytes_max() * JSON_SIZE_FACTOR
    }

    /// Returns an empty guard for counting memory that lasts as long as a stream.
    pub(crate) fn stream_memory(&self) -> StreamMemory {
        StreamMemory::new(self.0.unsent.intake.as_ref())
    }
}

/// The rest of a streamed response, after its first chunk.
struct RemainingLines {
    /// The call's permit under the limit on concurrent gateway calls.
    _open: OwnedSemaphorePermit,
    lines: JsonResponses,
    /// Whether the last chunk ended within a line.
    is_mid_line: bool,
}

/// The client's deadline for its call.
#[derive(Clone, Copy)]
struct Deadline(Option<Instant>);

impl Deadline {
    fn from_headers(headers: &HeaderMap) -> Result<Deadline, Status> {
        let Some(value) = headers.get("grpc-timeout") else { return Ok(Deadline(None)) };
        let Some(timeout) = parse_timeout(value) else {
            let value = String::from_utf8_lossy(value.as_bytes());
            return Err(Status::invalid_argument(format!("invalid grpc-timeout: {value}")));
        };

        // As with etcd, zero means no deadline.
        if timeout == Duration::ZERO {
            return Ok(Deadline(None));
        }
        Ok(Deadline(Instant::now().checked_add(timeout)))
    }

    async fn run_with_timeout<T>(
        self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let Some(deadline) = self.0 else { return work.await };
        let done = tokio::time::timeout_at(deadline, work).await;
        done.unwrap_or_else(|_elapsed| Err(status::DEADLINE_EXCEEDED.into()))
    }
}

/// Builds the gRPC metadata from an HTTP request's `Authorization`, `Accept` and `grpc-metadata-*`
/// headers.
fn grpc_metadata_from_headers(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name {
            &AUTHORIZATION => AUTHORIZATION,
            // etcd recognizes calls of its gateway by this header.
            &ACCEPT => HeaderName::from_static("grpcgateway-accept"),
            name => {
                let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX) else { continue };
                // The client must not set the headers of the gRPC protocol itself.
                let is_reserved =
                    name.starts_with("grpc-") || ["content-type", "te"].contains(&name);
                match HeaderName::from_bytes(name.as_bytes()) {
                    Ok(name) if !is_reserved => name,
                    Ok(_) | Err(_) => continue,
                }
            }
        };
        metadata.append(name, value.clone());
    }

    drop_unused_headers(&mut metadata);
    metadata
}

fn success_response(body: Body) -> Response {
    let mut response = respond(http::StatusCode::OK, JSON_CONTENT_TYPE, body);
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("grpc-metadata-content-type", grpc);
    response
}

fn error_response(status: &Status) -> Response {
    let mut response =
        respond(json::http_status(status.code()), JSON_CONTENT_TYPE, json::encode_error(status));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

fn stream_error_response(status: &Status) -> Response {
    respond(json::http_status(status.code()), JSON_CONTENT_TYPE, json::encode_error_line(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in list {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn only_tokens_and_metadata_are_sent_with_the_call() {
        let metadata = grpc_metadata_from_headers(&headers(&[
            ("authorization", "Bearer abc"),
            ("accept", "*/*"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1S"),
            ("grpc-metadata-", "nameless"),
            ("content-length", "5"),
            ("cookie", "a=b"),
        ]));
        let mut kept: Vec<_> = metadata.into_iter().collect();
        kept.sort_by_key(|(name, _)| name.as_ref().map(ToString::to_string));
        let kept: Vec<_> = kept
            .iter()
            .map(|(name, value)| (name.as_ref().unwrap().as_str(), value.to_str().unwrap()))
            .collect();
        let wanted =
            [("authorization", "Bearer abc"), ("grpcgateway-accept", "*/*"), ("hasleader", "true")];
        assert_eq!(kept, wanted);
    }

    #[test]
    fn a_deadline_is_read_or_refused() {
        let read = |value| Deadline::from_headers(&headers(&[("grpc-timeout", value)]));
        assert!(read("5S").unwrap().0.is_some());
        assert!(read("0S").unwrap().0.is_none());
        assert!(Deadline::from_headers(&HeaderMap::new()).unwrap().0.is_none());
        let Err(refused) = read("bogus") else { panic!("it is accepted") };
        assert_eq!(refused.message(), "invalid grpc-timeout: bogus");
        assert_eq!(refused.code(), Code::InvalidArgument);
    }

    #[test]
    fn errors_have_the_http_status_of_their_code() {
        let response = error_response(&Status::unauthenticated("etcdserver: invalid auth token"));
        assert_eq!(response.status(), 401);
        assert_eq!(response.headers()[WWW_AUTHENTICATE], "etcdserver: invalid auth token");
        assert_eq!(response.headers()["content-type"], "application/json");
        assert_eq!(error_response(&Status::cancelled("")).status(), 499);
        assert_eq!(stream_error_response(&Status::deadline_exceeded("")).status(), 504);
    }
}
