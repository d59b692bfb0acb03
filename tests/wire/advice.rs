//! The advice of the status is safe to follow, OK means that every endpoint serves, and no command
//! presents a stale view as the cluster's.

#![allow(clippy::print_stdout, reason = "the seed and the advice explain a failed test")]

mod damage;
mod operator;
mod rounds;

use std::net::TcpListener;
use std::path::Path;
use std::process::Output;

use etcd_client::{CompactionOptions, GetOptions};
use serde_json::Value;

use crate::cluster::{Cluster, found_on};
use crate::support::network::Network;
use crate::support::process::{Folder, free_ports, peer};
use crate::support::server::{Program, Server, connect};
use crate::support::skip::skip;
use crate::support::wait::{block_on, until};

/// Runs a command: its exit code, and its output.
pub(crate) fn run(words: &str, endpoints: &[String]) -> (i32, String) {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.args(words.split(' ')).args(["--endpoints", &endpoints.join(",")]);
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Waits until a command has this exit code and prints these words.
fn expect(words: &str, endpoints: &[String], exit: i32, part: &str) -> String {
    until(part, || {
        let (code, text) = run(words, endpoints);
        (code == exit && text.contains(part)).then_some(text)
    })
}

/// Pastes the commands of a status into a shell that has no variable of etcdctl.
pub(crate) fn paste(status: &str) {
    let output = try_paste(status);
    assert!(output.status.success(), "{status}: {output:?}");
}

/// Runs the `kat-agent forget` command that a log or an error names, in another directory.
pub(crate) fn paste_forget(said: &str) {
    let advice = &said[said.rfind("kat-agent forget").expect(said)..];
    let arguments = advice.split([' ', '"', '\n']).skip(1).take(4);
    let folder = Folder::new();
    let output = folder.command(env!("CARGO_BIN_EXE_kat-agent")).args(arguments).output().unwrap();
    assert!(output.stdout.starts_with(b"Deleted"), "{advice}: {output:?}");
}

/// Interrupts the commands after 30 s: etcdctl waits for minutes at a member that has exited.
fn try_paste(status: &str) -> Output {
    let commands = status[status.find("(export ").expect(status)..].lines().next().unwrap();
    let folder = Folder::new();
    let mut shell = folder.command("/usr/bin/timeout");
    shell.env("PATH", peer("etcdctl").parent().unwrap());
    shell.args(["30", "/bin/sh", "-ec", commands]).output().unwrap()
}

/// Restores a snapshot for a member into a new directory, with the flags of the manual.
fn etcdutl_restore(member: &Server, file: &Path, data_dir: &Path) {
    let folder = Folder::new();
    let mut restore = folder.command(peer("etcdutl"));
    restore.args(["snapshot", "restore", "--bump-revision=1000000000", "--mark-compacted"]);
    for flag in ["name", "initial-cluster", "initial-advertise-peer-urls"] {
        restore.arg(format!("--{flag}={}", member.fill(member.setup().value(flag).unwrap())));
    }
    let output = restore.arg(file).arg("--data-dir").arg(data_dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn keys(member: &Server) -> Vec<(Vec<u8>, i64)> {
    let all = Some(GetOptions::new().with_all_keys().with_keys_only());
    let found = block_on(async { connect(&member.endpoint()).await.get("", all).await.unwrap() });
    found.kvs().iter().map(|kv| (kv.key().to_vec(), kv.mod_revision())).collect()
}

#[test]
fn the_advice_for_each_cause_of_a_full_store_ends_healthy_with_all_keys() {
    let mut cluster = Cluster::start(Program::Kat, 3, &["--quota-backend-bytes=2000000"]);
    let all: Vec<_> = cluster.iter().map(Server::endpoint).collect();
    // The store holds 39 of the values.
    for (cause, distinct, puts, compacts, named) in [
        ("are in use", 1, 34, true, 3),
        ("are in use", 1, 50, true, 3),
        ("are history", 1, 34, false, 1),
        ("are history", 1, 50, false, 3),
        ("are history", 30, 33, false, 3),
        ("live keys fill it", 50, 50, true, 3),
    ] {
        block_on(async {
            let (mut client, mut revision) = (connect(&all[0]).await, 0);
            for key in (0..puts).map(|put| format!("/$(it's)/{}", distinct - put % distinct)) {
                let Ok(put) = client.put(key, vec![7; 50_000], None).await else { break };
                revision = put.header().unwrap().revision();
            }
            if compacts {
                let physical = Some(CompactionOptions::new().with_physical());
                client.compact(revision, physical).await.unwrap();
            }
        });
        let (before, status) = (keys(&cluster[0]), expect("status", &all[..named], 0, cause));
        let lines = status.lines().filter(|line| line.starts_with('!') && line.contains("store"));
        assert_eq!((lines.count(), status.contains("NOSPACE")), (1, puts == 50), "{status}");
        if let Some(flag) = status.split(' ').find(|it| it.starts_with("--quota-backend-bytes=")) {
            assert_eq!(distinct, 50, "{status}");
            for member in cluster.iter_mut() {
                member.terminate();
                member.start_again_with(&[flag]);
            }
        }
        paste(&status);
        expect("status --check", &all, 0, "OK: 3 of 3");
        assert!(cluster.iter().all(|member| keys(member) == before));
        block_on(async { connect(&all[2]).await.put("after", "", None).await.unwrap() });
    }
}

#[test]
fn the_check_fails_for_an_endpoint_that_serves_no_client_of_the_cluster() {
    // With the same flags, two clusters have the same ids.
    let [one, twin] = [(); 2].map(|()| {
        let url = "--initial-advertise-peer-urls=http://127.0.0.1:1";
        Server::kat_with(&["--name=a", url, "--initial-cluster=a=http://127.0.0.1:1"])
    });
    let (other, silent) = (Server::etcd(), TcpListener::bind("127.0.0.1:0").unwrap());
    expect("status --check", &[one.endpoint(), one.endpoint()], 0, "(asked a)");
    for foreign in [&twin, &other] {
        let both = [one.endpoint(), foreign.endpoint()];
        expect("status --check", &both, 21, "of different clusters");
        expect("status --wait=1s", &both, 21, "of different clusters");
        expect("du", &both, 2, "of different clusters");
    }
    for port in [free_ports::<1>()[0], silent.local_addr().unwrap().port()] {
        let both = [format!("http://127.0.0.1:{port}"), one.endpoint()];
        let text = format!("no client is served at {}", both[0]);
        expect("status --check --command-timeout=1s", &both, 20, &text);
    }
}

#[test]
fn commands_prefer_a_current_member_and_mark_a_stale_one() {
    let Ok(network) = Network::new(3).inspect_err(|why| skip(why)) else { return };
    let builders = network.hosts().iter().map(|host| Server::builder(Program::Kat).host(host));
    let mut cluster = Cluster::found(Program::Kat, &found_on(builders.collect(), &[]));
    let (cut, mut all) =
        ((cluster.leader() + 1) % 3, Vec::from_iter(cluster.iter().map(Server::endpoint)));
    all.rotate_left(cut);
    for other in (0..3).filter(|other| *other != cut) {
        network.lose(cut, other);
        network.lose(other, cut);
    }
    until("the others take a write", || {
        block_on(async { connect(&all[1]).await.put("/new/a", "", None).await.ok() })
    });
    for words in ["du", "history /new/a", "top"] {
        assert!(expect(words, &all[..1], 0, "STALE").contains(&format!("Asked m{cut} at")));
        let text = expect(&format!("{words} --json"), &all[..2], 0, r#""isCurrent":true"#);
        let json: Value = serde_json::from_str(&text).unwrap();
        assert!(json["asked"]["url"] == *all[1] && text.contains("/new/"), "{text}");
    }
    expect("status --check", &all, 20, &format!("(asked m{})", (cut + 1) % 3));
}
