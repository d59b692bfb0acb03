//! Nodes that reach one another over a network: TLS between them, and for clients elsewhere.
//!
//! The hosts are network namespaces. Without root the tests are skipped, with a message.

mod archived;
mod revocation;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use super::access::must;
use super::{DIRECTORIES, Host, Process, until};
use crate::support::network::{self, Network, PROGRAMS};
use crate::support::process::peer;
use crate::support::skip::skip;

/// Hosts on a network, or `None` and a message.
fn network(count: u32) -> Option<Network> {
    Network::new(count).map_err(skip).ok()
}

/// A folder whose `cluster.kat` leaves the address to each node.
fn folder() -> Host {
    let host = Host::new("home");
    let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
    let text = text.replace("  advertiseAddress: 127.0.0.1\n", "");
    fs::write(host.path("cluster.kat"), text).unwrap();
    host
}

/// A node on a host of its own, with its data in a folder of its own.
struct Node<'a> {
    host: &'a Host,
    at: &'a network::Host,
    name: &'static str,
}

impl Node<'_> {
    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = self.at.command(program);
        let state = self.host.path(self.name);
        command.args(arguments).env_clear().env("PATH", PROGRAMS);
        command.envs(DIRECTORIES.map(|name| (name, &state)));
        command.current_dir(self.host.path(""));
        command
    }

    fn agent(&self, arguments: &[&str]) -> Command {
        self.command(Path::new(env!("CARGO_BIN_EXE_kat-agent")), arguments)
    }

    fn start(&self, arguments: &[&str]) -> Process {
        let log = self.host.path(&format!("{}.log", self.name));
        Process::start(&mut self.agent(arguments), log)
    }

    fn output(&self, arguments: &[&str]) -> String {
        let output = self.agent(arguments).output().unwrap();
        must(&output);
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs etcdctl on this host.
    fn etcdctl(&self, arguments: &[&str]) -> Output {
        self.command(&peer("etcdctl"), arguments).output().unwrap()
    }

    fn join(&self, first: &Node<'_>) -> Process {
        let command = first.output(&["token", "create"]);
        let words: Vec<&str> = command.split_whitespace().skip(1).collect();
        let address = self.at.address.to_string();
        let more = ["--node-name", self.name, "--advertise-address", &address];
        let mut agent = self.start(&[&words[..], &more].concat());
        agent.wait_for("observing leader");
        agent
    }
}

/// Makes a certificate of a node as old as after so many days, and restarts nothing.
fn age(pki: &Path, days: i64) {
    let read = |name: &str| fs::read_to_string(pki.join(name)).unwrap();
    let key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), key).unwrap();
    let names = vec!["node.kat.internal".to_owned()];
    let mut params = rcgen::CertificateParams::new(names).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, "node-b");
    let now = jiff::Timestamp::now().as_second();
    let at = |second: i64| {
        let second = u64::try_from(second).unwrap();
        rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(second)
    };
    params.not_before = at(now - days * 24 * 3600);
    params.not_after = at(now + (90 - days) * 24 * 3600);
    let key = rcgen::KeyPair::from_pem(&read("node.key")).unwrap();
    let old = params.signed_by(&key, &issuer).unwrap();
    fs::write(pki.join("node.crt"), old.pem()).unwrap();
}

#[test]
fn nodes_on_a_network_use_certificates() {
    let Some(network) = network(3) else { return };
    let host = folder();
    let names = ["node-a", "node-b", "node-c"];
    let nodes: Vec<_> = names
        .iter()
        .zip(network.hosts())
        .map(|(name, at)| Node { host: &host, at, name })
        .collect();
    let address = nodes[0].at.address.to_string();
    let init = ["init", "--node-name", "node-a", "--advertise-address", &address];
    let mut first = nodes[0].start(&init);
    first.wait_for("Became leader: node-a");
    let mut second = nodes[1].join(&nodes[0]);
    let third = nodes[2].join(&nodes[0]);

    // Clients on a node need no certificate, those elsewhere do.
    let local = format!("--endpoints=http://127.0.0.1:{}", host.client_port);
    must(&nodes[1].etcdctl(&[&local, "put", "key", "value"]));
    let remote = format!("--endpoints=https://{address}:{}", host.client_port);
    let refused = nodes[1].etcdctl(&[&remote, "--command-timeout=2s", "get", "key"]);
    assert!(!refused.status.success());
    nodes[1].output(&["cert", "alice", "--out", "."]);
    let path = |name: &str| host.path(name).display().to_string();
    let files = [path("ca.crt"), path("alice.crt"), path("alice.key")];
    let [ca, cert, key] = ["--cacert", "--cert", "--key"].map(str::to_owned);
    let tls = [&remote, &ca, &files[0], &cert, &files[1], &key, &files[2]];
    let tls: Vec<&str> = tls.iter().map(|word| word.as_str()).collect();
    let found = nodes[2].etcdctl(&[&tls[..], &["get", "key"]].concat());
    must(&found);
    assert!(String::from_utf8_lossy(&found.stdout).contains("value"));
    let every = nodes[2].output(&["env", "--all"]);
    assert!(every.matches("https://").count() == 3 && every.contains("ETCDCTL_CERT="), "{every}");

    // A node that was off until its certificate expired renews it at its start.
    let pki = host.path("node-b/etcd/pki");
    second.stop();
    age(&pki, 120);
    // Before that, it can ask the others.
    let said = nodes[1].output(&["recover", "--dry-run"]);
    assert!(said.matches(", last write ").count() == 3 && said.contains("no recovery"), "{said}");
    let mut second = nodes[1].start(&["run"]);
    second.wait_for("observing leader");
    must(&nodes[1].etcdctl(&[&local, "put", "key", "again"]));

    // A running node renews it, too, when it is due.
    age(&pki, 61);
    let lost = |agent: &Process| agent.log().matches("peer became inactive").count();
    let before = [&first, &second, &third].map(lost);
    let old = fs::read(pki.join("node.crt")).unwrap();
    second.signal(rustix::process::Signal::HUP);
    until("the certificate is renewed", || {
        (fs::read(pki.join("node.crt")).unwrap() != old).then_some(())
    });
    must(&nodes[1].etcdctl(&[&local, "get", "key"]));
    assert_eq!([&first, &second, &third].map(lost), before, "no connection is dropped");
    [first, second, third].iter_mut().for_each(Process::kill);
}

#[test]
fn a_cluster_of_one_moves_to_an_address_that_others_reach() {
    let Some(network) = network(2) else { return };
    let host = folder();
    let [a, b] = [("node-a", 0), ("node-b", 1)].map(|(name, at)| Node {
        host: &host,
        at: &network.hosts()[at],
        name,
    });
    let mut first = a.start(&["init", "--node-name", "node-a"]);
    first.wait_for("Became leader: node-a");
    first.stop();
    let address = a.at.address.to_string();
    let mut first = a.start(&["run", "--advertise-address", &address]);
    first.wait_for("Became leader: node-a");
    let mut second = b.join(&a);
    first.stop();
    // The address is remembered.
    let mut first = a.start(&["run"]);
    first.wait_for("Successfully initialized etcd");
    second.stop();
    first.kill();
}
