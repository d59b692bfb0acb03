//! Callers without credentials, on the routes that `src/wire/routes.md` lists.

use std::process::Command;

use crate::cluster::Cluster;
use crate::support::server::{EXTRA, PEER, Program, Server, connect};
use crate::support::wait::block_on;

/// Returns the head and the body of a response, and its trailers.
fn curl(server: &Server, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-D", "-", "-m", "20", "--noproxy", "*"]).current_dir(server.path(""));
    String::from_utf8_lossy(&curl.args(arguments).output().unwrap().stdout).into_owned()
}

#[test]
fn the_routes_for_members_refuse_a_caller_that_only_knows_the_ids() {
    let cluster = Cluster::start(Program::Kat, 2, &[]);
    let (id, other) = (cluster.id(), cluster.ids()[1]);
    let headers = format!(
        "X-Etcd-Cluster-ID: {id:x}\nX-Server-From: {other:x}\nX-Kat-Secret: {other:x} guessed\n\
         X-Server-Version: 3.7.0\nX-Min-Cluster-Version: 3.0.0\nX-Kat-Version: 0.7.0\n"
    );
    std::fs::write(cluster[0].path("headers"), headers).unwrap();
    let body = format!(r#"{{"member":{other},"secret":"guessed"}}"#);
    let rows = include_str!("../../src/wire/routes.md").lines();
    let rows = rows.filter(|row| row.starts_with("| peer |") && row.contains("| member |"));
    let paths: Vec<_> = rows.flat_map(|row| row.split('`').skip(1).step_by(2)).collect();
    assert!(paths.contains(&"/kat/migration/finish"));
    for path in paths {
        let url = cluster[0].url(PEER) + &path.replace("{name}", "status");
        let response = curl(&cluster[0], &["-H", "@headers", "-d", &body, &url]);
        assert!(response.starts_with("HTTP/1.1 403"), "{path}: {response}");
    }
}

#[test]
fn a_plain_metrics_port_names_prefixes_only_while_clients_need_no_certificate() {
    let mut server =
        Server::builder(Program::Kat).flags(&["--listen-metrics-urls=EXTRA_URL"]).start();
    block_on(async {
        for key in ["/secret/a", "/secret/b", "/other/a"] {
            connect(&server.endpoint()).await.put(key, "", None).await.unwrap();
        }
    });
    let metrics = |server: &Server| curl(server, &[&(server.url(EXTRA) + "/metrics")]);
    assert!(metrics(&server).contains("/secret/"));
    server.kill();
    server.setup().certificates().server(1);
    let listen = format!("--listen-client-urls={}", server.endpoint().replace("http", "https"));
    let tls =
        ["--cert-file=server.pem", "--key-file=server.key", "--trusted-ca-file=ca.pem", &listen];
    let server = server.setup().clone().flags(&tls).ready_when(crate::cluster::READY).start();
    let text = metrics(&server);
    assert!(text.contains("kat_prefix_closed") && !text.contains("/secret/"), "{text}");
}

/// Returns the raw status and message of a gRPC call.
fn grpc(server: &Server, url: &str) -> Vec<String> {
    std::fs::write(server.path("request"), b"\0\0\0\0\x03\x0a\x01k").unwrap();
    let head = ["--http2-prior-knowledge", "-H", "content-type: application/grpc", "-o", "body"];
    let response = curl(server, &[&head[..], &["--data-binary", "@request", url]].concat());
    let is_status =
        |line: &&str| line.starts_with("grpc-status") || line.starts_with("grpc-message");
    response.lines().filter(is_status).map(str::to_owned).collect()
}

#[test]
fn the_status_of_a_call_has_the_bytes_that_etcd_sends() {
    let servers = [Server::etcd(), Server::kat()];
    let methods = [
        "etcdserverpb.KV/Range",
        "etcdserverpb.KV/RangeStream",
        "etcdserverpb.Auth/UserGet",
        "etcdserverpb.Lease/LeaseLeases",
        "v3electionpb.Election/Leader",
    ];
    for method in methods {
        let [etcd, kat] =
            servers.each_ref().map(|it| grpc(it, &format!("{}/{method}", it.endpoint())));
        assert_eq!((etcd.len(), etcd), (2, kat), "{method}");
    }
}

#[test]
fn a_client_of_the_peer_port_learns_the_cause() {
    let mut server = Server::kat();
    let refused = block_on(async { connect(&server.url(PEER)).await.member_list().await });
    assert!(refused.unwrap_err().to_string().contains("this is the peer port"));
    server.wait_for("this is the peer port");
}
