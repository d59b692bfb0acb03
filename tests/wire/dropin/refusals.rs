//! Starts that stock etcd refuses: kat refuses them with the same exit code and in the
//! same words, for flags, environment variables and configuration files.

use std::fs;

use serde_json::Value;

use crate::support::process::Folder;
use crate::support::server::{Program, Server};

/// The exit code of a program that refuses to start, and its reason.
type Refusal = (i32, String);

/// Runs a program that must refuse its flags, variables or files.
fn refusal(
    program: Program,
    folder: &Folder,
    flags: &[&str],
    variables: &[(&str, &str)],
) -> Refusal {
    let builder = Server::builder(program).no_defaults().folder(folder);
    let (exit, log) = builder.flags(flags).variables(variables).refused();
    if exit == 2 {
        return (exit, log.lines().next().unwrap_or_default().to_owned());
    }
    let last = log.lines().next_back().unwrap_or_default();
    let Ok(last) = serde_json::from_str::<Value>(last) else { return (exit, last.to_owned()) };
    let words = ["level", "msg", "error", "environment-variable"].map(|name| &last[name]);
    (exit, words.map(Value::to_string).join(" "))
}

/// Checks that both programs refuse in the same words.
fn check(folder: &Folder, flags: &[&str], variables: &[(&str, &str)]) -> Refusal {
    // Kat first: it does not start on data that stock etcd leaves.
    let ours = refusal(Program::Kat, folder, flags, variables);
    let theirs = refusal(Program::Etcd, folder, flags, variables);
    assert_eq!(ours, theirs, "{flags:?} {variables:?}");
    theirs
}

/// Checks that both programs refuse a configuration file.
fn check_file(folder: &Folder, text: &str) -> Refusal {
    fs::write(folder.path("etcd.conf.yml"), text).unwrap();
    check(folder, &["--config-file", "etcd.conf.yml"], &[])
}

/// An invalid flag, which is checked after all others.
const TOO_SOON: &str = "--heartbeat-interval=0";

#[test]
fn bad_flags_are_refused_in_etcds_words() {
    let folder = Folder::new();
    for flag in [
        "--nonsense",
        "--name",
        "---name",
        "--=3",
        "--max-txn-ops=x",
        "--max-txn-ops=-1",
        "--warning-apply-duration=5",
        "--grpc-keepalive-min-time=",
        "--v2-deprecation=not-yet",
        "--feature-gates=Nonsense=true",
        "--feature-gates=AllBeta",
        "--listen-client-urls=foo",
        "--advertise-client-urls=http://a:1/",
        "--initial-advertise-peer-urls=http://a",
        "--cors=foo",
        "--listen-client-urls=http://127.0.0.1",
        "--listen-client-urls=http://127.0.0.1:1/a",
    ] {
        assert_eq!(check(&folder, &[flag], &[]).0, 2, "{flag}");
    }
    for arguments in [
        &["stray"] as &[&str],
        &["--", "stray"],
        &["--pre-vote", "false"],
        &[TOO_SOON],
        &["--election-timeout=400"],
        &["--election-timeout=60000"],
        &["--auto-compaction-mode=often"],
        &["--logger=foo"],
        &["--log-format=foo"],
        &["--enable-log-rotation"],
        &["--initial-cluster=x", TOO_SOON],
        &["--enable-log-rotation", "--log-outputs=a,b"],
    ] {
        assert_eq!(check(&folder, arguments, &[]).0, 1, "{arguments:?}");
    }
}

/// The log is opened before other flags are checked, so errors are written to it.
#[test]
fn errors_at_the_start_are_written_to_the_log() {
    let folder = Folder::new();
    let log = |program: Program, flags: &[&str]| {
        fs::remove_file(folder.path("own.log")).ok();
        let builder = Server::builder(program).no_defaults().folder(&folder);
        let output = builder.flags(flags).flags(&[TOO_SOON]).command().output().unwrap();
        let file = fs::read(folder.path("own.log")).unwrap_or_default();
        let is_there = |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            (text.contains("must be >0"), text.contains("\twarn\t"))
        };
        [&output.stdout, &output.stderr, &file].map(|bytes| is_there(bytes))
    };
    for (arguments, place) in [
        (&["--log-outputs=stdout"] as &[&str], Some(0)),
        (&["--log-outputs=stderr", "--log-format=console"], Some(1)),
        (&["--log-outputs=own.log"], Some(2)),
        (&["--log-outputs=own.log", "--enable-log-rotation"], Some(2)),
        (&["--log-level=error"], None),
    ] {
        let theirs = log(Program::Etcd, arguments);
        assert_eq!(log(Program::Kat, arguments), theirs, "{arguments:?}");
        assert_eq!(theirs.iter().position(|(is_there, _)| *is_there), place, "{arguments:?}");
    }
}

#[test]
fn bad_variables_are_refused_in_etcds_words() {
    let folder = Folder::new();
    for (name, value) in [
        ("ETCD_MAX_TXN_OPS", "x"),
        ("ETCD_FEATURE_GATES", "Foo=true"),
        ("ETCD_LISTEN_PEER_URLS", "foo"),
    ] {
        let (exit, words) = check(&folder, &[], &[(name, value)]);
        assert!(exit == 1 && words.contains("failed to verify flags"), "{words}");
    }
    for (name, value) in [("ETCD_UNHEARD_OF", "x"), ("ETCD_VERSION", "3"), ("ETCD_FORCE", "true")] {
        let words = check(&folder, &[TOO_SOON], &[(name, value), ("ETCD_MAX_TXN_OPS", "")]).1;
        assert!(words.contains("must be >0"), "{name} must not matter: {words}");
    }
}

#[test]
fn bad_files_are_refused_in_etcds_words() {
    let folder = Folder::new();
    for text in [
        "heartbeat-interval: 0",
        "pre-vote: yes\nHeartbeat-Interval: 0",
        "name: a\nname: b\nunheard-of: 5\nheartbeat-interval: 0",
        "{\n\t\"max-txn-ops\": 4,\n\t\"heartbeat-interval\": 0\n}",
        "initial-cluster-state: ''\nelection-timeout: 60000",
        "v2-deprecation: foo\nheartbeat-interval: 0",
        "log-outputs: []\nheartbeat-interval: 0",
    ] {
        assert_eq!(check_file(&folder, text).0, 1, "{text}");
    }
}
