//! `kat-agent status --endpoints`: before, during and after a migration, with faults, and with
//! TLS and users.

use std::time::{Duration, SystemTime};

use kat::embed;
use serde_json::{Value, json};

use super::api::{PASSWORD, retry};
use super::commands::finish;
use super::members::{start, swap};
use super::state::enable_auth;
use crate::support::certificates::Certificates;
use crate::support::process::{Folder, free_ports};
use crate::support::server::{EXTRA, PEER, Program};
use crate::support::wait::block_on;

/// Runs a command in a folder without a node: its exit code, and its output. Words that begin
/// with `ETCDCTL_` are variables.
fn run(folder: &Folder, name: &str, line: &str) -> (i32, String) {
    let (variables, flags): (Vec<_>, Vec<_>) =
        line.split_whitespace().partition(|word| word.starts_with("ETCDCTL_"));
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.arg(name).args(flags).envs(variables.iter().filter_map(|it| it.split_once('=')));
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Waits until `status` has this exit code and prints all these texts.
#[track_caller]
fn expect(folder: &Folder, line: &str, exit: i32, texts: &[&str]) -> String {
    retry(&format!("status {line}: {exit}, {texts:?}"), || {
        let (code, text) = run(folder, "status", line);
        let is_expected = code == exit && texts.iter().all(|it| text.contains(it));
        if is_expected { Ok(text) } else { Err(format!("exit {code}: {text}")) }
    })
}

const HEALTHY: &str = "OK: 3 of 3 voters up, tolerates 1 more failure";
const DEGRADED: &str = "DEGRADED: 2 of 3 voters up, tolerates 0 more failures";

#[test]
fn the_status_follows_a_cluster_from_etcd_to_kat() {
    let (folder, mut cluster) = (Folder::new(), start(Program::Etcd, 3, |builder| builder));
    let at: Vec<_> = cluster.iter().map(|it| format!("--endpoints {}", it.endpoint())).collect();
    let check = |member: usize| format!("{} --check", at[member]);
    let json = |member: usize| -> Value {
        let text = expect(&folder, &format!("{} --json", at[member]), 0, &[HEALTHY]);
        serde_json::from_str(&text).unwrap()
    };
    let column = |status: &Value, field: &str| {
        json!(status["nodes"].as_array().unwrap().iter().map(|it| &it[field]).collect::<Vec<_>>())
    };
    expect(&folder, &at[0], 0, &[HEALTHY, "not started: etcd on m0, m1, m2", "etcd 3.7", "m0*"]);
    cluster[1].kill();
    expect(&folder, &check(0), 20, &[DEGRADED]);
    expect(&folder, &check(1), 3, &["no endpoint answers"]);

    swap(&mut cluster[1], Program::Kat);
    // Also through a stock member, kat is found and asked.
    for member in [0, 1] {
        let status = json(member);
        assert_eq!(column(&status, "program"), json!(["etcd", "kat", "etcd"]));
        assert_eq!(column(&status, "canGoBack"), json!([true, true, true]));
        assert_eq!(
            (&status["migration"]["phase"], &status["seenBy"]),
            (&json!("compatible"), &json!("m1"))
        );
        assert!(status["nodes"][0]["facts"]["storeBytes"].as_i64() > Some(0), "{status}");
    }
    expect(&folder, &at[2], 0, &["kat on m1; etcd on m0, m2", "can still go back to etcd: m1"]);
    for member in [0, 1] {
        let (exit, top) = run(&folder, "top", &at[member]);
        assert!(exit == 0 && top.contains("without the load of m0: it runs etcd"), "{top}");
    }
    let peer_port = format!("--endpoints http://127.0.0.1:{}", cluster[1].port(PEER));
    expect(&folder, &peer_port, 3, &["it is no client URL"]);

    for member in [0, 2] {
        swap(&mut cluster[member], Program::Kat);
    }
    finish(&cluster[0], &cluster, None, cluster.id());
    let status = json(2);
    assert_eq!(column(&status, "canGoBack"), json!([false, false, false]));
    assert_eq!(status["migration"]["phase"], "finished");
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["facts"]["checks"]["reached"].as_array().unwrap().len(), 2, "{node}");
        assert!(node["details"]["memory"]["usedBytes"].as_u64() > Some(0), "{node}");
    }

    cluster[0].kill();
    let all = format!("{} --check", at.join(" "));
    expect(&folder, &all, 20, &[DEGRADED]);
    expect(&folder, &at[1], 0, &["m0 does not answer at", "connection refused. Start it, or"]);
    cluster[1].kill();
    expect(&folder, &all, 21, &["NO QUORUM: 1 of 3 voters up"]);
}

#[test]
fn the_status_needs_an_administrator_and_names_certificates_that_expire() {
    let folder = Folder::new();
    let certificates = Certificates::new(folder.path(""));
    certificates.server(1);
    certificates.client("root");
    let day = Duration::from_secs(24 * 3600);
    certificates
        .client_with("alice", "alice", |it| it.not_after = (SystemTime::now() + day).into());
    let mut flags = vec!["--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA".to_owned()];
    flags.push("--client-cert-auth=true".to_owned());
    for (flag, file) in [("cert", "server.pem"), ("key", "server.key"), ("trusted-ca", "ca.pem")] {
        flags.push(format!("--{flag}-file={}", folder.path(file).display()));
    }
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    let cluster = crate::cluster::Cluster::start(
        Program::Kat,
        1,
        &[&flags[..], &["--bcrypt-cost=4"]].concat(),
    );
    enable_auth(&cluster[0]);

    expect(&folder, "", 6, &["add --endpoints URL"]);
    let plain = format!("ETCDCTL_ENDPOINTS={}", cluster[0].endpoint());
    let secure = |user: &str| {
        let port = cluster[0].port(EXTRA);
        format!(
            "--endpoints 127.0.0.1:{port} ETCDCTL_CACERT=ca.pem --cert {user}.pem --key {user}.key"
        )
    };
    let healthy = "OK: 1 of 1 voters up";
    expect(&folder, &format!("{plain} --user root:{PASSWORD} --check"), 0, &[healthy]);
    expect(&folder, &format!("{plain} --user root ETCDCTL_PASSWORD={PASSWORD}"), 0, &[healthy]);
    expect(&folder, &format!("{} --check", secure("root")), 0, &[healthy]);
    expect(&folder, &format!("{plain} --user root:wrong"), 9, &["the login has failed"]);
    expect(&folder, &format!("{plain} --endpoints 127.0.0.1:1"), 2, &["unset ETCDCTL_ENDPOINTS"]);
    for line in [plain.clone(), format!("{plain} --user alice:{PASSWORD}"), secure("alice")] {
        let text = expect(&folder, &line, 4, &["permissions of an administrator"]);
        assert!(!text.contains("voters"), "{text}");
    }
    let (_, top) = run(&folder, "top", &format!("{} --by client", secure("root")));
    assert!(top.contains("alice 127.0.0.1"), "a certificate names its client: {top}");
    let expiring = "the client certificate of alice at 127.0.0.1 expires in 23h";
    expect(&folder, &format!("{} --check", secure("root")), 20, &[expiring]);
}

#[test]
fn an_embedded_store_has_a_status_and_opens_again_after_it() {
    let folder = Folder::new();
    block_on(async {
        for _ in 0..2 {
            let options =
                embed::Options { listen: "127.0.0.1:0".parse().ok(), ..Default::default() };
            let store = embed::start(folder.path("data"), options).await.unwrap();
            let (line, folder) =
                (format!("--endpoints {}", store.address().unwrap()), folder.clone());
            let status = move || expect(&folder, &line, 0, &["OK: 1 of 1 voters up", "\nMemory "]);
            let text = tokio::task::spawn_blocking(status).await.unwrap();
            assert!(!text.contains("Migration") && !text.contains("KAT Leader"), "{text}");
            store.stop().await;
        }
    });
}

#[test]
fn an_embedded_server_has_a_status_and_names_its_host_in_top() {
    let (folder, [client, peer]) = (Folder::new(), free_ports());
    let url = |port| format!("http://127.0.0.1:{port}");
    let builder = embed::Server::builder("own", folder.path("data"));
    block_on(async {
        let server = builder.client_urls([url(client)]).peer_urls([url(peer)]).start().await;
        let server = server.unwrap();
        server.ready().await.unwrap();
        server.client().put("/host/key", "value", None).await.unwrap();
        let (line, folder) = (format!("--endpoints {}", url(client)), folder.clone());
        let commands = move || {
            expect(&folder, &line, 0, &["OK: 1 of 1 voters up", "own*"]);
            run(&folder, "top", &line).1
        };
        let top = tokio::task::spawn_blocking(commands).await.unwrap();
        let is_put = |line: &str| line.starts_with("/host/") && line.ends_with("in-process");
        assert!(top.lines().any(is_put), "{top}");
        server.stop().await.unwrap();
    });
}
