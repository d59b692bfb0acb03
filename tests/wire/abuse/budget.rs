//! Many large answers that must be complete before they are sent: they wait for a bounded
//! budget of memory.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use h2::RecvStream;
use http::HeaderMap;
use kat_proto::etcdserverpb::auth_client::AuthClient;
use pb::lease_client::LeaseClient;
use pb::range_request::{SortOrder, SortTarget};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::support::wait::block_on;

const KEYS: usize = 65_536;
const VALUE_BYTES: usize = 1024;

/// The budget of the answers, and as much again for the allocator, connections and the
/// store.
const GROWTH_MAX: u64 = 2 * 256 * MIB;

/// All keys sorted by value, which needs the complete answer.
fn sorted() -> pb::RangeRequest {
    pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        ..everything()
    }
}

/// A txn that reads all keys.
fn finding_everything() -> pb::TxnRequest {
    let range = pb::RequestOp { request: Some(Op::RequestRange(everything())) };
    pb::TxnRequest { success: vec![range], ..Default::default() }
}

/// Sends a request, and waits until the answer begins.
async fn ask(send: &SendRequest<Bytes>, request: http::Request<()>, body: Bytes) -> RecvStream {
    let mut send = send.clone().ready().await.unwrap();
    let (response, mut stream) = send.send_request(request, false).unwrap();
    stream.send_data(body, true).unwrap();
    let response = response.await.expect("it is answered");
    assert!(!response.headers().contains_key("grpc-status"), "{:?}", response.headers());
    response.into_body()
}

/// The size of an answer, and its trailers.
async fn drain(mut body: RecvStream) -> (usize, HeaderMap) {
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let data = data.expect("it goes on").len();
        bytes += data;
        body.flow_control().release_capacity(data).unwrap();
    }
    (bytes, body.trailers().await.expect("it ends").unwrap_or_default())
}

/// A connection of a client that reads quickly.
async fn eager(server: &Server) -> SendRequest<Bytes> {
    const WINDOW_BYTES: u32 = 4 << 20;
    let address = server.endpoint().trim_start_matches("http://").to_owned();
    let stream = TcpStream::connect(address).await.expect("it accepts");
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (send, connection) = builder.handshake(stream).await.expect("it speaks HTTP/2");
    tokio::spawn(async move {
        // Requests on the connection report its end.
        connection.await.ok();
    });
    send
}

/// The size of the answer to a call.
async fn fetch(server: &Server, request: http::Request<()>, message: &impl Message) -> usize {
    let send = eager(server).await;
    let whole = async { drain(ask(&send, request, framed(message)).await).await };
    let (bytes, trailers) = timeout(TIMEOUT * 8, whole).await.expect("each request has its turn");
    assert_eq!(trailers["grpc-status"], "0", "{trailers:?}");
    bytes
}

/// The size of an answer in JSON, with its headers.
async fn fetch_json(server: &Server, path: &str, json: &str) -> usize {
    let address = server.endpoint().trim_start_matches("http://").to_owned();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let length = json.len();
    let head = format!("POST {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n");
    let request = format!("{head}Content-Length: {length}\r\n\r\n{json}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut buffer = vec![0; 64 << 10];
    let mut bytes = 0;
    loop {
        let read = timeout(TIMEOUT * 8, stream.read(&mut buffer)).await.expect("it goes on");
        let read = read.expect("it is not broken off");
        if bytes == 0 {
            assert!(buffer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&buffer));
        }
        bytes += read;
        if read == 0 {
            return bytes;
        }
    }
}

#[test]
fn sorted_lists_wait_for_memory() {
    const LISTS: usize = 24;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let asked = &sorted();
        let fetch = || fetch(&server, head("/etcdserverpb.KV/Range"), asked);
        for bytes in join_all((0..LISTS).map(|_| fetch())).await {
            assert!(bytes > KEYS * VALUE_BYTES, "{bytes}");
        }
        let grown = server.memory_peak().saturating_sub(before);
        // The answers are 1.6 GiB together.
        assert!(grown < GROWTH_MAX, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn lists_of_the_keys_of_a_lease_wait_for_memory() {
    const KEYS: usize = 16_384;
    const KEY_BYTES: usize = 1024;
    const PER_TXN: usize = 128;
    const LISTS: usize = 60;
    const LEASE: i64 = 7;
    block_on(async {
        let server = Server::kat();
        let grant = pb::LeaseGrantRequest { ttl: 3600, id: LEASE };
        LeaseClient::new(channel(&server).await).lease_grant(grant).await.expect("a lease");
        let mut client = KvClient::new(channel(&server).await);
        for first in (0..KEYS).step_by(PER_TXN) {
            let put = |number| {
                let key = format!("{number:0>KEY_BYTES$}").into();
                let put = pb::PutRequest { key, lease: LEASE, ..Default::default() };
                pb::RequestOp { request: Some(Op::RequestPut(put)) }
            };
            let success = (first..first + PER_TXN).map(put).collect();
            client.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("it fits");
        }
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let asked = &pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
        let fetch = || fetch(&server, head("/etcdserverpb.Lease/LeaseTimeToLive"), asked);
        for bytes in join_all((0..LISTS).map(|_| fetch())).await {
            assert!(bytes > KEYS * KEY_BYTES, "{bytes}");
        }
        let grown = server.memory_peak().saturating_sub(before);
        // The answers are 1 GiB together.
        assert!(grown < GROWTH_MAX, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn txns_gzip_and_json_wait_for_the_same_memory() {
    const EACH: usize = 5;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let txns = (0..EACH).map(async |_| {
            let bytes = fetch(&server, head("/etcdserverpb.KV/Txn"), &finding_everything()).await;
            assert!(bytes > KEYS * VALUE_BYTES, "{bytes}");
        });
        let zipped = (0..EACH).map(async |number| {
            let path = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"][number % 2];
            let mut request = head(path);
            request.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
            let bytes = match number % 2 {
                0 => fetch(&server, request, &everything()).await,
                _ => fetch(&server, request, &finding_everything()).await,
            };
            assert!((1000..KEYS * VALUE_BYTES / 10).contains(&bytes), "{bytes}");
        });
        let [key, range_end] = ["k", "l"].map(|key| STANDARD.encode(key));
        let range = &format!(r#"{{"key":"{key}","range_end":"{range_end}"}}"#);
        let written = (0..EACH).map(async |number| {
            let txn = format!(r#"{{"success":[{{"request_range":{range}}}]}}"#);
            let bytes = match number % 2 {
                0 => fetch_json(&server, "/v3/kv/range", range).await,
                _ => fetch_json(&server, "/v3/kv/txn", &txn).await,
            };
            assert!(bytes > KEYS * VALUE_BYTES * 4 / 3, "{bytes}");
        });
        tokio::join!(join_all(txns), join_all(zipped), join_all(written));
        let grown = server.memory_peak().saturating_sub(before);
        // The answers are several GiB together.
        assert!(grown < 2 * GROWTH_MAX, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn unread_lists_end_when_other_clients_wait() {
    const FEWER_KEYS: usize = 8_192;
    const LISTS: usize = 40;
    block_on(async {
        let server = Server::kat();
        fill(&server, FEWER_KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let asked = async |send| {
            let asked = ask(send, head("/etcdserverpb.KV/Range"), framed(&sorted()));
            timeout(TIMEOUT, asked).await.expect("it has its turn")
        };
        let (alone, together) = (raw(&server).await, raw(&server).await);
        let first = asked(&alone).await;
        // The first answers fill the budget, and the others wait.
        let mut unread = Vec::new();
        for _ in 0..LISTS {
            unread.push(asked(&together).await);
        }
        // The first answer ends early; what was sent before arrives.
        let (bytes, trailers) = timeout(TIMEOUT, drain(first)).await.expect("it ends");
        assert!(bytes < FEWER_KEYS * VALUE_BYTES, "{bytes}");
        assert_eq!(plain(&trailers["grpc-message"]), "etcdserver: too many requests");
        let bytes = fetch(&server, head("/etcdserverpb.KV/Range"), &sorted()).await;
        assert!(bytes > FEWER_KEYS * VALUE_BYTES, "{bytes}");
        assert!(other.stop().await > 0);
        drop(unread);
    });
}

/// Creates `root`, and `eve` without permissions, enables authentication, and returns the
/// tokens of both.
async fn enforce_accounts(server: &Server) -> [HeaderValue; 2] {
    const NAMES: [&str; 2] = ["root", "eve"];
    let mut auth = AuthClient::new(channel(server).await);
    for name in NAMES {
        let (user, password) = (name.into(), name.into());
        let request = pb::AuthUserAddRequest { name: user, password, ..Default::default() };
        auth.user_add(request).await.expect("a user");
    }
    auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.expect("a role");
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(grant).await.expect("root has it");
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("accounts are enforced");
    let mut tokens = Vec::new();
    for name in NAMES {
        let request = pb::AuthenticateRequest { name: name.into(), password: name.into() };
        let token = auth.authenticate(request).await.expect("a token").into_inner().token;
        tokens.push(token.parse().expect("a token is text"));
    }
    tokens.try_into().expect("one for each")
}

#[test]
fn requests_without_permission_do_not_wait_for_memory() {
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let [root, eve] = enforce_accounts(&server).await;
        let with_token = |path: &str, token: &HeaderValue| {
            let mut request = head(path);
            request.headers_mut().insert("token", token.clone());
            request
        };
        // Two unread lists leave no memory for a third.
        let send = raw(&server).await;
        let mut unread = Vec::new();
        for _ in 0..2 {
            let request = with_token("/etcdserverpb.KV/Range", &root);
            let begun = ask(&send, request, framed(&sorted()));
            unread.push(timeout(TIMEOUT, begun).await.expect("it has its turn"));
        }
        let pb::RangeRequest { key, range_end, .. } = everything();
        let deletion = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
        let asked = [
            ("/etcdserverpb.KV/Range", framed(&sorted())),
            ("/etcdserverpb.KV/Txn", framed(&finding_everything())),
            ("/etcdserverpb.KV/DeleteRange", framed(&deletion)),
        ];
        let other = raw(&server).await;
        for (path, message) in asked {
            let end = call(&other, with_token(path, &eve), message.clone()).await;
            assert_eq!(end, "200 OK application/grpc 7 etcdserver: permission denied", "{path}");
            let end = call(&other, head(path), message).await;
            assert_eq!(end, "200 OK application/grpc 3 etcdserver: user name is empty", "{path}");
        }
        drop(unread);
    });
}

#[test]
fn cancelled_requests_release_their_memory() {
    const TRIES: usize = 60;
    /// Long enough for a request to begin, and too short for it to end.
    const GIVEN_UP_AFTER: Duration = Duration::from_millis(100);
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let send = raw(&server).await;
        for _ in 0..TRIES {
            let asked = ask(&send, head("/etcdserverpb.KV/Range"), framed(&sorted()));
            drop(timeout(GIVEN_UP_AFTER, asked).await);
        }
        let bytes = fetch(&server, head("/etcdserverpb.KV/Range"), &sorted()).await;
        assert!(bytes > KEYS * VALUE_BYTES, "{bytes}");
        let grown = server.memory_peak().saturating_sub(before);
        // The answers are 4 GiB together.
        assert!(grown < GROWTH_MAX, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}
