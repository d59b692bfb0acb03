//! JSON calls over WebSockets, for browsers.
//!
//! Each message of the client is a chunk of the request's body, and each line of the
//! response is a message to the client. As in etcd, the call is always a POST. The token is
//! sent as a protocol or as a cookie, because browsers cannot set other headers. The
//! connection is closed after the response, without a close frame.

use axum::body::{Body, Bytes};
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts as _, Request};
use axum::response::{IntoResponse as _, Response};
use futures::stream::SplitStream;
use futures::{SinkExt as _, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_PROTOCOL,
    UPGRADE,
};
use http::request::Parts;
use http::{Method, Uri};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::call::Gateway;
use kat_core::replica::{Flow, Meter};

/// The WebSocket subprotocol that precedes an auth token in `Sec-WebSocket-Protocol`.
const BEARER_SUBPROTOCOL: &str = "Bearer";

/// The cookie that holds a token.
const TOKEN_COOKIE_PREFIX: &str = "token=";

/// The maximum number of buffered client messages; beyond it, the client has to wait.
const BUFFERED_MESSAGES_MAX: usize = 8;

/// Response lines up to this size, in bytes, fit into any connection's buffers and need no memory
/// reservation. The line that refuses one watcher is below this size.
const UNRESERVED_LINE_BYTES_MAX: usize = 4 << 10;

/// Whether a request asks for a WebSocket.
pub(crate) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    header_has_token(headers, &CONNECTION, "upgrade")
        && header_has_token(headers, &UPGRADE, "websocket")
}

fn header_has_token(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    let lists = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|entry| entry.trim().eq_ignore_ascii_case(word))
}

/// Upgrades an HTTP request to a WebSocket, and serves the gateway call over that WebSocket.
pub(crate) async fn upgrade_and_serve(gateway: Gateway, request: Request) -> Response {
    let (mut parts, _body) = request.into_parts();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade,
        Err(refused) => return refused.into_response(),
    };

    let uri = parts.uri.clone();
    let headers = authorization_headers(&parts);
    let bytes_max = gateway.json_bytes_max();
    let upgrade =
        upgrade.max_message_size(bytes_max).max_frame_size(bytes_max).read_buffer_size(8 << 10);

    // The WebSocket runs in a new task, which must keep the connection's flow and meter.
    let flow = Flow::current();
    let meter = Meter::current();
    let run = move |socket| flow.scope(meter.scope(serve_websocket(gateway, uri, headers, socket)));
    // A browser that has offered subprotocols expects the server to select one.
    upgrade.protocols([BEARER_SUBPROTOCOL]).on_upgrade(run)
}

/// Returns the headers for the gRPC call: only `Authorization`, from the cookie or the subprotocol.
fn authorization_headers(parts: &Parts) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let text = |name: &HeaderName| parts.headers.get(name).and_then(|value| value.to_str().ok());
    let cookies = text(&COOKIE).into_iter().flat_map(|cookies| cookies.split(';'));
    let cookie = cookies.map(str::trim).find_map(|cookie| cookie.strip_prefix(TOKEN_COOKIE_PREFIX));
    let protocol = text(&SEC_WEBSOCKET_PROTOCOL)
        .and_then(|protocols| protocols.split_once("Bearer,"))
        .map(|(_, token)| token.trim_matches(' '));

    if let Some(token) = cookie.or(protocol)
        && let Ok(value) = HeaderValue::from_str(&format!("{BEARER_SUBPROTOCOL} {token}"))
    {
        headers.insert(AUTHORIZATION, value);
    }
    headers
}

/// Makes one gateway call whose request body is the client's messages, and sends each line of the
/// response as a message.
async fn serve_websocket(gateway: Gateway, uri: Uri, headers: HeaderMap, socket: WebSocket) {
    let (mut sink, source) = socket.split();
    let (tx, rx) = mpsc::channel(BUFFERED_MESSAGES_MAX);
    let pieces = ReceiverStream::new(rx).map(Ok::<_, std::convert::Infallible>);
    let mut request = Request::new(Body::from_stream(pieces));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;

    let stop = gateway.stop_token().clone();
    let response = async {
        let mut body = Box::pin(gateway.respond(request)).await.into_body().into_data_stream();
        let mut lines = LineSplitter::default();
        // Under a memory limit, `kept` reserves the memory of the longest line so far.
        let mut kept = gateway.stream_memory();
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(|why| Status::from_error(why.into_inner()));
            // A line is sent as a whole, and the socket keeps a buffer for the longest.
            let grow = |piece: Bytes| match lines.0.len() + piece.len() {
                ..=UNRESERVED_LINE_BYTES_MAX => Ok(piece),
                bytes => kept.grow_to(3 * bytes).map(|()| piece),
            };
            let piece = match piece.and_then(grow) {
                Ok(piece) => piece,
                Err(status) => {
                    // The error replaces the unfinished line, and is sent after the loop.
                    lines.0 = super::json::encode_error_line(&status).trim_ascii_end().to_vec();
                    break;
                }
            };

            for line in lines.push_chunk(&piece) {
                sink.send(Message::text(line)).await?;
            }
        }

        match lines.into_partial_line() {
            Some(line) => sink.send(Message::text(line)).await,
            None => Ok(()),
        }
    };

    tokio::select! {
        () = forward_client_messages(source, tx) => {}
        () = stop.cancelled() => {}
        ended = response => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a WebSocket failed");
            }
        }
    }
}

/// Passes the client's messages to the call until the client disconnects. Messages that the
/// call does not read are dropped.
async fn forward_client_messages(mut source: SplitStream<WebSocket>, tx: mpsc::Sender<Bytes>) {
    let mut tx = Some(tx);
    while let Some(Ok(message)) = source.next().await {
        let piece = match message {
            Message::Text(text) => Bytes::from(text),
            Message::Binary(bytes) => bytes,
            // The next read answers a close frame, and ends the stream.
            Message::Ping(_) | Message::Pong(_) | Message::Close(_) => continue,
        };

        let piece = Bytes::from([&piece[..], b"\n"].concat());
        if let Some(open) = &tx
            && open.send(piece).await.is_err()
        {
            tx = None;
        }
    }
}

/// Splits a response into its lines, without empty ones.
#[derive(Default)]
struct LineSplitter(Vec<u8>);

impl LineSplitter {
    fn push_chunk(&mut self, piece: &[u8]) -> Vec<String> {
        self.0.extend_from_slice(piece);
        let Some(end) = piece.iter().rposition(|byte| *byte == b'\n') else { return Vec::new() };
        let rest = self.0.split_off(self.0.len() - piece.len() + end + 1);
        let whole = std::mem::replace(&mut self.0, rest);
        let whole = String::from_utf8_lossy(&whole);
        whole.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }

    fn into_partial_line(self) -> Option<String> {
        let rest = String::from_utf8_lossy(&self.0).into_owned();
        (!rest.is_empty()).then_some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_protocol_or_a_cookie() {
        let read = |list: &[(&'static str, &'static str)]| {
            let mut request = Request::new(Body::empty());
            for (name, value) in list {
                request.headers_mut().append(*name, HeaderValue::from_static(value));
            }
            let parts = request.into_parts().0;
            let headers = authorization_headers(&parts);
            headers.get(AUTHORIZATION).map(|value| value.to_str().unwrap().to_owned())
        };
        let protocol = ("sec-websocket-protocol", "Bearer, abc");
        assert_eq!(read(&[protocol]).as_deref(), Some("Bearer abc"));
        assert_eq!(
            read(&[("sec-websocket-protocol", "Bearer,abc")]).as_deref(),
            Some("Bearer abc")
        );
        let cookie = ("cookie", "a=b; token=xyz");
        assert_eq!(read(&[protocol, cookie]).as_deref(), Some("Bearer xyz"));
        assert_eq!(read(&[("authorization", "Bearer abc")]), None, "no other header is passed on");
    }

    #[test]
    fn a_websocket_is_asked_for_by_two_headers() {
        let ask = |connection, upgrade| {
            is_upgrade_request(&HeaderMap::from_iter([
                (CONNECTION, HeaderValue::from_static(connection)),
                (UPGRADE, HeaderValue::from_static(upgrade)),
            ]))
        };
        assert!(ask("keep-alive, Upgrade", "WebSocket"));
        assert!(!ask("keep-alive", "websocket") && !ask("Upgrade", "h2c"));
    }

    #[test]
    fn lines_are_found_in_pieces_of_any_size() {
        let mut lines = LineSplitter::default();
        assert_eq!(lines.push_chunk(b"{\"a\""), [""; 0]);
        assert_eq!(lines.push_chunk(b":1}\n\n{\"b\":2}\n{"), ["{\"a\":1}", "{\"b\":2}"]);
        assert_eq!(lines.into_partial_line().as_deref(), Some("{"));
        assert_eq!(LineSplitter::default().into_partial_line(), None);
    }
}
