//! A machine that has left has no way in, and no member or client is locked out with it.
//!
//! `src/node/pki/roster.rs` lists who must stay in. Each of those has a test here.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::age;
use super::revocation::{
    etcdctl, is_served, must_write, restart, run, secured, states, status_of, valid,
};
use crate::agent::access::must;
use crate::agent::{Host, Process, until};
use crate::support::network::Network;
use crate::support::node::{B, C, NAMES, Node, node};
use crate::support::process::{self, release};

/// Signs a certificate with the CA's key in `pki`, as any other program could.
fn forge(host: &Host, pki: &Path, name: &str, hosts: &[&str]) {
    let read = |file| fs::read_to_string(pki.join(file)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
    let mut params = valid(name, 0, 3000);
    let name_of = |host: &&str| rcgen::SanType::DnsName((*host).try_into().unwrap());
    params.subject_alt_names = hosts.iter().map(name_of).collect();

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    fs::write(host.path(&format!("{name}.crt")), certificate.pem()).unwrap();
    fs::write(host.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
}

/// Removes a node through another one, as soon as the cluster allows that.
fn remove(through: &Node<'_>, name: &str) {
    let remove = ["member", "remove", name, "--confirm", "home"];
    until("the node is removed", || through.output(&remove).status.success().then_some(()));
}

/// Returns whether a file with this name is anywhere below a directory.
fn has_file(directory: &Path, name: &str) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().map(Result::unwrap);
    entries.any(|entry| entry.file_name() == name || has_file(&entry.path(), name))
}

#[test]
fn a_machine_that_was_dead_at_its_removal_gets_in_with_no_certificate() {
    let host = secured();
    let (a, b, c) = (Node::first(&host, host.data_dir()), node(&host, B), node(&host, C));
    let (mut first, mut second, mut third) = (host.init(), b.join(), c.join());
    must(&c.output(&["cert", "alice"]));
    let token = process::run(&mut c.agent(&["token", "create", "--json"]));
    third.kill();
    must(&c.output(&["cert", "unseen"]));
    must_write(&host, 0, "unseen");
    until("the certificate is listed", || run(&host, "cert list").contains("unseen").then_some(()));
    remove(&a, "node-c");

    let pki = c.data_dir().join("pki");
    must(&c.output(&["cert", "mallory"]));
    forge(&host, &pki, "plain", &[]);
    forge(&host, &pki, "node-b", &["node.kat.internal"]);
    let check = || {
        for number in 0..2 {
            must_write(&host, number, "alice");
            for files in ["mallory", "unseen", "plain", "node-b", "node-c/pki/node"] {
                assert!(!is_served(&host, number, files), "node {number} serves {files}");
                let peer_port = host.client_port + 4 * number + 1;
                assert_ne!(status_of(&host, peer_port, "/members", files), "200", "{files}");
            }
        }
    };
    check();
    assert!(!run(&host, "status").contains("rotate-ca"));
    assert_eq!([states(&host, "alice"), states(&host, "unseen")], [["valid"], ["untrusted"]]);

    let mut token: Value = serde_json::from_str(&token).unwrap();
    token["url"] = crate::support::node::token(&host, &[])["url"].clone();
    let mut join = node(&host, ("node-d", 3)).start_join(&token);
    assert!(!join.end().success() && join.log().contains("no longer a member"), "{}", join.log());

    // The refusal does not depend on the ledger's file.
    first.stop();
    second.stop();
    fs::remove_file(b.data_dir().join("pki/access.json")).unwrap();
    let _nodes = [a.run(), b.run()];
    check();

    assert_eq!(c.run().end().code(), Some(13), "it still learns of its removal");
    assert!(!has_file(&c.data_dir(), "ca.key"));
}

#[test]
fn a_recovery_locks_out_a_lost_node() {
    let host = secured();
    let b = node(&host, B);
    let mut nodes = [host.init(), b.join()];
    must(&b.output(&["cert", "alice"]));
    nodes.iter_mut().for_each(Process::kill);
    run(&host, "recover --confirm home");
    let _first = restart(&host, "run.log");

    must(&b.output(&["cert", "mallory"]));
    let served = ["alice", "mallory", "node-b/pki/node"].map(|files| is_served(&host, 0, files));
    assert_eq!(served, [true, false, false]);
}

#[test]
fn a_copy_of_its_key_on_a_member_does_not_keep_a_removed_node_in() {
    let host = secured();
    let (a, b, c) = (Node::first(&host, host.data_dir()), node(&host, B), node(&host, C));
    let (_first, mut second, _third) = (host.init(), b.join(), c.join());
    let [from, to] = [&b, &c].map(|node| node.data_dir().join("pki/countersigner.json"));
    fs::copy(from, to).unwrap();
    // The command makes node-c record its keys.
    must(&c.output(&["cert", "alice"]));
    second.kill();
    remove(&a, "node-b");
    must(&b.output(&["cert", "mallory"]));
    assert!(is_served(&host, 0, "alice") && !is_served(&host, 0, "mallory"));
}

#[test]
fn the_key_of_the_ca_is_deleted_only_if_a_voter_has_it() {
    let host = secured();
    let (b, c) = (node(&host, B), node(&host, C));
    let (mut first, _second, _third) = (host.init(), b.join(), c.join());
    let leave = ["leave", "--confirm", "home"];
    let before_restore = host.path("node-c-old-1/pki");
    fs::create_dir_all(&before_restore).unwrap();
    fs::copy(c.data_dir().join("pki/ca.key"), before_restore.join("ca.key")).unwrap();
    until("node-c leaves", || c.output(&leave).status.success().then_some(()));
    assert!(has_file(&c.data_dir(), "node.key") && !has_file(&c.data_dir(), "ca.key"));
    assert!(!has_file(&before_restore, "ca.key"));

    let key = host.data_dir().join("pki/ca.key");
    fs::rename(&key, host.path("aside")).unwrap();
    until("node-b leaves", || b.output(&leave).status.success().then_some(()));
    assert!(has_file(&b.data_dir(), "ca.key"), "the only voter has lost its copy");

    fs::rename(host.path("aside"), &key).unwrap();
    first.stop();
    must(&host.output(&leave));
    assert!(has_file(&host.data_dir(), "ca.key"), "the last node keeps it");
}

#[test]
fn a_node_that_was_off_for_months_finds_two_replaced_nodes() {
    let host = secured();
    let (a, b, c) = (Node::first(&host, host.data_dir()), node(&host, B), node(&host, C));
    let (mut first, mut second, mut third) = (host.init(), b.join(), c.join());
    third.stop();
    age(&c.data_dir().join("pki"), "node-c", 120);

    let (d, e) = (node(&host, ("node-d", 3)), node(&host, ("node-e", 0)));
    let join = |new: &Node<'_>, inviter: &Node<'_>| {
        let token = process::run(&mut inviter.agent(&["token", "create", "--json"]));
        let mut command = host.command(&[]);
        command.args(new.arguments(&serde_json::from_str(&token).unwrap())).arg("--allow-degraded");
        let mut agent = new.spawn(&mut command);
        agent.wait_for("observing leader");
        agent
    };
    let _fourth = join(&d, &a);
    remove(&d, "node-a");
    first.end();
    let _fifth = join(&e, &d);
    remove(&e, "node-b");
    second.end();
    must(&e.output(&["cert", "alice"]));

    // No node that it knows is left.
    let _third = c.run();
    until("node-c serves", || {
        let put = etcdctl(&host, 2, "alice").args(["put", "a", "b"]).output().unwrap();
        put.status.success().then_some(())
    });
    must(&c.output(&["cert", "bob"]));
    must_write(&host, 3, "bob");
}

#[test]
fn thousands_of_clients_outlast_the_node_that_has_issued_their_certificates() {
    let host = secured();
    let (a, b) = (Node::first(&host, host.data_dir()), node(&host, B));
    let (_first, mut second) = (host.init(), b.join());
    second.stop();
    let path = b.data_dir().join("pki/access.json");
    let mut file: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    // They have expired long ago, as they would seem to a clock that is ahead.
    let records = (0..3000).map(|number| (format!("{number:032x}"), Value::from(1)));
    file["ledger"]["issued"] = Value::Object(records.collect());
    fs::write(path, file.to_string()).unwrap();
    must(&b.output(&["cert", "alice"]));

    let _second = b.run();
    until("the store has all records", || {
        let count = ["get", "/kat/join/issued/", "--prefix", "--count-only", "-w", "fields"];
        let fields = etcdctl(&host, 0, "alice").args(count).output().unwrap().stdout;
        String::from_utf8_lossy(&fields).contains("\"Count\" : 3001").then_some(())
    });
    remove(&a, "node-b");
    let _third = node(&host, C).join();
    must_write(&host, 0, "alice");
    must_write(&host, 2, "alice");
}

#[test]
fn a_restored_cluster_admits_the_clients_of_its_lost_nodes() {
    let host = secured();
    let (b, c) = (node(&host, B), node(&host, C));
    let (mut first, mut second) = (host.init(), b.join());
    run(&host, "snapshot save old.db");
    let mut third = c.join();
    must(&b.output(&["cert", "alice"]));
    must(&c.output(&["cert", "bob"]));
    [&mut first, &mut second, &mut third].into_iter().for_each(Process::kill);

    // The copy of `pki/` is as old as the snapshot, and has no record of these clients.
    fs::remove_file(host.data_dir().join("pki/access.json")).unwrap();
    run(&host, "snapshot restore old.db --confirm home");
    let _first = restart(&host, "run.log");
    must_write(&host, 0, "alice");
    must_write(&host, 0, "bob");
    forge(&host, &b.data_dir().join("pki"), "plain", &[]);
    assert!(!is_served(&host, 0, "plain"));

    let names_gap = || run(&host, "status").contains("from before the restore");
    until("the status names the gap", || names_gap().then_some(()));
    run(&host, "cert rotate-ca --confirm home");
    until("the gap is closed", || (!names_gap()).then_some(()));
}

#[test]
fn a_node_that_is_removed_during_a_roll_back_stays_out() {
    let host = secured();
    let (a, b, c) = (Node::first(&host, host.data_dir()), node(&host, B), node(&host, C));
    [host.init(), b.join(), c.join()].iter_mut().for_each(Process::kill);
    let previous = |node: &Node<'_>, arguments: &[&str]| {
        let mut command = node.command(release("KAT_PREVIOUS"), arguments);
        command.arg("--data-dir").arg(node.data_dir());
        command
    };
    [&a, &b].iter().for_each(|node| crate::support::disk::prepare_roll_back(&node.data_dir()));
    let mut agents = [&a, &b].map(|node| node.spawn(&mut previous(node, &["run"])));
    until("node-c is removed", || {
        let mut remove = previous(&a, &["member", "remove", "node-c", "--confirm", "home"]);
        remove.output().unwrap().status.success().then_some(())
    });
    agents.iter_mut().for_each(Process::stop);

    let _agents = [a.run(), b.run()];
    must_write(&host, 0, "node-b/pki/node");
    must(&c.output(&["cert", "mallory"]));
    assert!(!is_served(&host, 0, "mallory"));
}

/// Bootstraps three nodes with the last release.
fn start_last_release(nodes: &[Node<'_>; 3], network: &Network) -> [Process; 3] {
    let program = release("KAT_PREVIOUS");
    [0, 1, 2].map(|at| {
        let mut line = "kat-agent init".to_owned();
        if at > 0 {
            line = process::run(&mut nodes[0].command(&program, &["token", "create"]));
        }
        line += &format!(" --node-name {}", NAMES[at]);
        line += &format!(" --advertise-address {}", network.hosts()[at].address);
        let words = Vec::from_iter(line.split_whitespace().skip(1));
        let mut agent = nodes[at].spawn(&mut nodes[at].command(&program, &words));
        agent.wait_for(if at == 0 { "Became leader" } else { "observing leader" });
        agent
    })
}

#[test]
fn an_upgrade_loses_no_write_and_admits_old_certificates_until_a_rotation() {
    let Some(network) = Network::or_skip(3) else { return };
    let host = Host::without_address("home");
    let nodes = [0, 1, 2].map(|at| Node::on(&host, &network, at));
    let mut agents = start_last_release(&nodes, &network);
    process::run(&mut nodes[1].command(release("KAT_PREVIOUS"), &["cert", "alice"]));
    forge(&host, &nodes[0].data_dir().join("pki"), "unrecorded", &[]);

    let url = |at: usize| format!("https://{}:{}", network.hosts()[at].address, host.client_port);
    let put = |at: usize, user: &str, key: &str| {
        let (cert, key_file) = (format!("--cert={user}.crt"), format!("--key={user}.key"));
        let arguments =
            ["--cacert=ca.crt", &cert, &key_file, "--command-timeout=2s", "put", key, ""];
        let is_local = user == "root";
        let endpoint = if is_local { nodes[at].endpoint() } else { url(at) };
        let arguments = &arguments[if is_local { 3 } else { 0 }..];
        nodes[at].etcdctl_at(&endpoint, arguments).status.success()
    };
    let is_done = AtomicBool::new(false);
    let acknowledged = std::thread::scope(|scope| {
        let writers = ["root", "alice"].map(|user| {
            let keys = (0..10_000).map(move |number| (number % 3, format!("/{user}/{number}")));
            let keys = keys.take_while(|_| !is_done.load(Ordering::Relaxed));
            scope.spawn(move || Vec::from_iter(keys.filter(|(at, key)| put(*at, user, key))))
        });
        for (at, agent) in agents.iter_mut().enumerate() {
            agent.stop();
            *agent = nodes[at].run();
            agent.wait_for("Successfully initialized etcd");
            if at == 0 {
                let refused = nodes[0].output(&["cert", "prometheus", "--monitoring"]);
                assert_eq!(refused.status.code(), Some(12), "0.7.0 would not limit it");
            }
            for (through, user) in (0..3).flat_map(|it| [(it, "root"), (it, "alice")]) {
                until("each node serves", || put(through, user, "probe").then_some(()));
            }
        }
        is_done.store(true, Ordering::Relaxed);
        writers.map(|writer| writer.join().unwrap())
    });
    let stored = String::from_utf8(nodes[0].etcdctl(&["get", "/", "--prefix"]).stdout).unwrap();
    for keys in acknowledged {
        assert!(!keys.is_empty());
        assert!(keys.iter().all(|(_, key)| stored.lines().any(|line| line == key)));
    }

    let status = || String::from_utf8(nodes[0].output(&["status"]).stdout).unwrap();
    until("the status names the gap", || status().contains("for another").then_some(()));
    assert!(put(2, "unrecorded", "a"));
    must(&nodes[2].output(&["cert", "carol"]));
    assert!(!status().contains("2999d"), "a connection prolongs no gap");
    must(&nodes[0].output(&["cert", "rotate-ca", "--confirm", "home"]));
    until("the gap is closed", || (!status().contains("kat 0.7.0")).then_some(()));
    must(&nodes[1].output(&["cert", "bob", "--out", "new"]));
    fs::copy(host.path("new/ca.crt"), host.path("ca.crt")).unwrap();
    forge(&host, &nodes[0].data_dir().join("pki"), "unrecorded", &[]);
    assert!(put(2, "new/bob", "a") && !put(2, "unrecorded", "a"));
}

#[test]
fn a_node_that_has_replaced_another_is_not_listed_as_revoked() {
    let host = secured();
    let (b, c) = (node(&host, B), node(&host, C));
    let (_first, _second, mut third) = (host.init(), b.join(), c.join());
    third.kill();
    fs::remove_dir_all(c.data_dir()).unwrap();
    remove(&b, "node-c");
    until("the name is revoked", || (states(&host, "node-c") == ["revoked"]).then_some(()));

    let _third = c.join();
    until("the new node is listed", || {
        states(&host, "node-c").contains(&"member".into()).then_some(())
    });
}

#[test]
fn a_restore_without_the_ca_names_the_clients_that_it_locks_out() {
    let host = secured();
    let mut agent = host.init();
    run(&host, "cert alice");
    let saved = host.output(&["snapshot", "save", "home.db"]);
    assert!(String::from_utf8([saved.stdout, saved.stderr].concat()).unwrap().contains("pki"));
    agent.kill();
    fs::remove_dir_all(host.data_dir()).unwrap();

    let plan = run(&host, "snapshot restore home.db --confirm home --node-name node-a");
    assert!(plan.contains("will be locked out: alice"), "{plan}");
    let _agent = host.start("run.log", &["run"]);
    let is_named = || {
        let status = String::from_utf8(host.output(&["status"]).stdout).unwrap();
        status.contains("locked out, because their CA is lost: alice")
    };
    until("the status names the client", || is_named().then_some(()));

    run(&host, "cert issue alice --out new");
    must_write(&host, 0, "new/alice");
    until("the problem has ended", || (!is_named()).then_some(()));
}
