//! Client certificates: which are accepted, and which user each stands for.

use std::io::Read as _;
use std::io::Write as _;
use std::time::{Duration, Instant};

use rcgen::CertificateParams;

use super::client::{Client, OLD, ask_plain, tcp, with};
use super::{Certificates, RecordedServer, compare};

const SERVER: [&str; 2] = ["--cert-file=server.pem", "--key-file=server.key"];
const MUTUAL: [&str; 4] = [
    "--cert-file=server.pem",
    "--key-file=server.key",
    "--client-cert-auth",
    "--trusted-ca-file=ca.pem",
];

const RANGE: &str = r#"{"key":"YQ=="}"#;

fn certificates(certificates: &Certificates) {
    certificates.server(7);
    certificates.client("alice");
    certificates.client("bob");
    certificates.client("root");
}

#[test]
fn a_port_speaks_tls_in_every_combination() {
    compare(&SERVER, certificates, |server| {
        server.ctl_as("", "put a 1");
        server.ctl_as("", "get a");
        server.ctl_refused("get a --cacert=other-ca.pem");
        server.ctl_refused("get a --endpoints=http://127.0.0.1:CLIENT");
        server.get("no certificate", &Client::default(), "GET /version");
        server.get("HTTP/1.1", &Client { speaks: &["http/1.1"], ..with("alice") }, "GET /health");
        let odd = Client { speaks: &["spdy/1"], ..Client::default() };
        server.get("spdy", &odd, "GET /version");
        let both = Client { speaks: &["h2", "http/1.1"], ..Client::default() };
        let h2 = |server: &mut RecordedServer, path: &str, kind: &str, body: &str| {
            let answer = both.ask_h2(server, path, kind, body);
            server.note(&format!("h2 {path} {kind}"), answer);
        };
        h2(server, "/v3/kv/range", "application/json", RANGE);
        h2(server, "/v3/kv/range", "", RANGE);
        h2(server, "/v3/kv/nothing", "application/json", "{}");
        h2(server, "/nothing", "text/plain", "");
        h2(server, "/etcdserverpb.KV/Range", "application/json", "");
        let plain = ask_plain(tcp(server, 0), "GET /version", "");
        server.note("plain", plain);
    });
}

#[test]
fn certificates_are_demanded_and_verified() {
    let prepare = |certificates: &Certificates| {
        self::certificates(certificates);
        certificates.expired("expired");
        certificates.for_servers_only("server-only");
        certificates.client_that_is_a_ca("client-ca");
        certificates.signed_by_other_ca("other-client");
        certificates.own_trusted_ca("own");
    };
    compare(&MUTUAL, prepare, |server| {
        server.ctl_as("alice", "put a 1");
        server.ctl_as("client-ca", "put a 2");
        server.ctl_as("own", "put a 3");
        server.ctl_refused("put a 4 --cacert=ca.pem");
        server
            .ctl_refused("put a 5 --cacert=ca.pem --cert=other-client.pem --key=other-client.key");
        server.get("no certificate", &Client::default(), "GET /version");
        for name in ["alice", "client-ca", "own", "expired", "server-only", "other-client"] {
            server.get(name, &with(name), "GET /version");
            let refusal = |client: Client| client.read_refusal(server);
            if ["expired", "other-client"].contains(&name) {
                let old = refusal(Client { versions: OLD, ..with(name) });
                let new = refusal(with(name));
                server.note(name, format!("{old}, {new}"));
            }
        }
        let told = Client::default().read_refusal(server);
        server.note("no certificate", told);
        server.ctl_as("alice", "get a");
        server.note_rejections(8);
    });
}

#[test]
fn a_trusted_ca_alone_demands_certificates_but_names_no_user() {
    let flags = [&SERVER[..], &["--trusted-ca-file=ca.pem"]].concat();
    compare(&flags, certificates, |server| {
        server.get("no certificate", &Client::default(), "GET /version");
        server.ctl_as("alice", "put a 1");
        enable_auth(server, "alice");
        server.ctl_as("alice", "get a");
        server.ctl_as("alice", "get a --user=alice:secret");
        let answer = with("alice").ask(server, "POST /v3/kv/range", RANGE);
        server.note("gateway", answer);
    });
}

/// Makes the users `root` and `alice`, and enables authentication.
fn enable_auth(server: &mut RecordedServer, user: &str) {
    for line in [
        "user add root --no-password",
        "user grant-role root root",
        "user add alice:secret",
        "role add reader",
        "role grant-permission reader read a",
        "user grant-role alice reader",
        "auth enable",
    ] {
        server.ctl_as(user, line);
    }
}

#[test]
fn the_common_name_is_the_user() {
    let prepare = |certificates: &Certificates| {
        self::certificates(certificates);
        certificates.client_with("nameless", "", |_| {});
    };
    compare(&MUTUAL, prepare, |server| {
        server.ctl_as("root", "put a 1");
        let ask = |server: &mut RecordedServer, name: &'static str| {
            let answer = with(name).ask(server, "POST /v3/kv/range", RANGE);
            server.note(&format!("gateway {name}"), answer);
            let old = with(name).ask(server, "POST /v3beta/kv/range", RANGE);
            server.note(&format!("old gateway {name}"), old);
            let h2 = with(name).ask_h2(server, "/v3/kv/range", "application/json", RANGE);
            server.note(&format!("h2 gateway {name}"), h2);
            server.get(name, &with(name), "GET /health");
        };
        ask(server, "alice");
        enable_auth(server, "root");
        server.ctl_as("root", "put a 2");
        server.ctl_as("root", "user list");
        for line in ["get a", "put a 3", "get b", "user list", "user get alice", "auth status"] {
            server.ctl_as("alice", line);
        }
        server.ctl_as("bob", "get a");
        server.ctl_as("nameless", "get a");
        server.ctl_as("bob", "get a --user=alice:secret");
        server.ctl_as("root", "put a 4 --user=alice:secret");
        server.ctl_as("alice", "lease list");
        for name in ["alice", "nameless"] {
            ask(server, name);
        }
        server.ctl_as("root", "auth disable");
        ask(server, "alice");
    });
}

/// Makes the clients `good` and `bad`, and a list that revokes the second.
fn with_a_revocation(certificates: &Certificates) {
    self::certificates(certificates);
    let numbered =
        |number: u64| move |p: &mut CertificateParams| p.serial_number = Some(number.into());
    certificates.client_with("good", "good", numbered(0x11));
    certificates.client_with("bad", "bad", numbered(0x1234));
    certificates.revoke("list.crl", &[0x12, 0x1234]);
}

#[test]
fn a_revocation_holds_on_both_ports_if_http_has_its_own() {
    let own = ["--client-crl-file=list.crl", "--listen-client-http-urls=https://127.0.0.1:EXTRA"];
    compare(&[&MUTUAL[..], &own].concat(), with_a_revocation, |server| {
        server.ctl_as("good", "put a 1");
        server.ctl_refused("put a 2 --cacert=ca.pem --cert=bad.pem --key=bad.key");
        let ask = |name| Client { port: 2, ..with(name) }.ask(server, "POST /v3/kv/range", RANGE);
        let (good, bad) = (ask("good"), ask("bad"));
        // The value is still `1`.
        assert!(good.contains(r#""value":"MQ==""#), "{good}");
        assert!(bad.starts_with("refused"), "{bad}");
    });
}

#[test]
fn revoked_certificates_are_refused() {
    let flags = [&MUTUAL[..], &["--client-crl-file=list.crl"]].concat();
    compare(&flags, with_a_revocation, |server| {
        server.ctl_as("good", "put a 1");
        server.get("good", &with("good"), "GET /version");
        server.get("bad", &with("bad"), "GET /version");
        server.certificates.revoke("list.crl", &[0x11]);
        server.get("good, now bad", &with("good"), "GET /version");
        server.get("bad, now good", &with("bad"), "GET /version");
        std::fs::write(server.path("list.crl"), "no list").unwrap();
        server.get("good", &with("good"), "GET /version");
        std::fs::remove_file(server.path("list.crl")).unwrap();
        server.get("good", &with("good"), "GET /version");
    });
}

#[test]
fn a_certificate_may_need_an_allowed_host_name() {
    let flags = [&MUTUAL[..], &["--client-cert-allowed-hostname=db.example.com,10.0.0.9"]].concat();
    let prepare = |certificates: &Certificates| {
        self::certificates(certificates);
        let host = |host: &str| {
            let params = CertificateParams::new([host.to_owned()]).unwrap();
            move |p: &mut CertificateParams| p.subject_alt_names = params.subject_alt_names.clone()
        };
        certificates.client_with("star", "star", host("*.example.com"));
        certificates.client_with("exact", "exact", host("DB.example.com"));
        certificates.client_with("address", "address", host("10.0.0.9"));
        certificates.client_with("other-host", "other-host", host("example.com"));
        certificates.client_with("named", "db.example.com", |_| {});
    };
    compare(&flags, prepare, |server| {
        for name in ["star", "exact", "address", "other-host", "named"] {
            server.get(name, &with(name), "GET /version");
        }
        let told = with("named").read_refusal(server);
        server.note("named", told);
        server.ctl_as("exact", "put a 1");
        server.note_rejections(2);
    });
}

#[test]
fn an_empty_list_of_hosts_refuses_every_client() {
    let flags = [&MUTUAL[..], &["--client-cert-allowed-hostname="]].concat();
    let prepare = |certificates: &Certificates| {
        self::certificates(certificates);
        certificates.client_with("nameless", "", |_| {});
    };
    compare(&flags, prepare, |server| {
        for name in ["alice", "nameless"] {
            server.get(name, &with(name), "GET /version");
        }
        assert!(server.answers.iter().all(|line| line.contains("refused")), "{:?}", server.answers);
    });
}

#[test]
fn replaced_certificates_are_used_from_the_next_connection_on() {
    compare(&SERVER, certificates, |server| {
        let note = |server: &mut RecordedServer, what: &str| {
            let serial = Client::default().serial(server);
            server.note(what, serial);
        };
        note(server, "first");
        server.certificates.server(8);
        note(server, "replaced");
        std::fs::write(server.path("server.pem"), "no certificate").unwrap();
        note(server, "broken");
        server.certificates.server(9);
        std::fs::rename(server.path("server.key"), server.path("aside")).unwrap();
        note(server, "without its key");
        server.certificates.server(10);
        note(server, "whole again");
    });
}

#[test]
fn stalled_handshakes_end_and_delay_no_other_client() {
    compare(&SERVER, certificates, |server| {
        let mut silent: Vec<_> = (0..20).map(|_| tcp(server, 0)).collect();
        for stream in silent.iter_mut().skip(10) {
            // The beginning of a ClientHello that never ends.
            stream.write_all(&[0x16, 3, 1, 2, 0, 1]).unwrap();
        }
        let begin = Instant::now();
        server.get("another", &Client::default(), "GET /version");
        server.ctl_as("", "put a 1");
        assert!(begin.elapsed() < Duration::from_secs(5), "{:?}", begin.elapsed());
        for stream in &mut silent {
            stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            let mut rest = Vec::new();
            // The server closes the connection or resets it.
            stream.read_to_end(&mut rest).ok();
            assert!(rest.len() < 16, "{rest:?}");
        }
        let took = begin.elapsed();
        assert!((8..16).contains(&took.as_secs()), "{took:?}");
        server.note_rejections(20);
    });
}
