//! `kat-agent du`, and the quotas of prefixes.

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Output;

use etcd_client::{Client, DeleteOptions, Error, GetOptions, Txn, TxnOp};
use futures::future::join_all;
use kat::embed::{self, Server as Embedded, Store};
use kat::state::{self, Fault, StateStore as _};
use serde_json::{Value, json};

use crate::cluster::{Cluster, found_on};
use crate::support::process::{Folder, free_ports};
use crate::support::server::{CLIENT, Program, Server, connect};
use crate::support::wait::{block_on, until};

fn run(server: &Server, words: &[impl AsRef<OsStr>]) -> Output {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.args(words).args(["--endpoints", &server.endpoint()]).output().unwrap()
}

fn text(server: &Server, words: &[&str]) -> String {
    let output = run(server, words);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn du(server: &Server, prefix: &str) -> Value {
    serde_json::from_str(&text(server, &["du", prefix, "-o", "json"])).unwrap()
}

fn read(mut stream: TcpStream) -> String {
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// Returns the text of an error that must be ResourceExhausted.
fn exhausted<T>(result: Result<T, Error>) -> String {
    match result.map(drop) {
        Err(Error::GRpcStatus(status)) if status.code() == tonic::Code::ResourceExhausted => {
            status.message().to_owned()
        }
        other => panic!("{other:?}"),
    }
}

/// Creates keys until one is refused, and returns the refusal.
async fn fill(client: &mut Client, prefix: &str, bytes: usize) -> String {
    for key in 0..1000 {
        let result = client.put(format!("{prefix}{key}"), vec![0; bytes], None).await;
        if result.is_err() {
            return exhausted(result);
        }
    }
    panic!("{prefix} stays open");
}

#[test]
fn du_agrees_with_a_scan_and_shows_keys_as_text() {
    let mut server = Server::kat();
    let pods = block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in 0..60 {
            let pod = format!("/registry/pods/ns{}/web-{}", number % 3, number % 50);
            client.put(pod, vec![1; 1000 + number], None).await.unwrap();
            client.put(&b"/\x1b[2J\xff/lock"[..], "secret", None).await.unwrap();
        }
        client.get("/registry/pods/", Some(GetOptions::new().with_prefix())).await.unwrap()
    });
    let bytes = pods.kvs().iter().map(|kv| kv.key().len() + kv.value().len()).sum::<usize>();
    let (keys, before) = (pods.kvs().len(), du(&server, ""));
    let first = &before["rows"][0];
    assert_eq!((&first["prefix"], &first["keys"]), (&json!("/registry/pods/"), &json!(keys)));
    let overhead = (first["liveBytes"].as_u64().unwrap() - bytes as u64) / keys as u64;
    assert!((40..50).contains(&overhead), "{before}");
    assert_eq!(before["longHistories"][0]["versions"], 59);
    assert_eq!(du(&server, "/registry/pods/")["rows"].as_array().unwrap().len(), 3);
    assert_eq!(du(&server, r"/\x1b[2J\xff/")["rows"][0]["isKey"], true);
    let raw = run(&server, &[&b"du"[..], b"/\x1b[2J\xff/"].map(OsStr::from_bytes));
    assert!(String::from_utf8_lossy(&raw.stdout).contains(r"\xff/lock"), "{raw:?}");
    let table = text(&server, &["du"]);
    assert!(table.contains(r"/\x1b[2J\xff/lock") && !table.contains("secret"), "{table}");
    let exported = server.metric(r#"kat_prefix_keys{prefix="/registry/pods/"}"#);
    assert_eq!(exported, Some(keys as u64));
    server.start_again();
    let after = du(&server, "");
    for field in ["keys", "liveBytes", "historyBytes"] {
        assert_eq!(after["total"][field], before["total"][field]);
    }
    assert_eq!(after["total"]["growthBytes"], 0);
}

#[test]
fn a_user_without_the_role_root_learns_no_prefix() {
    let [metrics_port] = free_ports();
    let listener = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    let server = Server::kat_with(&["--bcrypt-cost=4", &listener]);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.put("/private/a", "", None).await.unwrap();
        for user in ["root", "reader"] {
            client.user_add(user, "password", None).await.unwrap();
            client.role_add(user).await.unwrap();
            client.user_grant_role(user, user).await.unwrap();
        }
        client.auth_enable().await.unwrap();
    });
    for words in [&["du"][..], &["du", "--user", "reader:password"]] {
        let output = run(&server, words);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    }
    assert!(text(&server, &["du", "--user", "root:password"]).contains("/private/"));
    for (user, is_named) in [("", false), ("reader", false), ("root", true)] {
        let login = json!({"name": user, "password": "password"}).to_string();
        let login = read(server.http_begin("POST /v3/auth/authenticate", "", &login).unwrap());
        let token = login.split("\"token\":\"").nth(1).and_then(|rest| rest.split('"').next());
        let header = token.map(|it| format!("Authorization: Bearer {it}\r\n")).unwrap_or_default();
        for port in [server.port(CLIENT), metrics_port] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            write!(stream, "GET /metrics HTTP/1.0\r\nHost: localhost\r\n{header}\r\n").unwrap();
            let page = read(stream);
            assert!(page.contains("kat_prefix_closed"), "{page}");
            assert_eq!(page.contains("/private/"), is_named, "{user} at {port}");
        }
    }
}

#[test]
fn a_quota_closes_its_prefix_on_all_members_without_an_alarm() {
    let member = |_| Server::builder(Program::Kat).variables(&[("KAT_PREFIX_QUOTAS", "/a/=10KB")]);
    let mut cluster = Cluster::found(Program::Kat, &found_on((0..3).map(member).collect(), &[]));
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        assert!(fill(&mut client, "/a/", 1000).await.contains("/a/ holds"));
    });
    let status = text(&cluster[0], &["status"]);
    assert!(status.contains("prefix /a/ is closed") && status.contains("To open it"), "{status}");
    assert!(!status.contains("quotas of prefixes differ"), "{status}");
    assert!(text(&cluster[1], &["du"]).contains("The quotas are those of the member m1."));
    cluster[0].wait_for("prefix_closed");
    let body = r#"{"key":"L2EvbmV3"}"#;
    let answer = read(cluster[0].http_begin("POST /v3/kv/put", "", body).unwrap());
    assert!(answer.contains("429") && answer.contains("/a/ holds"), "{answer}");
    for member in cluster.iter() {
        assert_eq!(du(member, "/a/")["quotas"][0]["closed"], true);
    }
    block_on(async {
        let mut client = connect(&cluster[1].endpoint()).await;
        let create = || [TxnOp::txn(Txn::new().and_then([TxnOp::put("/a/new", "", None)]))];
        exhausted(client.txn(Txn::new().and_then(create())).await);
        let delete = [TxnOp::delete("/a/none", None)];
        client.txn(Txn::new().and_then(delete).or_else(create())).await.unwrap();
        client.put("/a/0", vec![0; 2000], None).await.unwrap();
        exhausted(client.put("/a/1", vec![0; 3000], None).await);
        client.put("/b/0", vec![0; 50_000], None).await.unwrap();
        client.delete("/a/", Some(DeleteOptions::new().with_prefix())).await.unwrap();
        connect(&cluster[2].endpoint()).await.put("/a/new", "", None).await.unwrap();
        let alarms =
            client.alarm(etcd_client::AlarmAction::Get, etcd_client::AlarmType::None, None);
        assert!(alarms.await.unwrap().alarms().is_empty());
    });
    cluster[0].wait_for("prefix_opened");
}

#[test]
fn the_host_of_an_embedded_member_is_bound_by_quotas() {
    let (folder, quotas) = (Folder::new(), "/a/=10KB");
    block_on(async {
        let store = Store::builder(folder.path("store"), embed::Options::default());
        let store = store.prefix_quotas(quotas).start().await.unwrap();
        let [client_url, peer_url] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
        let server = Embedded::builder("a", folder.path("server")).prefix_quotas(quotas);
        let server = server.client_urls([client_url]).peer_urls([peer_url]).start().await.unwrap();
        server.ready().await.unwrap();
        for host in [store.state(), server.state()] {
            host.put("/a/0", &[0; 10_000]).await.unwrap();
            let refusal = host.put("/a/1", b"").await.unwrap_err();
            let is_full = matches!(refusal, state::Error::Operator { why: Fault::NoSpace, .. });
            assert!(is_full && refusal.to_string().contains("/a/ holds"), "{refusal}");
            host.delete("/a/0").await.unwrap();
            host.put("/a/1", b"").await.unwrap();
        }
        store.stop().await;
        server.stop().await.unwrap();
    });
}

#[test]
fn writes_that_wait_for_their_turn_do_not_pass_a_prefix_that_auto_closes() {
    let builder = Server::builder(Program::Kat).flags(&["--quota-backend-bytes=67108864"]);
    let server = builder.variables(&[("KAT_PREFIX_QUOTAS", "auto")]).start();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let puts = (0..256).map(|key| {
            let mut client = client.clone();
            async move { client.put(format!("/jobs/{key}"), vec![0; 512 << 10], None).await }
        });
        let refused = Vec::from_iter(join_all(puts).await.into_iter().filter(Result::is_err));
        assert!((128..160).contains(&refused.len()), "{}", refused.len());
        for refusal in refused.into_iter().map(exhausted) {
            assert!(refusal.contains("/jobs/ fills the store"), "{refusal}");
        }
        client.put("/other/a", "", None).await.unwrap();
    });
}

#[test]
fn auto_closes_a_runaway_prefix_before_the_store_is_full() {
    let builder = Server::builder(Program::Kat).flags(&["--quota-backend-bytes=2000000"]);
    let server = builder.variables(&[("KAT_PREFIX_QUOTAS", "auto")]).start();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let refusal = fill(&mut client, "/registry/a.io/reports/default/", 20_000).await;
        assert!(refusal.contains("/registry/a.io/reports/default/ fills the store"), "{refusal}");
        client.put("/registry/leases/kube-node-lease/a", "", None).await.unwrap();
    });
    let closed = r#"kat_prefix_closed{by="auto",prefix="/registry/a.io/reports/default/"}"#;
    until("the metric names it", || server.metric(closed).filter(|value| *value == 1));
}
