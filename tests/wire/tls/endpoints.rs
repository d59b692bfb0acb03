//! Agents without a store that reach one over TLS, with `--cacert`, `--cert`, `--key`.

use super::openssl::{CA, LOCAL, MUTUAL, OpenSsl};
use crate::support::process::free_ports;
use crate::support::server::Program;

const FILES: &str = "--cacert ca.pem --cert client.pem --key client.key";

const CONFIG: &str = "apiVersion: kat.dws.rip/v1alpha1\nkind: ClusterConfiguration\n\
                      metadata:\n  name: home\nspec:\n  advertiseAddress: 127.0.0.1\n";

#[test]
fn agents_elect_a_leader_over_tls() {
    for program in Program::BOTH {
        let openssl = OpenSsl::new();
        std::fs::write(openssl.folder.path("cluster.kat"), CONFIG).unwrap();
        let server = openssl.server(program, &MUTUAL).start();
        let ([closed], port) = (free_ports(), server.port(0));
        let mut first = openssl
            .agent(&format!("init --node-name a --endpoints https://127.0.0.1:{port} {FILES}"));
        first.wait_for("Became leader: a");
        let endpoints = format!("https://127.0.0.1:{closed},127.0.0.1:{port}");
        let mut second =
            openssl.agent(&format!("run --node-name b --endpoints {endpoints} {FILES}"));
        second.wait_for("observing leader a");
        first.stop();
        second.wait_for("Became leader: b");
    }
}

#[test]
fn an_agent_says_why_tls_fails_and_uses_corrected_files() {
    for program in Program::BOTH {
        let openssl = OpenSsl::new();
        openssl.make("other", "other", CA);
        openssl.make("stranger", "other", LOCAL);
        let server = openssl.server(program, &MUTUAL).start();
        let run = format!("run --node-name b --endpoints https://127.0.0.1:{}", server.port(0));
        openssl.agent(&format!("{run} --cacert ca.pem")).wait_for("client certificate");
        let mut agent = openssl
            .agent(&format!("{run} --cacert other.pem --cert stranger.pem --key stranger.key"));
        agent.wait_for("certificate signed by unknown authority");
        openssl.sh("cat ca.pem >>other.pem");
        agent.wait_for("client certificate");
        openssl.sh("cp client.pem stranger.pem; cp client.key stranger.key");
        agent.wait_for("that store has no");
    }
}

#[test]
fn wrong_tls_flags_of_an_agent_are_refused() {
    let openssl = OpenSsl::new();
    let [port] = free_ports();
    for (scheme, flags, exit, words) in [
        ("https", "--cacert ca.key", 9, "--cacert ca.key"),
        ("https", "--cacert nowhere", 9, "--cacert nowhere"),
        ("https", "--cert client.pem --key ca.key", 9, "--cert client.pem with --key ca.key"),
        ("https", "--cert client.pem", 2, "--key"),
        ("http", "--cacert ca.pem", 2, "no endpoint uses TLS"),
    ] {
        let line = format!("run --node-name b --endpoints {scheme}://127.0.0.1:{port} {flags}");
        let mut agent = openssl.agent(&line);
        assert_eq!(agent.end().code(), Some(exit), "{line}: {}", agent.log());
        assert!(agent.log().contains(words), "{line}: {}", agent.log());
    }
}
