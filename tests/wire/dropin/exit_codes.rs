//! Flags, variables and files that stock etcd refuses are refused with the same exit code. The
//! text of the error may differ.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;

use crate::support::disk::{LIBRARY, compile};
use crate::support::process::Folder;
use crate::support::server::{Program, Server};

const LISTEN: [&str; 3] = [
    "--listen-peer-urls=http://127.0.0.1:0",
    "--listen-client-urls=http://127.0.0.1:0",
    "--advertise-client-urls=http://127.0.0.1:1",
];

/// Starts stock etcd and kat in an empty directory, and compares their exit codes.
fn check(arguments: &[&str], variables: &[(&str, &str)], file: &str, expected: i32) {
    for program in [Program::Etcd, Program::Kat] {
        let folder = Folder::new();
        fs::write(folder.path("etcd.conf.yml"), file).unwrap();
        let builder = Server::builder(program).no_defaults().folder(&folder);
        let (exit, text) = builder.flags(arguments).variables(variables).refused();
        assert_eq!(exit, expected, "{arguments:?} {variables:?} {file}: {text}");
    }
}

#[test]
fn a_flag_with_an_invalid_value_ends_with_2() {
    for flag in [
        "--max-txn-ops=18446744073709551616",
        "--max-learners=9223372036854775808",
        "--max-concurrent-streams=x",
        "--pre-vote=perhaps",
        "--initial-cluster-state=foo",
        "--discovery-fallback=foo",
        "--v2-deprecation=gone,foo",
        "--feature-gates=AllBeta=perhaps",
        "--listen-client-urls=http://127.0.0.1:http",
    ] {
        check(&[flag], &[], "", 2);
    }
}

#[test]
fn flags_that_cannot_be_obeyed_end_with_1() {
    for arguments in [
        &["--auto-compaction-mode="] as &[&str],
        &["--auto-compaction-retention=x"],
        &["--logger=x"],
        &["--log-outputs=nowhere/at.all"],
        &[
            "--enable-log-rotation",
            "--log-outputs=a",
            "--log-rotation-config-json={\"maxsize\":\"x\"}",
        ],
        &["--initial-cluster=x"],
        &["--initial-cluster=default=http://127.0.0.1:1/"],
        &[
            "--initial-advertise-peer-urls=http://127.0.0.1:5",
            "--initial-cluster=default=http://127.0.0.1:6",
        ],
        &["--name="],
        &["--name=a", "--initial-cluster=b=http://127.0.0.1:1"],
        &["--initial-cluster-state=existing"],
        &["--cipher-suites=X"],
        &["--auth-token=x"],
        &["--auth-token=jwt,pub-key=nowhere,priv-key=nowhere,sign-method=RS256"],
        &["--listen-client-urls=unix://nowhere/at/all"],
        &["--listen-client-urls=https://127.0.0.1:0"],
        &["--listen-metrics-urls=https://127.0.0.1:0"],
        &["--listen-peer-urls=https://127.0.0.1:0"],
    ] {
        check(&[&LISTEN[..], arguments].concat(), &[], "", 1);
    }
}

#[test]
fn invalid_variables_end_with_1() {
    check(&["--name=a"], &[("ETCD_NAME", "b")], "", 1);
    check(&[], &[("ETCD_INITIAL_CLUSTER_STATE", "foo")], "", 1);
    check(&[], &[("ETCD_V2_DEPRECATION", "not-yet")], "", 1);
    check(&[], &[("ETCD_CONFIG_FILE", "nowhere.yml")], "", 1);
}

#[test]
fn invalid_files_end_with_1() {
    for file in [
        "a: [",
        "- a",
        "initial-cluster-state: foo",
        "feature-gates: Foo=true",
        "feature-gates: {a: true}",
        "max-txn-ops: -1",
        "max-txn-ops: 1.5",
        "client-transport-security: 5",
        "socket-options: {reuse-port: x}",
        "listen-client-urls: [a]",
        "listen-peer-urls: http://127.0.0.1",
        "advertise-client-urls: foo",
        "auto-compaction-retention: x",
        "name: ''",
    ] {
        check(&["--config-file=etcd.conf.yml"], &[], file, 1);
    }
}

#[test]
fn a_member_exits_without_running_static_destructors() {
    let library = compile("tests/support/aborting_destructor.c");
    let path = library.path(LIBRARY).display().to_string();
    let builder = Server::quiet(Program::Kat).variables(&[("LD_PRELOAD", &path)]);
    assert_eq!(builder.start().terminate().signal(), Some(15), "as etcd ends");
    assert_eq!(builder.flags(&["--no-such-flag"]).refused().0, 2);
}
