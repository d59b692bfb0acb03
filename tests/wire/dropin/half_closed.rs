//! Clients that close their sending side after the request, as `nc -N` does.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use super::kat;
use super::proxies::Proxy;
use crate::support::server::{CLIENT, EXTRA, PEER};

/// Sends requests, and returns all that the server sends until it closes the connection.
fn half_closed(port: u16, requests: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    stream.write_all(requests.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).unwrap();
    responses
}

fn post(path: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn every_listener_answers_a_half_closed_request() {
    let server = kat(&["--listen-metrics-urls=EXTRA_URL"]).start();
    let proxies = ["gateway", "grpc-proxy"].map(|it| Proxy::start(it, &[server.endpoint()], &[]));
    let [client, peer, metrics] = [CLIENT, PEER, EXTRA].map(|port| server.port(port));
    for (port, path, text) in [
        (client, "/version", "etcdcluster"),
        (client, "/health", "true"),
        (client, "/metrics", "process_open_fds"),
        (metrics, "/readyz", "ok"),
        (peer, "/members", "peerURLs"),
        (proxies[0].port, "/version", "etcdcluster"),
        (proxies[1].port, "/health", "true"),
    ] {
        for version in ["1.0", "1.1"].repeat(5) {
            let response =
                half_closed(port, &format!("GET {path} HTTP/{version}\r\nHost: a\r\n\r\n"));
            assert!(response.contains(" 200 ") && response.contains(text), "{path}: {response}");
        }
    }
    // Two requests at once, and a response that does not fit the buffers of a socket.
    let value = "AAAA".repeat(300_000);
    let put = post("/v3/kv/put", &format!(r#"{{"key":"YQ==","value":"{value}"}}"#));
    let responses = half_closed(client, &(put + &post("/v3/kv/range", r#"{"key":"YQ=="}"#)));
    assert!(responses.matches(" 200 ").count() == 2 && responses.contains(r#""count":"1""#));
    // A watch ends with its client: this returns.
    half_closed(client, &post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#));
}
