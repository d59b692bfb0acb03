//! Floods, slow readers and malformed frames on the client port: other clients are served
//! in time, and memory stays bounded.
//!
//! In tests without accounts, an [`OtherClient`] puts and gets on its own connection, and
//! must be answered in time. Errors are compared with those of stock etcd.

mod budget;
mod descriptors;
mod fairness;
mod frames;
mod limit;
mod ordinary;
mod peak;
mod readers;
mod resets;
mod unauthorized;
mod work;

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::HeaderValue;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use pb::request_op::Request as Op;
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::support::server::{Builder, Program, Server};

/// How long one answer may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

const MIB: u64 = 1 << 20;

/// The HTTP/2 preface with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A gRPC proxy in front of a member.
fn proxy(member: &Server) -> Builder {
    let endpoints = format!("--endpoints={}", member.endpoint());
    let flags = ["grpc-proxy", "start", "--listen-addr=127.0.0.1:CLIENT", &endpoints];
    Server::builder(Program::Kat).no_defaults().flags(&flags).ready_when("started gRPC proxy")
}

/// A message with the prefix of a gRPC frame.
fn framed(message: &impl Message) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(message.encoded_len()).unwrap());
    message.encode(&mut bytes).unwrap();
    bytes.freeze()
}

async fn channel(server: &Server) -> Channel {
    let endpoint = Endpoint::from_shared(server.endpoint()).expect("the endpoint is a URL");
    timeout(TIMEOUT, endpoint.connect()).await.expect("it answers").expect("it accepts")
}

/// An HTTP/2 connection for arbitrary requests.
async fn raw(server: &Server) -> SendRequest<Bytes> {
    let address = server.endpoint().trim_start_matches("http://").to_owned();
    let stream = TcpStream::connect(address).await.expect("it accepts");
    // The answers to a burst of requests are many small frames.
    let mut protocol = h2::client::Builder::new();
    protocol.data_frame_budget(usize::MAX);
    let connection = protocol.handshake(stream).await;
    let (send, connection) = connection.expect("it speaks HTTP/2");
    tokio::spawn(async move {
        // Requests on the connection report its end.
        connection.await.ok();
    });
    send
}

/// The headers of a call.
fn head(path: &str) -> http::Request<()> {
    http::Request::post(format!("http://127.0.0.1{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("it is a request")
}

/// Sends a request with a body: content type, code and message of the answer, or how the
/// stream broke.
async fn call(send: &SendRequest<Bytes>, request: http::Request<()>, body: Bytes) -> String {
    call_on(send, request, body, true).await
}

/// The same; `is_all` ends the request after the body.
async fn call_on(
    send: &SendRequest<Bytes>,
    request: http::Request<()>,
    body: Bytes,
    is_all: bool,
) -> String {
    let whole = async {
        let mut send = send.clone().ready().await?;
        let (response, mut stream) = send.send_request(request, false)?;
        // The server may stop reading the body.
        stream.send_data(body, is_all).ok();
        let (parts, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        let field = |name| parts.headers.get(name).or(trailers.get(name));
        let text = |name| field(name).map_or("none".into(), plain);
        let (kind, code) = (text("content-type"), text("grpc-status"));
        let message = field("grpc-message").map(plain).unwrap_or_default();
        Ok::<_, h2::Error>(format!("{} {kind} {code} {message}", parts.status))
    };
    let end = timeout(TIMEOUT, whole).await.expect("a call ends");
    end.unwrap_or_else(|error| match error.reason() {
        Some(reason) => format!("broke off: {reason:?}"),
        None => "broke off".into(),
    })
}

/// A header as text, without the escapes that gRPC allows in messages. Go's protobuf puts a
/// different space into its errors at random, so that programs do not compare them.
fn plain(value: &HeaderValue) -> String {
    let mut headers = http::HeaderMap::new();
    headers.insert("grpc-status", HeaderValue::from_static("2"));
    headers.insert("grpc-message", value.clone());
    let status = tonic::Status::from_header_map(&headers).expect("it has a code");
    status.message().replace('\u{a0}', " ")
}

/// A well-behaved client that puts and gets, one request after another.
struct OtherClient {
    stop: CancellationToken,
    work: JoinHandle<usize>,
}

impl OtherClient {
    async fn at(server: &Server) -> OtherClient {
        let stop = CancellationToken::new();
        let mut client = KvClient::new(channel(server).await);
        let ended = stop.clone();
        let work = tokio::spawn(async move {
            let mut rounds = 0_usize;
            while !ended.is_cancelled() {
                let value = Bytes::from(rounds.to_string());
                let put =
                    pb::PutRequest { key: "by".into(), value: value.clone(), ..Default::default() };
                let put = timeout(TIMEOUT, client.put(put)).await.expect("a put is answered");
                put.expect("a put succeeds");
                let get = pb::RangeRequest { key: "by".into(), ..Default::default() };
                let got = timeout(TIMEOUT, client.range(get)).await.expect("a get is answered");
                assert_eq!(got.expect("a get succeeds").get_ref().kvs[0].value, value);
                rounds += 1;
            }
            rounds
        });
        OtherClient { stop, work }
    }

    /// Stops the client: how often it put and got.
    async fn stop(self) -> usize {
        self.stop.cancel();
        self.work.await.expect("it was answered, always")
    }
}

/// Puts keys with values of a size, in large txns.
async fn fill(server: &Server, keys: usize, value_bytes: usize) {
    const PER_TXN: usize = 100;
    let mut client = KvClient::new(channel(server).await);
    let value = Bytes::from(vec![b'v'; value_bytes]);
    for first in (0..keys).step_by(PER_TXN) {
        let put = |number| {
            let key = format!("k{number:08}").into();
            let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let success = (first..keys.min(first + PER_TXN)).map(put).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("it fits");
    }
}

/// All keys that [`fill`] writes.
fn everything() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}
