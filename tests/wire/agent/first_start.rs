//! The first start of a machine's service: beside etcd, and through `kat-agent join`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use super::Host;
use crate::support::machine::Machine;
use crate::support::network::Network;
use crate::support::process::await_free;

const INSTALL: &str = "set -e
mkdir -p /run/systemd/system /usr/lib/systemd/system /etc/systemd/system/a.target.wants /etc/kat
echo 'ExecStart=kat-agent run --init' >/usr/lib/systemd/system/kat-agent.service
kat-agent config example >/etc/kat/cluster.kat";

fn with_service(network: &Network, number: usize) -> Machine {
    let machine = Machine::new(&network.hosts()[number], &format!("node-{number}"));
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wire/agent");
    machine.install(&tests.join("systemctl.sh"), "systemctl");
    machine.run(INSTALL);
    machine
}

#[test]
fn the_printed_join_command_leaves_a_voter_that_starts_at_boot() {
    let Some(network) = Network::or_skip(2) else { return };
    let [first, second] = [0, 1].map(|number| with_service(&network, number));
    let said = first.run("systemctl start kat-agent && kat-agent status");
    assert!(said.contains("the service of node-0 is not enabled"), "{said}");
    let said = first.run("systemctl enable kat-agent && kat-agent status");
    assert!(!said.contains("not enabled"), "{said}");

    // Behind a NAT that gives all machines one address, the URL leads back to the new machine.
    let join = first.run("kat-agent token create").trim().to_owned();
    let [theirs, own] = [0, 1].map(|number| network.hosts()[number].address.to_string());
    let said = second.run(&format!("! {} 2>&1", join.replace(&theirs, &own)));
    assert!(said.contains("--advertise-address"), "{said}");

    // An enabled etcd would take the port at the next boot.
    second.run("ln -s ../etcd.service /etc/systemd/system/a.target.wants");
    let said = second.refused(&join, 8);
    assert!(said.contains("systemctl disable --now etcd"), "{said}");
    second.run("rm /etc/systemd/system/a.target.wants/etcd.service");

    let said = second.run(&format!("systemctl enable --now kat-agent && ! {join} 2>&1"));
    assert!(said.contains("kat-agent leave "), "{said}");
    second.run("kat-agent leave --confirm home && systemctl default && ! systemctl is-active");

    for _ in 0..2 {
        let said = second.run(&format!("timeout 100 {join}"));
        assert!(said.contains("Became voter 2"), "{said}");
    }
    second.run("systemctl stop kat-agent && systemctl default && etcdctl put key value");
}

#[test]
fn no_cluster_is_started_or_advised_beside_a_stopped_etcd() {
    let Some(network) = Network::or_skip(1) else { return };
    let machine = with_service(&network, 0);
    for (set_up, named) in [
        ("mkdir -p /var/lib/etcd/default/member", "/var/lib/etcd/default"),
        ("mkdir -p /srv/e/member && echo 'ETCD_DATA_DIR=\"/srv/e\"' >/etc/default/etcd", "/srv/e"),
        ("ln -s ../etcd.service /etc/systemd/system/a.target.wants", "etcd.service"),
    ] {
        machine.run(set_up);
        for (command, exit) in [("run --init", 8), ("init", 8), ("status", 6)] {
            let said =
                machine.run(&format!("timeout 20 kat-agent {command} 2>&1; [ $? = {exit} ]"));
            assert!(said.contains(named) && !said.contains("makes a"), "{said}");
        }
    }
    machine.run("kat-agent init --dry-run --port-offset 10");

    // The operator gives that cluster up, and masks its unit.
    machine.run("rm -r /srv/e/member /var/lib/etcd/default/member");
    machine.run("ln -s /dev/null /etc/systemd/system/etcd.service");
    machine.run("kat-agent init --dry-run");
}

#[test]
fn the_service_does_not_take_a_client_port_that_another_server_had() {
    let host = Host::new("home");
    let server = TcpListener::bind(("127.0.0.1", host.client_port)).unwrap();
    assert_eq!(host.refused(&["run", "--init"]).0, 8);
    drop(server);
    await_free(host.client_port);

    let (exit, said) = host.refused(&["run", "--init"]);
    assert_eq!(exit, 8, "{said}");
    let (_, file) = said.lines().find_map(|line| line.split_once("   rm ")).unwrap();
    fs::remove_file(file).unwrap();
    host.start("run.log", &["run", "--init"]).wait_for("Became leader");
}
