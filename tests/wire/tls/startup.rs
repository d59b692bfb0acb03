//! Starts with TLS: flags that are refused, and certificates that a server makes itself.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::Value;

use super::client::Client;
use super::{Certificates, RecordedServer, builder, compare};
use crate::support::server::{PORTS, Program};

const SERVER: [&str; 2] = ["--cert-file=server.pem", "--key-file=server.key"];

/// The exit code of a server that does not start, and the last error that it logs.
fn refused(program: Program, flags: &[&str]) -> (i32, String) {
    let builder = builder(program, flags);
    let certificates = builder.certificates();
    certificates.server(7);
    certificates.client("alice");
    let (code, log) = builder.refused();
    let mut why = log.trim().to_owned();
    for line in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        if let Some(error) = line["error"].as_str() {
            error.clone_into(&mut why);
        }
    }
    for (i, name) in PORTS.iter().enumerate() {
        why = why.replace(&builder.port(i).to_string(), name);
    }
    (code, why)
}

#[test]
fn conflicting_tls_flags_are_refused_at_the_start() {
    let cases: &[&[&str]] = &[
        &[],
        &["--cert-file=nowhere.pem", "--key-file=server.key"],
        &["--cert-file=server.pem", "--key-file=nowhere.key"],
        &["--cert-file=server.pem"],
        &["--key-file=server.key"],
        &["--cert-file=server.pem", "--key-file=alice.key"],
        &[SERVER[0], SERVER[1], "--trusted-ca-file=nowhere.pem"],
        &[SERVER[0], SERVER[1], "--client-cert-file=alice.pem"],
        &[SERVER[0], SERVER[1], "--client-cert-file=alice.pem", "--client-key-file=nowhere.key"],
        &[SERVER[0], SERVER[1], "--tls-min-version=TLS1.1"],
        &[SERVER[0], SERVER[1], "--tls-max-version=SSL3"],
        &[SERVER[0], SERVER[1], "--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
        &[SERVER[0], SERVER[1], "--cipher-suites=TLS_NONSENSE"],
    ];
    let differing: Vec<_> = cases
        .iter()
        .filter_map(|flags| {
            let (stock, ours) = (refused(Program::Etcd, flags), refused(Program::Kat, flags));
            assert_eq!(stock.0, 1, "{flags:?}: {}", stock.1);
            (stock != ours).then(|| format!("{flags:?}\n  etcd {stock:?}\n  ours {ours:?}"))
        })
        .collect();
    assert!(differing.is_empty(), "{}", differing.join("\n"));
}

#[test]
fn a_server_makes_certificates_and_keeps_them() {
    let flags = ["--auto-tls", "--peer-auto-tls", "--listen-peer-urls=https://127.0.0.1:PEER"];
    compare(
        &flags,
        |_: &Certificates| {},
        |server| {
            let pair = "--cacert=data/fixtures/client/cert.pem";
            server.ctl(&format!("put a 1 {pair}"));
            server.ctl_refused("get a --cacert=ca.pem");
            server.ctl("get a --insecure-skip-tls-verify");
            let files = |server: &RecordedServer| {
                let names = ["client/cert.pem", "client/key.pem", "peer/cert.pem", "peer/key.pem"];
                names.map(|name| {
                    let path = server.path(&format!("data/fixtures/{name}"));
                    let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
                    (fs::read(path).unwrap(), format!("{name} {mode:o}"))
                })
            };
            let before = files(server);
            server.note("files", before.each_ref().map(|(_, mode)| mode.as_str()).join(", "));
            let peer =
                Client { trusts: "data/fixtures/peer/cert.pem", port: 1, ..Client::default() };
            server.note(
                "a certificate for other members",
                peer.ask(server, "GET /members", "").is_empty().to_string(),
            );
            server.server.terminate();
            server.server.start_again();
            assert!(files(server) == before, "the certificates were made again");
            server.ctl(&format!("get a {pair}"));
        },
    );
}
