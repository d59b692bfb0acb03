//! Replicated members inside this process (`kat::embed::Server`).

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use kat::embed::{Builder, Failure, Repair, Server as Embedded, Tls};
use kat::state::StateStore as _;

use crate::cluster::READY;
use crate::support::disk::{SmallDisk, looks_occupied, noise};
use crate::support::harm::{MARK, flip_marked, flip_table, kept};
use crate::support::metrics::Metrics;
use crate::support::process::{Folder, free_ports, peer, run};
use crate::support::server::{PEER, Program, Server};
use crate::support::wait::{block_on, in_time, until_async};

/// A member on free ports, and its peer URL.
pub(super) fn member(name: &str, data_dir: &Path, scheme: &str) -> (Builder, String) {
    let [client_url, peer_url] = free_ports().map(|port| format!("{scheme}://127.0.0.1:{port}"));
    let builder = Embedded::builder(name, data_dir).client_urls([client_url]);
    (builder.peer_urls([&peer_url]), peer_url)
}

pub(super) async fn serving(builder: Builder) -> Embedded {
    let server = builder.start().await.unwrap();
    in_time("the member serves", server.ready()).await.unwrap();
    server
}

fn code(failure: &Failure) -> String {
    failure.to_json()["error"]["code"].as_str().unwrap().to_owned()
}

#[test]
fn the_cluster_example_fails_over_and_leaves_signals_alone() {
    let kat = Path::new(env!("CARGO_BIN_EXE_kat-agent"));
    let mut example = Command::new(kat.with_file_name("examples/embedded_cluster"));
    let mut example = example.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(example.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "a leads");
    let status = fs::read_to_string(format!("/proc/{}/status", example.id())).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    let caught = u64::from_str_radix(caught.trim(), 16).unwrap();
    // Rust's runtime catches SIGBUS and SIGSEGV, and the C library the signals from 32 on.
    assert_eq!(caught & 0x7fff_ffff & !(1 << 6 | 1 << 10), 0, "{status}");
    assert_eq!(lines.next().unwrap().unwrap(), "b leads, and reads hello");
    assert!(example.wait().unwrap().success());
}

/// Returns the metrics of the member at `url`, which trusts the certificates in `folder`.
fn metrics_over_tls(folder: &Folder, url: &str) -> Metrics {
    let mut curl = Command::new("curl");
    curl.args(["--cacert", "ca.pem", "--cert", "server.pem", "--key", "server.key"]);
    curl.args(["--noproxy", "*", &format!("{url}/metrics")]);
    Metrics::new(run(curl.current_dir(folder.path(""))))
}

/// Reads the key `after` with stock etcdctl and further `flags`, and returns what it prints.
fn get_over_tls(folder: &Folder, url: &str, flags: &[&str]) -> Vec<u8> {
    let mut etcdctl = Command::new(peer("etcdctl"));
    etcdctl.args(["--endpoints", url, "--cacert=ca.pem", "get", "after"]);
    etcdctl.args(flags).current_dir(folder.path("")).output().unwrap().stdout
}

#[test]
fn an_embedded_member_and_two_processes_fail_over_with_tls() {
    let folder = Folder::new();
    let processes = [(); 2].map(|()| Server::builder(Program::Kat).folder(&folder));
    processes[0].certificates().server(1);
    let (builder, own_url) = member("own", &folder.path("own"), "https");
    let url = |at: usize| format!("https://127.0.0.1:{}", processes[at].port(PEER));
    let members = [("own", own_url), ("p0", url(0)), ("p1", url(1))];
    let list = members.clone().map(|(name, url)| format!("{name}={url}")).join(",");
    let tls = Tls::new(folder.path("server.pem"), folder.path("server.key"));
    let tls = tls.trusted_ca(folder.path("ca.pem"));
    let builder = builder.initial_cluster(members).peer_tls(tls.clone()).client_tls(tls);
    let mut running = [0, 1].map(|at| {
        let flags = format!(
            "--name=p{at} --data-dir=p{at} --initial-cluster={list} --listen-peer-urls={0} \
             --initial-advertise-peer-urls={0} --peer-cert-file=server.pem --peer-client-cert-auth \
             --peer-key-file=server.key --peer-trusted-ca-file=ca.pem",
            url(at)
        );
        processes[at].clone().flags(&flags.split(' ').collect::<Vec<_>>()).spawn()
    });
    block_on(async {
        let server = serving(builder.clone()).await;
        running.iter_mut().for_each(|process| drop(process.wait_for(READY)));
        let mut first = crate::support::server::connect(&running[0].endpoint()).await;
        let first_id = first.status().await.unwrap().header().unwrap().member_id();
        let second = crate::support::server::connect(&running[1].endpoint()).await;
        let clients = [server.client(), first, second];
        let lead = async |id: u64| {
            Box::pin(until_async("raft leadership is transferred", async || {
                for mut client in clients.clone() {
                    client.move_leader(id).await.ok();
                }
                (clients[2].clone().status().await.ok()?.leader() == id).then_some(())
            }))
            .await;
        };

        // The embedded leader stops, and the processes continue.
        lead(server.member_id()).await;
        server.state().put("before", b"1").await.unwrap();
        server.stop().await.unwrap();
        let put = async || clients[2].clone().put("between", "2", None).await.ok();
        until_async("the processes take a write", put).await;

        // It catches up, although a client of its last run still exists.
        let server = serving(builder).await;
        assert!(clients[0].clone().get("before", None).await.is_err());
        assert_eq!(server.state().get("between").await.unwrap().unwrap().value, b"2");

        // A leading process crashes, and the embedded member is part of the quorum.
        server.client().move_leader(first_id).await.ok();
        lead(first_id).await;
        running[0].kill();
        let state = server.state();
        until_async("a write succeeds", async || state.put("after", b"3").await.ok()).await;
        assert_eq!(state.list("").await.unwrap().items.len(), 3);

        let listed = server.client().member_list().await.unwrap();
        let own = listed.members().iter().find(|member| member.name() == "own").unwrap();
        let get = |flags: &[&str]| get_over_tls(&folder, &own.client_urls()[0], flags);
        assert_eq!(get(&["--cert=server.pem", "--key=server.key"]), b"after\n3\n");
        assert_eq!(get(&["--dial-timeout=1s", "--command-timeout=1s"]), b"");

        let metrics = metrics_over_tls(&folder, &own.client_urls()[0]);
        let expiry = metrics.value("kat_certificate_expiration_timestamp_seconds");
        assert!(expiry.is_some(), "{metrics}");
        server.stop().await.unwrap();
    });
}

#[test]
fn a_member_joins_and_its_removal_is_reported_to_the_host() {
    let folder = Folder::new();
    let (first, first_url) = member("a", &folder.path("a"), "http");
    let (second, second_url) = member("b", &folder.path("b"), "http");
    block_on(async {
        let first = serving(first).await;
        first.state().put("key", b"value").await.unwrap();
        let second = second.existing_cluster([("a", &first_url), ("b", &second_url)]);
        let unknown = second.clone().start().await.err().expect("the cluster has not added it");
        assert!(unknown.to_string().contains("cannot join the cluster"), "{unknown}");

        first.client().member_add([&second_url], None).await.unwrap();
        let second = serving(second).await;
        assert_eq!(second.cluster_id(), first.cluster_id());
        assert_eq!(second.state().get("key").await.unwrap().unwrap().value, b"value");

        let remove = async || first.client().member_remove(second.member_id()).await.ok();
        until_async("the member is removed", remove).await;
        assert_eq!(code(&in_time("the host is notified", second.stopped()).await), "KAT-E0106");
        assert_eq!(code(&second.ready().await.unwrap_err()), "KAT-E0106");
        assert_eq!(code(&second.stop().await.unwrap_err()), "KAT-E0106");
        first.stop().await.unwrap();
    });
}

#[test]
fn a_member_that_was_removed_and_added_again_joins_as_the_new_one() {
    let folder = Folder::new();
    let (first, first_url) = member("a", &folder.path("a"), "http");
    let (second, second_url) = member("b", &folder.path("b"), "http");
    let second = second.existing_cluster([("a", &first_url), ("b", &second_url)]);
    block_on(async {
        let first = serving(first).await;
        first.state().put("key", b"value").await.unwrap();
        let learner = || Some(etcd_client::MemberAddOptions::new().with_is_learner());
        let add = async || first.client().member_add([&second_url], learner()).await.unwrap();
        let old = add().await.member().unwrap().id();
        serving(second.clone()).await.stop().await.unwrap();
        assert!(looks_occupied(&folder.path("b")));

        first.client().member_remove(old).await.unwrap();
        let new = add().await.member().unwrap().id();
        let second = serving(second).await;
        assert_eq!(second.member_id(), new);
        assert!(folder.path("b/member.removed").exists());
        second.stop().await.unwrap();
        first.stop().await.unwrap();
    });
}

#[test]
fn a_full_disk_stops_the_member_and_not_the_host() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount(folder.path("disk")) else { return };
    let (builder, _) = member("a", &disk.path("data"), "http");
    block_on(async {
        let server = serving(builder.clone()).await;
        let (state, value) = (server.state(), noise(7, 1 << 20).into_bytes());
        state.put("before", &value).await.unwrap();
        disk.fill();
        let mut acknowledged = 0;
        while state.put(&format!("key/{acknowledged}"), &value).await.is_ok() {
            acknowledged += 1;
            assert!(acknowledged < 200, "the disk is smaller");
        }
        let failure = in_time("the host is notified", server.stopped()).await;
        assert_eq!(code(&failure), "KAT-E0305", "{failure}");

        disk.make_room();
        let server = serving(builder).await;
        for key in (0..acknowledged).map(|at| format!("key/{at}")).chain(["before".to_owned()]) {
            assert!(server.state().get(&key).await.unwrap().is_some(), "{key}");
        }
        server.stop().await.unwrap();
    });
}

#[test]
fn a_member_runs_on_a_runtime_with_one_thread() {
    let folder = Folder::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (builder, _) = member("a", &folder.path("a"), "http");
        let server = serving(builder).await;
        let (same_directory, _) = member("a", &folder.path("a"), "http");
        let refused = in_time("the start fails", same_directory.start()).await.err().unwrap();
        assert_eq!(code(&refused), "KAT-E0104", "{refused}");
        server.state().put("key", b"value").await.unwrap();
        server.stop().await.unwrap();
    });
}

#[test]
fn a_damaged_member_is_repaired_behind_the_clients_of_its_host() {
    let folder = Folder::new();
    let members = ["a", "b", "c"].map(|name| (name, member(name, &folder.path(name), "http")));
    let list = members.clone().map(|(name, (_, url))| (name, url));
    let builders = members.map(|(_, (builder, _))| builder.initial_cluster(list.clone()));
    block_on(async {
        let mut servers = futures::future::join_all(builders.clone().map(serving)).await;
        servers[0].state().put("marked", MARK.as_bytes()).await.unwrap();
        let id = servers[0].member_id();
        servers.remove(0).stop().await.unwrap();
        flip_table(&folder.path("a"));
        let server = serving(builders[0].clone()).await;
        assert_eq!(kept(&folder.path("a")).len(), 1);

        let (state, mut client) = (server.state(), server.client());
        flip_marked(&folder.path("a")).unwrap();
        assert!(client.hash_kv(0).await.is_err());
        let repaired = async || {
            let record = fs::read_to_string(folder.path("a/member/repairs.json")).ok()?;
            let found = state.get("marked").await.ok()?;
            found.filter(|_| record.matches("damaged-").count() == 2)
        };
        assert_eq!(until_async("the member serves again", repaired).await.value, MARK.as_bytes());
        assert_eq!(server.member_id(), id);
        for server in servers.into_iter().chain([server]) {
            server.stop().await.unwrap();
        }
    });
}

#[test]
fn an_embedded_member_with_an_empty_directory_replaces_itself() {
    let folder = Folder::new();
    let members = ["a", "b", "c"].map(|name| (name, member(name, &folder.path(name), "http")));
    let list = members.clone().map(|(name, (_, url))| (name, url));
    let builders = members
        .map(|(_, (builder, _))| builder.initial_cluster(list.clone()).repair(Repair::Replace));
    block_on(async {
        // Each start returns although the member waits for the other two.
        let mut servers = Vec::new();
        for builder in &builders {
            servers.push(in_time("the start returns", builder.clone().start()).await.unwrap());
        }
        for server in &servers {
            in_time("the member serves", server.ready()).await.unwrap();
        }
        servers[0].state().put("key", b"kept").await.unwrap();
        let lost = servers.pop().unwrap();
        let former = lost.member_id();
        lost.stop().await.unwrap();
        fs::remove_dir_all(folder.path("c")).unwrap();
        let new = serving(builders[2].clone()).await;
        assert_ne!(new.member_id(), former);
        let found = Box::pin(until_async("the new member votes", async || {
            let is_learner = new.client().status().await.ok()?.is_learner();
            new.client().get("key", None).await.ok().filter(|_| !is_learner)
        }));
        assert_eq!(found.await.kvs()[0].value(), b"kept");
    });
}

#[test]
fn a_member_may_be_added_again_right_after_its_removal() {
    let folder = Folder::new();
    let (first, _) = member("a", &folder.path("a"), "http");
    let (_, url) = member("b", &folder.path("b"), "http");
    block_on(async {
        let first = serving(first).await;
        for _ in 0..5 {
            let learner = etcd_client::MemberAddOptions::new().with_is_learner();
            let added = first.client().member_add([&url], Some(learner)).await.unwrap();
            first.client().member_remove(added.member().unwrap().id()).await.unwrap();
        }
        first.stop().await.unwrap();
    });
}
