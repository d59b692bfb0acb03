//! How operators set up a cluster and look after it: TLS between members, discovery, `etcdctl`.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use super::{Cluster, READY, founders};
use crate::support::certificates::Certificates;
use crate::support::process::{Folder, peer};
use crate::support::server::{PEER, Program, Server, connect, value};
use crate::support::wait::block_on;

/// Founds a cluster whose members connect with TLS, and uses it.
fn check_secured(flags: &[&str]) {
    let builders = founders(Program::Kat, 3, flags);
    let url = |at: usize| builders[at].url(PEER).replace("http://", "https://");
    let members: Vec<_> = (0..3).map(|at| format!("m{at}={}", url(at))).collect();
    let secured = |at: usize| {
        builders[at].clone().flags(&[
            &format!("--initial-cluster={}", members.join(",")),
            &format!("--listen-peer-urls={}", url(at)),
            &format!("--initial-advertise-peer-urls={}", url(at)),
        ])
    };
    let cluster = Cluster::found(Program::Kat, &[0, 1, 2].map(secured));
    block_on(async {
        connect(&cluster[0].endpoint()).await.put("a", "1", None).await.unwrap();
        assert_eq!(value(&mut connect(&cluster[1].endpoint()).await, "a").await, "1");
    });
}

#[test]
fn members_connect_with_certificates_of_their_own() {
    check_secured(&["--peer-auto-tls"]);
}

#[test]
fn members_check_the_certificates_of_each_other() {
    let folder = Folder::new();
    Certificates::new(folder.path("")).server(1);
    let file =
        |flag: &str, name: &str| format!("--peer-{flag}-file={}", folder.path(name).display());
    check_secured(&[
        "--peer-client-cert-auth",
        &file("cert", "server.pem"),
        &file("key", "server.key"),
        &file("trusted-ca", "ca.pem"),
    ]);
}

#[test]
fn founders_find_one_another_through_another_etcd() {
    for program in Program::BOTH {
        let registry = Server::quiet(program).start();
        block_on(async {
            let mut client = connect(&registry.endpoint()).await;
            client.put("/_etcd/registry/token/_config/size", "3", None).await.unwrap();
        });
        let endpoints = format!("--discovery-endpoints={}", registry.endpoint());
        let flags = ["--discovery-token=token", &endpoints];
        let founders = founders(Program::Kat, 3, &flags);
        let founders: Vec<_> =
            founders.into_iter().map(|one| one.default_flag("--initial-cluster=")).collect();
        let cluster = Cluster::found(Program::Kat, &founders);
        block_on(async {
            let mut client = connect(&cluster[2].endpoint()).await;
            assert_eq!(client.member_list().await.unwrap().members().len(), 3);
        });
    }
}

#[test]
fn a_member_with_other_data_ends_before_it_connects() {
    let put = |member: &Server, value: &str| {
        block_on(async { connect(&member.endpoint()).await.put("a", value, None).await.unwrap() });
    };
    let check = "--feature-gates=InitialCorruptCheck=true";
    let mut cluster = Cluster::start(Program::Kat, 3, &[check]);
    put(&cluster[0], "1");
    block_on(async {
        assert_eq!(value(&mut connect(&cluster[2].endpoint()).await, "a").await, "1");
    });
    cluster.iter_mut().for_each(|member| member.kill());
    // Two members found the same cluster anew, with another value at the same revision.
    for member in &mut cluster[..2] {
        fs::remove_dir_all(member.path("data")).unwrap();
        member.spawn_again_with(&[]);
    }
    cluster[..2].iter_mut().for_each(|member| drop(member.wait_for(READY)));
    put(&cluster[0], "2");
    cluster[2].spawn_again_with(&[]);
    assert_ne!(cluster[2].end().code(), Some(0));
    let log = cluster[2].log();
    assert!(log.contains("found data inconsistency with peers"), "{log}");
    assert!(!log.contains("added member"), "it has connected:\n{log}");
    // Members that start at the same time do not wait for the checksums of one another.
    cluster.iter_mut().for_each(|member| member.kill());
    cluster[..2].iter_mut().for_each(|member| member.spawn_again_with(&[]));
    cluster[..2].iter_mut().for_each(|member| drop(member.wait_for(READY)));
}

/// Runs stock `etcdctl` with a member, and returns what it prints.
fn etcdctl(member: &Server, arguments: &[&str]) -> String {
    let mut command = Command::new(peer("etcdctl"));
    let output = command.args(["--endpoints", &member.endpoint()]).args(arguments).output();
    let output = output.expect("etcdctl can be started");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn etcdctl_sees_the_whole_cluster_from_each_member() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let leader = cluster.leader();
    for (at, member) in cluster.iter().enumerate() {
        let key = format!("key/{at}");
        assert_eq!(etcdctl(member, &["put", &key, "x"]), "OK\n");
    }
    let hash = |row: &Value| row["HashKV"]["hash"].as_u64().expect("a number");
    for member in cluster.iter() {
        assert_eq!(
            etcdctl(member, &["get", "key/", "--prefix", "--keys-only"]).matches("key/").count(),
            3
        );
        assert_eq!(etcdctl(member, &["member", "list"]).matches(", started, ").count(), 3);
        let hashes = etcdctl(member, &["endpoint", "hashkv", "--cluster", "-w", "json"]);
        let hashes: Vec<Value> = serde_json::from_str(&hashes).unwrap();
        assert_eq!(hashes.len(), 3);
        assert_eq!(hashes.iter().map(hash).collect::<BTreeSet<_>>().len(), 1);
        etcdctl(member, &["endpoint", "health", "--cluster"]);
    }
    let next = (leader + 1) % 3;
    let target = format!("{:x}", cluster.ids()[next]);
    etcdctl(&cluster[leader], &["move-leader", &target]);
    assert_eq!(cluster.leader(), next);
}

#[test]
fn a_follower_finishes_an_interrupted_compaction_though_no_client_writes() {
    const FINISHED: &str = "finished scheduled compaction";
    let slow = ["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"];
    let mut cluster = Cluster::start(Program::Kat, 3, &slow);
    let follower = (cluster.leader() + 1) % 3;
    let follower = &mut cluster[follower];
    block_on(async {
        let mut client = connect(&follower.endpoint()).await;
        for value in 0..10 {
            client.put("key", value.to_string(), None).await.unwrap();
        }
        client.compact(5, None).await.unwrap();
    });
    follower.signal(Signal::TERM);
    follower.end();
    assert!(!follower.whole_log().contains(FINISHED));
    follower.spawn_again_with(&["--compaction-batch-limit=1000"]);
    follower.wait_for(FINISHED);
}
