//! Loads of honest clients under a memory limit: all are served, and within that limit.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use pb::request_op::Request as Op;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use super::peak::assert_below;
use super::{everything, fill};
use crate::support::metrics::Metrics;
use crate::support::server::{CLIENT, EXTRA, Program, Server};
use crate::support::skip::skip;
use crate::support::wait::{block_on, in_time};

/// The range of [`everything`], and a watch of the key `w`.
const RANGE: &str = r#"{"key":"aw==","range_end":"bA=="}"#;
const WATCH: &str = r#"{"create_request":{"key":"dw=="}}"#;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Connects to a port, with TLS or without.
#[derive(Clone)]
struct Dialler(u16, Option<rustls::ClientConfig>);

impl Dialler {
    async fn dial(self, protocol: &str) -> Box<dyn Io> {
        let stream = TcpStream::connect(("127.0.0.1", self.0)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let Some(mut config) = self.1 else { return Box::new(stream) };
        config.alpn_protocols = vec![protocol.into()];
        let name = "localhost".try_into().unwrap();
        Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap())
    }

    async fn grpc(&self) -> KvClient<Channel> {
        let dialler = self.clone();
        let connect = tower::service_fn(move |_| {
            let dialler = dialler.clone();
            async { std::io::Result::Ok(TokioIo::new(dialler.dial("h2").await)) }
        });
        let channel =
            Endpoint::from_static("http://localhost").connect_with_connector(connect).await;
        KvClient::new(channel.unwrap()).max_decoding_message_size(usize::MAX)
    }

    async fn http(&self) -> SendRequest<Body> {
        let (send, connection) =
            handshake(TokioIo::new(self.clone().dial("http/1.1").await)).await.unwrap();
        tokio::spawn(connection);
        send
    }

    /// Begins a JSON watch, and reads it up to the first event.
    async fn watch(&self) -> BufReader<Box<dyn Io>> {
        let (mut stream, mut line) =
            (BufReader::new(self.clone().dial("http/1.1").await), String::new());
        let head = format!("Host: localhost\r\nContent-Length: {}", WATCH.len());
        let request = format!("POST /v3/watch HTTP/1.1\r\n{head}\r\n\r\n{WATCH}");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        while !line.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut line).await.unwrap(), 0, "{line}");
        }
        assert!(chunk(&mut stream).await.contains("created"));
        stream
    }
}

async fn chunk(stream: &mut BufReader<Box<dyn Io>>) -> String {
    let mut size = String::new();
    stream.read_line(&mut size).await.unwrap();
    let mut bytes = vec![0; usize::from_str_radix(size.trim(), 16).unwrap() + 2];
    stream.read_exact(&mut bytes).await.unwrap();
    String::from_utf8(bytes).unwrap()
}

/// Posts JSON, or gets a page without.
async fn ask(send: &mut SendRequest<Body>, path: &str, json: &str) -> String {
    let request =
        if json.is_empty() { http::Request::get(path) } else { http::Request::post(path) };
    let request = request.header("host", "localhost").body(Body::from(json.to_owned())).unwrap();
    send.ready().await.unwrap();
    let (head, body) = send.send_request(request).await.unwrap().into_parts();
    let text = axum::body::to_bytes(Body::new(body), usize::MAX).await.unwrap();
    let text = String::from_utf8(text.into()).unwrap();
    assert!(head.status.is_success(), "{path}: {text}");
    text
}

/// Starts a member with a further listener for TLS; `None` if too few files can be open.
fn start(limit_mib: u64, has_tls: bool) -> Option<(Server, Dialler)> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if maximum.is_some_and(|files| files < 16_384) {
        skip("fewer than 16,384 files can be open");
        return None;
    }
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let listen = "--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA";
    let flags = [listen, "--cert-file=server.pem", "--key-file=server.key"];
    let limit = format!("{limit_mib}MiB");
    let builder =
        Server::quiet(Program::Kat).flags(&flags).variables(&[("KAT_MEMORY_LIMIT", &limit)]);
    builder.certificates().server(1);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(builder.path("ca.pem")).unwrap()).unwrap();
    #[allow(deprecated, reason = "kat uses ring too")]
    let mut provider = rustls::crypto::ring::default_provider();
    // The default, P-384, makes thousands of handshakes take minutes.
    provider.kx_groups = vec![rustls::crypto::ring::kx_group::X25519];
    let provider = Arc::new(provider);
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_root_certificates(roots).with_no_client_auth();
    let port = builder.port(if has_tls { EXTRA } else { CLIENT });
    Some((builder.start(), Dialler(port, has_tls.then_some(config))))
}

/// Runs a load under both limits, with TLS and without. Its size has a factor for the limit.
fn serves(load: impl AsyncFn(&Server, &Dialler, usize) + Copy) {
    for (limit_mib, factor, has_tls) in
        [(128, 1, false), (128, 1, true), (512, 3, false), (512, 3, true)]
    {
        let Some((server, dialler)) = start(limit_mib, has_tls) else { return };
        block_on(load(&server, &dialler, factor));
        assert_below(limit_mib, &server, &format!("TLS: {has_tls}"));
    }
}

#[test]
fn thousands_of_idle_connections_stay_open_beside_new_ones() {
    serves(async |_, dialler, factor| {
        let (mut json, mut grpc) = (Vec::new(), Vec::new());
        for _ in 0..1500 * factor {
            json.push(dialler.http().await);
            ask(json.last_mut().unwrap(), "/v3/kv/range", RANGE).await;
        }
        for _ in 0..200 * factor {
            grpc.push(dialler.grpc().await);
            grpc.last_mut().unwrap().range(everything()).await.unwrap();
        }
        assert!(ask(&mut json[0], "/health", "").await.contains("true"));
    });
}

#[test]
fn large_lists_are_served_in_every_form() {
    serves(async |server, dialler, factor| {
        let keys = 4000 * factor;
        fill(server, keys, 6000).await;
        // Not before: a connection that sends nothing is closed after 10 s.
        let (mut json, mut grpc) = (dialler.http().await, dialler.grpc().await);
        let sorted = RANGE.replace('}', r#","sort_target":"MOD","sort_order":"DESCEND"}"#);
        let txn = format!(r#"{{"success":[{{"request_range":{RANGE}}}]}}"#);
        for (path, request) in [("range", RANGE), ("range", &sorted), ("txn", &txn)] {
            let text = ask(&mut json, &format!("/v3/kv/{path}"), request).await;
            assert!(text.len() > 8000 * keys && text.contains(&format!(r#""count":"{keys}"}}"#)));
        }
        assert_eq!(grpc.range(everything()).await.unwrap().get_ref().kvs.len(), keys);
        let success = vec![pb::RequestOp { request: Some(Op::RequestRange(everything())) }];
        grpc.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        let (key, range_end) = ("k".into(), "l".into());
        let deleted = grpc.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: true });
        assert_eq!(deleted.await.unwrap().get_ref().prev_kvs.len(), keys);
    });
}

#[test]
fn each_watcher_of_the_gateway_gets_a_long_line_in_one_chunk() {
    serves(async |_, dialler, factor| {
        // On a busy machine, all handshakes at once would exceed their time limit.
        let begun = stream::iter(0..100 * factor).map(|_| dialler.watch()).buffered(16);
        let mut watchers: Vec<_> = begun.collect().await;
        let put =
            pb::PutRequest { key: "w".into(), value: vec![7; 300_000].into(), ..<_>::default() };
        dialler.grpc().await.put(put).await.unwrap();
        let is_whole = async |watcher| {
            let line = chunk(watcher).await;
            line.len() > 400_000 && line.ends_with("}\n\r\n")
        };
        assert!(join_all(watchers.iter_mut().map(is_whole)).await.iter().all(|it| *it));
    });
}

#[test]
fn at_the_limit_idle_connections_give_way_and_a_probe_is_answered() {
    let Some((server, dialler)) = start(64, false) else { return };
    block_on(async {
        let (mut idle, mut watchers) = (Vec::new(), Vec::new());
        for _ in 0..3000 {
            idle.push(dialler.http().await);
            in_time("a new client is served", ask(idle.last_mut().unwrap(), "/v3/kv/range", RANGE))
                .await;
        }
        assert!(idle[0].is_closed() && !idle[2999].is_closed());
        drop(idle);
        // Watchers are not idle. The last ones wait.
        let mut begun = stream::iter(0..4000).map(|_| dialler.watch()).buffer_unordered(16);
        loop {
            match tokio::time::timeout(Duration::from_millis(200), begun.next()).await {
                Ok(watcher) => watchers.push(watcher.expect("there is a limit")),
                Err(_) if in_time("the metrics", is_full(&dialler)).await => break,
                Err(_) => {}
            }
        }
        assert!(
            in_time("the probe", ask(&mut dialler.http().await, "/health", ""))
                .await
                .contains("true")
        );
    });
    assert!(server.whole_log().contains("connections_full"));
}

async fn is_full(dialler: &Dialler) -> bool {
    let metrics = Metrics::new(ask(&mut dialler.http().await, "/metrics", "").await);
    metrics.integer("kat_client_connections_free") == Some(0)
}
