//! `kat-agent top` on drop-in members: it names the greedy client and its prefix.
//!
//! Each client connects from a loopback address of its own.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Output;

use etcd_client::{Client, ConnectOptions, Permission, WatchOptions};
use futures::future::try_join_all;
use hyper_util::rt::TokioIo;
use kat_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use serde_json::Value;
use tokio::net::TcpSocket;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::Cluster;
use crate::support::process::Folder;
use crate::support::server::{CLIENT, PEER, Program, Server, connect};
use crate::support::wait::{block_on, until};

const POLITE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// The keys below `/data/`.
const KEYS: usize = 1000;

/// Runs `kat-agent top` for a member.
fn run(server: &Server, arguments: &[&str]) -> Output {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.args(["top", "--endpoints", server.endpoint().as_str()]).args(arguments);
    command.output().unwrap()
}

fn text(server: &Server, arguments: &[&str]) -> String {
    let output = run(server, arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn json(server: &Server, by: &str) -> Value {
    serde_json::from_str(&text(server, &["--by", by, "-o", "json"])).unwrap()
}

/// The row of a key and an operation.
fn row<'a>(top: &'a Value, key: &str, op: &str) -> &'a Value {
    let rows = top["rows"].as_array().unwrap();
    let found = rows.iter().find(|row| row["key"] == key && row["op"] == op);
    found.unwrap_or_else(|| panic!("no row has {op} {key}: {top}"))
}

async fn client_at(server: &Server, from: Ipv4Addr) -> KvClient<Channel> {
    KvClient::new(channel_at(server, from).await)
}

async fn channel_at(server: &Server, from: Ipv4Addr) -> Channel {
    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, server.port(CLIENT)));
    let connector = tower::service_fn(move |_: http::Uri| async move {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((from, 0)))?;
        let stream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(TokioIo::new(stream))
    });
    let endpoint = Endpoint::from_shared(format!("http://{to}")).unwrap();
    endpoint.connect_with_connector(connector).await.unwrap()
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), vec![b'v'; bytes].into());
    pb::PutRequest { key, value, ..Default::default() }
}

fn list() -> pb::RangeRequest {
    pb::RangeRequest { key: "/data/".into(), range_end: "/data0".into(), ..Default::default() }
}

fn txn(compare: Vec<pb::Compare>, puts: impl Iterator<Item = pb::PutRequest>) -> pb::TxnRequest {
    let success = puts.map(|put| pb::RequestOp { request: Some(Op::RequestPut(put)) }).collect();
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

async fn send(mut client: KvClient<Channel>, request: Op) -> Result<(), tonic::Status> {
    match request {
        Op::RequestPut(put) => client.put(put).await.map(drop),
        Op::RequestRange(range) => client.range(range).await.map(drop),
        Op::RequestTxn(txn) => client.txn(txn).await.map(drop),
        Op::RequestDeleteRange(delete) => client.delete_range(delete).await.map(drop),
    }
}

/// Sends a request many times at once.
async fn flood(client: &KvClient<Channel>, request: &Op, count: usize) {
    try_join_all((0..count).map(|_| send(client.clone(), request.clone()))).await.unwrap();
}

#[test]
fn the_greedy_client_and_its_prefix_come_first_under_each_load() {
    let all_values = pb::Compare {
        key: "/data/".into(),
        range_end: "/data0".into(),
        target: CompareTarget::Value as i32,
        result: CompareResult::NotEqual as i32,
        target_union: Some(TargetUnion::Value("other".into())),
    };
    let (sort_order, sort_target) = (SortOrder::Descend as i32, SortTarget::Value as i32);
    let sorted = pb::RangeRequest { sort_order, sort_target, limit: 1, ..list() };
    let filtered = pb::RangeRequest { max_mod_revision: 1, ..list() };
    let compares = txn(vec![all_values], [put("/result/x", 1)].into_iter());
    let update = pb::Compare {
        key: "/pods/x".into(),
        target: 2,
        result: 3,
        target_union: Some(TargetUnion::ModRevision(-1)),
        ..<_>::default()
    };
    let loads = [
        (Op::RequestPut(put("/small/x", 256)), 512, "put /small/"),
        (Op::RequestPut(put("/large/x", 512 << 10)), 32, "put /large/"),
        (Op::RequestTxn(txn(vec![update], [put("/pods/x", 4000)].into_iter())), 512, "put /pods/"),
        (Op::RequestRange(list()), 128, "list /data/"),
        (Op::RequestRange(filtered), 128, "list /data/"),
        (Op::RequestRange(sorted), 128, "list /data/"),
        (Op::RequestTxn(compares), 128, "txn /data/"),
    ];
    let mut server = Server::kat();
    block_on(async {
        let mut client = client_at(&server, POLITE).await;
        for first in (0..KEYS).step_by(100) {
            let puts = (first..first + 100).map(|at| put(&format!("/data/{at}"), 64));
            client.txn(txn(Vec::new(), puts)).await.unwrap();
        }
    });
    for (request, count, expected) in loads {
        // A start forgets the load before it.
        server.terminate();
        server.start_again();
        block_on(async {
            let get = pb::RangeRequest { key: "/polite/x".into(), ..Default::default() };
            let polite = client_at(&server, POLITE).await;
            flood(&polite, &Op::RequestPut(put("/polite/x", 256)), 10).await;
            flood(&polite, &Op::RequestRange(get), 10).await;
            flood(&client_at(&server, GREEDY).await, &request, count).await;
        });
        for by in ["prefix", "client"] {
            let top = json(&server, by);
            let first = &top["rows"][0];
            let [op, key, client] = ["op", "key", "client"].map(|it| first[it].as_str().unwrap());
            assert_eq!(format!("{op} {key} {client}"), format!("{expected} {GREEDY}"), "{top}");
            assert!(first["calls"] == count && first["estimate"] == false, "{top}");
            assert!(first["p99Ms"].as_f64().unwrap() > 0.0, "{top}");
        }
    }
}

#[test]
fn the_keys_of_a_write_count_for_it_and_not_for_the_next_call() {
    let server = Server::kat();
    block_on(async {
        let client = client_at(&server, POLITE).await;
        let heavy = txn(Vec::new(), (0..100).map(|at| put(&format!("/heavy/{at}"), 1)));
        send(client.clone(), Op::RequestTxn(heavy)).await.unwrap();
        send(client, Op::RequestPut(put("/light/x", 1))).await.unwrap();
    });
    let top = json(&server, "prefix");
    let keys_per_call = |key| {
        let rate = |name: &str| row(&top, key, "put")[name].as_f64().unwrap();
        rate("keysPerSecond") / rate("callsPerSecond")
    };
    assert!(keys_per_call("/heavy/") > 50.0 && keys_per_call("/light/") < 2.0, "{top}");
}

/// Makes a few calls of one kind.
async fn call_kind(channel: &Channel, kind: u8) {
    let (client, read) = (KvClient::new(channel.clone()), Op::RequestRange);
    let blobs = pb::RangeRequest { key: "/blobs/".into(), range_end: "/blobs0".into(), ..list() };
    let get = pb::RangeRequest { key: "/data/1".into(), ..Default::default() };
    let compare = |result: CompareResult| {
        let (key, range_end, result) = (blobs.key.clone(), blobs.range_end.clone(), result as i32);
        let all = pb::Compare { key, range_end, result, target: 3, target_union: None };
        Op::RequestTxn(txn(vec![all], [put("/result/x", 1)].into_iter()))
    };
    let (request, rounds, at_once) = match kind {
        0 => (read(get), 100, 1),
        1 => (read(get), 1, 100),
        2 => (Op::RequestPut(put("/small/x", 10)), 30, 1),
        3 => (
            read(pb::RangeRequest {
                sort_order: 1,
                sort_target: 4,
                limit: 1,
                keys_only: true,
                ..blobs
            }),
            20,
            1,
        ),
        4 => (read(blobs), 1, 1),
        5 => (compare(CompareResult::NotEqual), 20, 1),
        // This compare ends at its first key.
        6 => (compare(CompareResult::Equal), 10, 1),
        _ => {
            // A watcher of deletions replays all puts before it finds one.
            let pb::RangeRequest { key, range_end, .. } = list();
            let create = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision: 1,
                filters: vec![0],
                ..Default::default()
            };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let requests = futures::stream::iter(vec![pb::WatchRequest { request_union }; 40]);
            let mut client = pb::watch_client::WatchClient::new(channel.clone());
            let mut responses = client.watch(requests).await.unwrap().into_inner();
            for _ in 0..80 {
                responses.message().await.unwrap();
            }
            return;
        }
    };
    for _ in 0..rounds {
        flood(&client.clone().max_decoding_message_size(usize::MAX), &request, at_once).await;
    }
}

/// The invariant is a factor of two. This test allows three, and an absolute error, because the
/// kernel counts a process in ticks and `top` weighs older rounds less.
#[test]
fn a_client_that_causes_much_more_processor_time_ranks_above_the_other() {
    let mut server = Server::kat();
    block_on(async {
        let client = client_at(&server, POLITE).await;
        let small = (0..KEYS).map(|at| put(&format!("/data/{at}"), 64));
        let all = small.chain((0..40).map(|at| put(&format!("/blobs/{at}"), 500_000)));
        try_join_all(all.map(|put| send(client.clone(), Op::RequestPut(put)))).await.unwrap();
        connect(&server.endpoint()).await.delete("/data/0", None).await.unwrap();
    });
    server.terminate();
    server.start_again();
    let ticks = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.id())).unwrap();
        let fields = stat.rsplit(')').next().unwrap().split_whitespace();
        fields.skip(11).take(2).map(|field| field.parse::<u64>().unwrap()).sum::<u64>()
    };
    let (address, mut spent) = (|kind: u8| Ipv4Addr::new(127, 0, 1, kind), [0; 8]);
    block_on(async {
        for kind in (0..8).cycle().take(8 * 5) {
            let before = ticks();
            call_kind(&channel_at(&server, address(kind)).await, kind).await;
            spent[usize::from(kind)] += ticks() - before;
        }
    });
    let [_, top] = [(); 2].map(|()| json(&server, "client"));
    let rows = top["rows"].as_array().unwrap();
    assert!(rows.iter().all(|row| row["op"] != "Ask"), "top lists itself: {top}");
    let kind =
        |row: &Value| row["address"].as_str()?.strip_prefix("127.0.1.")?.parse::<usize>().ok();
    let ranked: Vec<_> = rows.iter().filter_map(kind).map(|kind| spent[kind]).collect();
    assert_eq!(ranked.len(), 8, "{top}");
    for (place, ticks) in ranked.iter().enumerate() {
        assert!(ranked[place..].iter().all(|lower| *lower <= 3 * (ticks + 4)), "{ranked:?}: {top}");
    }
}

#[test]
fn all_members_are_merged_and_one_that_is_down_is_named() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    block_on(async {
        for member in cluster.iter() {
            // tonic serves compressed calls, which are counted in another place.
            let client = client_at(member, GREEDY).await;
            let compressed = client.clone().send_compressed(Gzip).accept_compressed(Gzip);
            for client in [client, compressed] {
                flood(&client, &Op::RequestPut(put("/app/hot", 10)), 5).await;
            }
        }
    });
    let top = json(&cluster[0], "key");
    let hot = row(&top, "/app/hot", "put");
    assert!(hot["calls"] == 30 && hot["members"].as_array().unwrap().len() == 3, "{top}");
    cluster[2].kill();
    let top = json(&cluster[0], "prefix");
    assert!(row(&top, "/app/", "put")["calls"] == 20, "{top}");
    assert_eq!(top["missing"][0]["member"], "m2");
    assert!(text(&cluster[0], &["--once"]).contains("without the load of m2"));
}

#[test]
fn watches_and_the_gateway_are_counted_and_keys_stay_text() {
    let server = Server::kat();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let prefix = Some(WatchOptions::new().with_prefix().with_start_revision(1));
        let mut watch = client.watch("/feed/", prefix).await.unwrap();
        for _ in 0..3 {
            client.put("/feed/\x1b[2J", "a secret value", None).await.unwrap();
        }
        let mut events = 0;
        while events < 3 {
            events += watch.message().await.unwrap().unwrap().events().len();
        }
    });
    // The key is `/json/x`.
    let request = r#"{"key":"L2pzb24veA==","value":"eA=="}"#;
    let mut answer = String::new();
    server.http_begin("POST /v3/kv/put", "", request).unwrap().read_to_string(&mut answer).unwrap();
    assert!(answer.contains("revision"), "{answer}");
    assert_eq!(row(&json(&server, "prefix"), "/json/", "put")["client"], "127.0.0.1");
    let top = json(&server, "watch");
    let feed = row(&top, "/feed/", "watch");
    let rate = |name: &str| feed[name].as_f64().unwrap();
    let events = rate("eventsPerSecond") * top["seconds"].as_f64().unwrap();
    assert!((2.9..3.1).contains(&events) && rate("outBytesPerSecond") > 0.0, "{top}");
    let all = ["prefix", "client", "key", "watch"].map(|by| text(&server, &["--by", by])).concat();
    assert!(all.contains("/feed/\\x1b[2J") && all.contains("/feed/*"), "{all}");
    assert!(!all.contains('\x1b') && !all.contains("secret"), "{all}");
}

#[test]
fn a_user_is_named_and_only_an_administrator_sees_the_load() {
    let server = Server::kat_with(&["--bcrypt-cost=4", "--warning-unary-request-duration=1ns"]);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for name in ["root", "app"] {
            client.role_add(name).await.unwrap();
            client.user_add(name, "password", None).await.unwrap();
            client.user_grant_role(name, name).await.unwrap();
        }
        let all = Permission::read_write("/").with_prefix();
        client.role_grant_permission("app", all).await.unwrap();
        client.auth_enable().await.unwrap();
        let user = Some(ConnectOptions::new().with_user("app", "password"));
        let mut app = Client::connect([server.endpoint()], user).await.unwrap();
        app.put("/orders/1", "x", None).await.unwrap();
    });
    let seen = text(&server, &["--user", "root:password"]);
    let line = seen.lines().find(|line| line.starts_with("/orders/"));
    assert!(line.is_some_and(|line| line.ends_with("app 127.0.0.1")), "{seen}");
    for arguments in [&["--user", "app:password"][..], &[]] {
        let output = run(&server, arguments);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    }
    let warning = until("the put is logged as slow", || {
        let log = server.log();
        let is_put = |line: &&str| line.contains("request stats") && line.contains("/orders/1");
        serde_json::from_str::<Value>(log.lines().find(is_put)?).ok()
    });
    assert!(
        warning["key-prefix"] == "/orders/" && warning["client"] == "app 127.0.0.1",
        "{warning}"
    );
}

#[test]
fn the_peer_port_names_prefixes_and_clients_only_to_members() {
    let cluster = Cluster::start(Program::Kat, 2, &["--quota-backend-bytes=4000000"]);
    let (cluster_id, other) = (cluster.id(), cluster.ids()[0]);
    let status = || {
        let folder = Folder::new();
        let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(["status", "--endpoints", &cluster[0].endpoint()]);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    block_on(async {
        let mut client = client_at(&cluster[1], GREEDY).await;
        for at in 0..17 {
            client.put(put(&format!("/hidden/{at}"), 200_000)).await.unwrap();
        }
    });
    until("the warning of the quota names the prefix, and the client of the other member", || {
        let texts = [", /hidden/ has", "m1 gets most from 127.0.0.3"];
        Some(status()).filter(|status| texts.iter().all(|text| status.contains(text)))
    });
    let ask = |what: &str, secret: &str| {
        let kat = env!("CARGO_PKG_VERSION");
        let request = format!(
            "{what} HTTP/1.0\r\nX-Etcd-Cluster-ID: {cluster_id:x}\r\nX-Server-Version: 3.7.0\r\n\
             X-Min-Cluster-Version: 3.0.0\r\nX-Kat-Version: {kat}\r\n\
             {secret}Content-Length: 2\r\n\r\n{{}}"
        );
        let mut stream = TcpStream::connect(("127.0.0.1", cluster[1].port(PEER))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        std::io::read_to_string(stream).unwrap()
    };
    for secret in [String::new(), format!("X-Kat-Secret: {other:x} guessed\r\n")] {
        let report = ask("GET /kat/node", &secret);
        let has_name = report.contains("/hidden/") || report.contains("127.0.0.3");
        assert!(report.contains("storeBytes") && !has_name, "{report}");
        for query in ["load", "top", "du"] {
            let answer = ask(&format!("POST /kat/query/{query}"), &secret);
            assert!(answer.starts_with("HTTP/1.0 403"), "{answer}");
        }
    }
}
