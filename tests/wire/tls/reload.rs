//! Changed CA and certificate files apply without a restart, and no session outlives them.

use std::time::{Duration, UNIX_EPOCH};

use super::openssl::{CA, LOCAL, MUTUAL, OpenSsl, P521, showing};
use crate::support::server::{PEER, Program, Server};
use crate::support::wait::until;

#[test]
fn a_listener_follows_its_ca_file() {
    let openssl = OpenSsl::new();
    openssl.make("next", "next", CA);
    openssl.make("newcomer", "next", LOCAL);
    let server = openssl.server(Program::Kat, &MUTUAL).start();
    for (line, expected) in [
        ("cp ca.pem old.pem", [true, false]),
        ("cat next.pem >>ca.pem", [true, true]),
        (": >ca.pem", [true, true]),
        ("rm ca.pem", [true, true]),
        ("ln -s next.pem ca.pem", [false, true]),
        ("ln -sf old.pem ca.pem", [true, false]),
    ] {
        openssl.sh(line);
        let served = |name| openssl.is_served(server.port(0), &showing(name));
        assert_eq!(["client", "newcomer"].map(served), expected, "{line}");
    }
    assert_eq!(server.log().matches("the previous CAs stay in use").count(), 2);
}

#[test]
fn a_client_gets_no_session_to_resume() {
    let openssl = OpenSsl::new();
    for program in Program::BOTH {
        let server = openssl.server(program, &MUTUAL).start();
        for version in ["-tls1_2", "-tls1_3"] {
            let session = format!("session-{program:?}{version}");
            let flags = format!("{} {version} -sess_out {session}", showing("client"));
            assert!(openssl.is_served(server.port(0), &flags));
            // Without a certificate, only a resumed session is served. etcd shows that this works.
            let resumes = openssl.folder.path(&session).exists()
                && openssl.is_served(server.port(0), &format!("{version} -sess_in {session}"));
            assert_eq!(resumes, program == Program::Etcd, "{program:?} {version}");
        }
    }
}

#[test]
fn members_with_p521_keys_connect_once_their_ca_files_have_both_cas() {
    let openssl = OpenSsl::new();
    let names = ["a", "b"];
    let builders = names.map(|name| {
        let ca = format!("{name}-ca");
        for (owner, extensions) in [(ca.as_str(), CA), (name, LOCAL)] {
            openssl.key(owner, P521);
            openssl.sign(owner, &ca, extensions, "-sha512");
        }
        openssl.sh(&format!("cp {ca}.pem {name}-trusted.pem"));
        let flags = format!(
            "--name={name} --listen-client-urls=CLIENT_URL --election-timeout=1000 \
             --listen-peer-urls=https://127.0.0.1:PEER --peer-trusted-ca-file={name}-trusted.pem \
             --initial-advertise-peer-urls=https://127.0.0.1:PEER \
             --peer-cert-file={name}.pem --peer-key-file={name}.key"
        );
        openssl.server(Program::Kat, &flags.split(' ').collect::<Vec<_>>())
    });
    let [a, b] = builders.each_ref().map(|builder| builder.port(PEER));
    let cluster = format!("--initial-cluster=a=https://127.0.0.1:{a},b=https://127.0.0.1:{b}");
    let mut members = builders.map(|builder| builder.flags(&[&cluster]).spawn());
    members[0].wait_for("remote error: tls: unknown certificate authority");
    openssl.sh("cat b-ca.pem >>a-trusted.pem; cat a-ca.pem >>b-trusted.pem");
    for member in &members {
        until("the cluster has formed", || {
            member.http_get("/health").filter(|health| health.contains(r#""health":"true""#))
        });
    }
}

#[test]
fn the_certificate_that_stock_etcd_made_for_itself_is_used() {
    let openssl = OpenSsl::new();
    drop(openssl.server(Program::Etcd, &["--auto-tls", "--data-dir=stock"]).start());
    let flags =
        ["--cert-file=stock/fixtures/client/cert.pem", "--key-file=stock/fixtures/client/key.pem"];
    let server = openssl.server(Program::Kat, &flags).start();
    let verified = "-CAfile stock/fixtures/client/cert.pem -partial_chain -verify_return_error";
    assert!(openssl.is_served(server.port(0), verified));
}

#[test]
fn the_metric_follows_the_certificate_that_expires_first() {
    let builder = Server::builder(Program::Kat).peer_tls().flags(&[
        "--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA",
        "--cert-file=clients.pem",
        "--key-file=clients.key",
        "--peer-cert-file=peers.pem",
        "--peer-key-file=peers.key",
        "--peer-client-cert-file=outgoing.pem",
        "--peer-client-key-file=outgoing.key",
    ]);
    let certificates = builder.certificates();
    let issue = |file, seconds| {
        let end = UNIX_EPOCH + Duration::from_secs(seconds);
        certificates.client_with(file, file, |it| it.not_after = end.into());
    };
    let files = [("clients", 4_000_000_001), ("outgoing", 4_000_000_002), ("peers", 4_000_000_003)];
    for (file, end) in files {
        issue(file, end);
    }

    let member = builder.start();
    let expiry = || member.metric("kat_certificate_expiration_timestamp_seconds");
    for (file, end) in files {
        until(file, || expiry().filter(|it| *it == end));
        issue(file, end + 1000);
    }
}
