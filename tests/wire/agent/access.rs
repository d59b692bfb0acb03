//! Access to the store of an agent: authentication, and web pages of other origins.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Output};
use std::time::Duration;

use etcd_client::{Client, ConnectOptions};

use super::{Host, UID, block_on, candidates, connect, value};
use crate::support::process::peer;
use crate::support::wait::until;

/// The steps of etcd's guide to authentication.
pub(super) const GUIDE: [&[&str]; 4] = [
    &["user", "add", "root", "--new-user-password=secret"],
    &["role", "add", "root"],
    &["user", "grant-role", "root", "root"],
    &["auth", "enable"],
];

/// Runs stock etcdctl against an endpoint.
pub(super) fn etcdctl(endpoint: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(peer("etcdctl"));
    command.env_clear().args(["--endpoints", endpoint]).args(arguments);
    command.output().expect("etcdctl can be started")
}

pub(super) fn must(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Sends a request over HTTP/1.1: the status and the whole answer.
fn http(host: &Host, what: &str, head: &str, body: &str) -> (u16, String) {
    let address = host.endpoint();
    let mut stream = TcpStream::connect(address.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let length = body.len();
    let head = format!("{what} HTTP/1.1\r\n{head}Connection: close\r\n");
    stream.write_all(format!("{head}Content-Length: {length}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or_else(|| panic!("no answer: {answer:?}")), answer)
}

/// The number of renewals; only the leader of the test has a lease.
fn renewals(host: &Host) -> u64 {
    host.metrics().integer("etcd_debugging_lease_renewed_total").expect("renewals are counted")
}

#[test]
fn an_agent_keeps_its_store_once_authentication_is_on() {
    let host = Host::new("home");
    let mut agent = host.init();
    for arguments in GUIDE {
        must(&etcdctl(&host.endpoint(), arguments));
    }
    // Four renewals take longer than the time to live.
    let before = renewals(&host);
    until("the leader renews its lease", || (renewals(&host) >= before + 4).then_some(()));
    assert!(!agent.log().contains("Lost KAT leadership"), "{}", agent.log());
    agent.stop();

    for command in ["run", "init"] {
        let mut agent = host.start("again.log", &[command, "--node-name", "node-a"]);
        agent.wait_for("Became leader: node-a");
        check_access(&host);
        agent.stop();
        assert!(!agent.log().contains("left to expire"), "{}", agent.log());
    }
    // The drop-in refuses the agent's store, and changes nothing.
    let data_dir = host.data_dir();
    let [client, peer] =
        crate::support::process::free_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let listen = ["--listen-client-urls", &client, "--advertise-client-urls", &client];
    let others = ["--listen-peer-urls", &peer, "--data-dir", data_dir.to_str().unwrap()];
    let (exit, said) = host.refused(&[&["etcd"][..], &listen, &others].concat());
    assert!(exit == 8 && said.contains("kat-agent run"), "{exit}: {said}");
    let mut agent = host.start("last.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

/// Clients without a user are refused, with any header, and `root` is served.
fn check_access(host: &Host) {
    let claims =
        "Host: localhost\r\nGrpc-Metadata-Is-Process: true\r\nGrpc-Metadata-Byagent: 1\r\n";
    for (path, body) in [
        ("/v3/kv/range", r#"{"key": "a2V5"}"#),
        ("/v3/kv/put", r#"{"key": "a2V5", "value": "djI="}"#),
        ("/v3/kv/txn", r#"{"success": [{"request_put": {"key": "a2V5"}}]}"#),
        ("/v3/kv/deleterange", r#"{"key": "a2V5"}"#),
        ("/v3/lease/grant", r#"{"TTL": 60}"#),
        ("/v3/auth/user/add", r#"{"name": "mallory", "password": "m"}"#),
        ("/v3/auth/disable", "{}"),
    ] {
        let (status, answer) = http(host, &format!("POST {path}"), claims, body);
        assert!(status != 200 && answer.contains("user name is empty"), "{path}: {answer}");
    }
    block_on(async {
        let mut client = host.client().await;
        let refused = client.put("key", "value", None).await.unwrap_err().to_string();
        assert!(refused.contains("user name is empty"), "{refused}");
        let options = ConnectOptions::new().with_user("root", "secret");
        let mut root = Client::connect([host.endpoint()], Some(options)).await.unwrap();
        root.put("key", "value", None).await.unwrap();
        assert_eq!(value(&mut root, UID).await, host.record()["uid"].as_str().unwrap());
        assert_eq!(candidates(&mut root).await, ["node-a"]);
    });
}

#[test]
fn web_pages_of_other_origins_cannot_use_the_store() {
    let host = Host::new("home");
    let mut agent = host.init();
    let put = r#"{"key": "a2V5", "value": "djI="}"#;
    let ours = "Host: localhost\r\n";
    let rebound = "Host: a.example:2379\r\n";
    let across = "Host: 127.0.0.1\r\nOrigin: http://a.example\r\n";
    let socket = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                  Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    // Requests that a browser sends without a preflight request.
    for (what, head, body) in [
        ("POST /v3/kv/put", "Content-Type: application/json\r\n", put),
        ("POST /v3/kv/put", "Content-Type: text/plain\r\n", put),
        ("POST /v3/auth/enable", "Content-Type: text/plain\r\n", "{}"),
        ("OPTIONS /v3/kv/put", "Access-Control-Request-Method: POST\r\n", ""),
        ("GET /v3/watch", socket, ""),
        ("GET /metrics", "", ""),
        ("GET /version", "", ""),
    ] {
        assert_eq!(http(&host, what, &format!("{rebound}{head}"), body).0, 421, "{what} {head}");
        assert_eq!(http(&host, what, &format!("{across}{head}"), body).0, 403, "{what} {head}");
    }
    let endpoint = host.endpoint();
    block_on(async {
        let mut client = connect(&endpoint).await;
        assert!(client.get("key", None).await.unwrap().kvs().is_empty());
    });
    assert_eq!(http(&host, "POST /v3/kv/put", ours, put).0, 200);

    // Other clients use several names for the server.
    let port = endpoint.rsplit_once(':').unwrap().1;
    for name in ["http://127.0.0.1", "127.0.0.1", "http://localhost", "localhost"] {
        must(&etcdctl(&format!("{name}:{port}"), &["get", "key"]));
    }
    must(&etcdctl(&format!("{endpoint},localhost:{port}"), &["endpoint", "status"]));
    agent.stop();
}
