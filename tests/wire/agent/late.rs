//! Networks and disks that come up after the member, and directories that a unit withholds.
//!
//! Each test has a [`Machine`], whose first address stands for a public one.

use std::collections::BTreeSet;

use super::until;
use crate::support::machine::Machine;

const LEADS: &str = "Became leader";
const VPN: &str = "192.0.2.1";

/// Adds or deletes an address of a second interface.
fn vpn(machine: &Machine, verb: &str, ip: &str) {
    machine.run("ip link add vpn type bridge; ip link set vpn up");
    machine.run(&format!("ip address {verb} {ip}/24 dev vpn"));
}

/// Returns whether the node's three ports are open at `ip`, and otherwise only on loopback.
fn listens_only_at(machine: &Machine, ip: &str) -> bool {
    let sockets = machine.run("ss -Hltn");
    let all = sockets.lines().filter_map(|line| line.split_whitespace().nth(3));
    let open = all.filter(|it| !it.starts_with("127.") && !it.starts_with("[::1]"));
    let expected = [2379, 2380, 9115].map(|port| format!("{ip}:{port}"));
    open.map(str::to_owned).collect::<BTreeSet<_>>() == expected.into()
}

#[test]
fn a_node_awaits_its_given_address_or_name_over_restarts() {
    for given in [VPN, "node-a.test"] {
        let Some((mut machine, _network)) = Machine::alone() else { return };
        machine.run(&format!("echo {VPN} node-a.test >/etc/hosts"));
        vpn(&machine, "add", VPN);
        machine.start(&format!("kat-agent init --advertise-address {given}"), LEADS).stop();
        vpn(&machine, "delete", VPN);
        machine.start("kat-agent run", LEADS).stop();

        let mut node = machine.start("kat-agent run", LEADS);
        assert!(listens_only_at(&machine, VPN), "{given}");
        node.wait_for("the node waits for it");
        vpn(&machine, "add", VPN);
        machine.wait_for("kat-agent status --check", "OK");
    }
}

#[test]
fn a_substitute_is_closed_when_the_given_address_arrives() {
    let Some((mut machine, network)) = Machine::alone() else { return };
    let plan = machine.run("kat-agent init --dry-run --advertise-address 10.0.0.1");
    let public = network.hosts()[0].address.to_string();
    assert!(!plan.contains(&public), "no router forwards from a private address: {plan}");

    machine.run(&format!("echo {VPN} node-a.test >/etc/hosts"));
    let _node = machine.start("kat-agent init --advertise-address node-a.test", LEADS);
    assert!(listens_only_at(&machine, &public), "the name may be that of a router");
    vpn(&machine, "add", VPN);
    until("the node has moved", || listens_only_at(&machine, VPN).then_some(()));
    machine.run("etcdctl put key value");
}

#[test]
fn an_only_node_shows_that_it_lacks_its_given_address() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    let _node = machine.start(&format!("kat-agent init --advertise-address {VPN}"), LEADS);
    let status = machine.run("kat-agent status");
    assert!(status.contains(&format!("advertises {VPN}, but listens on")), "{status}");
}

#[test]
fn auto_returns_to_a_lost_address_even_after_restarts() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    vpn(&machine, "add", VPN);
    machine.run("ip route add default dev vpn");
    machine.start("kat-agent init", LEADS).stop();
    vpn(&machine, "delete", VPN);
    machine.start("kat-agent run", LEADS).stop();

    let _node = machine.start("kat-agent run", LEADS);
    vpn(&machine, "add", VPN);
    until("the node has returned", || listens_only_at(&machine, VPN).then_some(()));
}

#[test]
fn only_an_existing_node_awaits_the_address_of_a_listen_url() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    let flag = format!("--set etcdClientURLs=https://{VPN}:2379");
    machine.refused(&format!("kat-agent init {flag}"), 7);
    machine.start("kat-agent init", LEADS).stop();
    machine.start(&format!("kat-agent run {flag}"), "the node waits for it");
}

#[test]
fn an_archive_awaits_its_disk_even_if_fstab_does_not_list_it() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    let member = "env KAT_ARCHIVE=/srv/nas/archive kat-agent etcd";
    let archived = "kat-agent history --prefix '' --archive /srv/share/archive";
    let mount = "mount --bind /srv/share /srv/nas";
    machine.run(&format!("mkdir -p /srv/nas /srv/share; mount -t tmpfs x /srv/share; {mount}"));
    let mut first = machine.start(member, "ready to serve");
    machine.run("etcdctl put early 1");
    machine.wait_for(archived, "early");
    first.terminate();
    machine.run("umount /srv/nas");

    let mut second = machine.start(member, "is not mounted at /srv/nas");
    machine.wait_for("kat-agent status", "is not mounted at /srv/nas");
    machine.run("etcdctl put meanwhile 1");
    assert_eq!(machine.run("ls -A /srv/nas"), "");
    machine.run(mount);
    machine.wait_for(archived, "meanwhile");

    // The operator gives the disk up.
    second.terminate();
    machine.run("umount /srv/nas");
    let _third = machine.start(member, "kat-agent forget archive-disk");
    machine.run("kat-agent forget archive-disk --data-dir default.etcd");
    machine.wait_for("ls /srv/nas", "archive");
}

#[test]
fn no_store_or_snapshot_is_written_below_a_bare_mount_point() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    machine.start("kat-agent init", LEADS).stop();
    machine.run("kat-agent snapshot save home.db; mkdir -p /srv/ssd; ln -s /srv/ssd/kat link");
    machine.run("echo /dev/late /srv/ssd ext4 nofail >/etc/fstab");
    for command in [
        "init --data-dir /srv/ssd/kat",
        "init --data-dir /srv/kat --set tls.pkiDir=/srv/ssd/pki",
        "run --init --data-dir /srv/ssd/kat",
        "etcd --data-dir link",
        "snapshot save /srv/ssd/home.db",
        "snapshot restore home.db --confirm home --data-dir /srv/ssd/kat",
    ] {
        let said = machine.refused(&format!("kat-agent {command}"), 1);
        assert!(said.contains("is not mounted at /srv/ssd"), "{command}: {said}");
    }
    assert_eq!(machine.run("ls -A /srv/ssd"), "");
}

#[test]
fn a_service_names_the_setting_that_withholds_a_directory() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    // These are the mounts that systemd makes, at paths that cannot hide the program.
    let private = "/srv/systemd-private-0123-kat-agent.service-AbC/tmp";
    machine.run(&format!("mkdir -p {private} /srv/tmp /run/user; mount --bind {private} /srv/tmp"));
    machine.run("mount --bind -o ro /run/user /run/user");
    let service = "env INVOCATION_ID=1 kat-agent init";
    for (flag, setting) in [
        ("--data-dir /run/user/kat", "ProtectHome="),
        ("--set backupPath=/run/user/kat", "ReadWritePaths="),
        ("--data-dir /srv/tmp/kat", "PrivateTmp="),
    ] {
        let said = machine.refused(&format!("{service} {flag}"), 4);
        assert!(said.contains(setting), "{said}");
    }

    let flags = "--set backupPath=/srv/tmp/backups --set archive.url=/srv/tmp/archive";
    let mut node = machine.start(&format!("{service} {flags}"), "/backups would be deleted");
    node.wait_for("/archive would be deleted");
    assert_eq!(machine.run("ls -A /srv/tmp"), "");
}

#[test]
fn a_reserved_path_stops_no_node() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    machine.start("kat-agent init --set volumeBasePath=/dev/null/volumes", LEADS);
}
