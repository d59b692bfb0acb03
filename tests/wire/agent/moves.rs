//! Nodes whose addresses change: while they run, while they are off, and all at once.
//!
//! The machines are network namespaces. Without root those tests are skipped, with a message.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::access::{etcdctl, must};
use super::{Host, Process, block_on, until};
use crate::support::disk::{SmallDisk, noise};
use crate::support::network::Network;
use crate::support::node::{B, C, NAMES, Node, node};
use crate::support::process::run;
use crate::support::skip::skip;

/// A network on which a test assigns the addresses. Its nodes choose theirs without flags.
struct Subnet {
    network: Network,
    host: Host,
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

impl Subnet {
    fn new(machines: u32) -> Option<Subnet> {
        Some(Subnet { network: Network::or_skip(machines)?, host: Host::without_address("home") })
    }

    fn node(&self, at: usize) -> Node<'_> {
        Node::on(&self.host, &self.network, at)
    }

    /// Returns an address of the network. The machines begin with the numbers 0, 1 and 2.
    fn address(&self, number: u32) -> String {
        Ipv4Addr::from(u32::from(self.network.hosts()[0].address) + number).to_string()
    }

    fn ip(&self, at: usize, line: &str) -> String {
        run(&mut self.node(at).command("ip", &words(line)))
    }

    fn sysctl(&self, at: usize, setting: &str, value: u8) {
        let line = format!("echo {value} >/proc/sys/net/{setting}");
        run(&mut self.node(at).command("sh", &["-c", &line]));
    }

    /// Replaces the address of a machine, as DHCP does.
    fn assign(&self, at: usize, number: u32) {
        self.ip(at, "-4 address flush dev eth0");
        self.ip(at, &format!("address add {}/28 dev eth0", self.address(number)));
        for at in 0..self.network.hosts().len() {
            self.ip(at, "neighbour flush all");
        }
    }

    /// Returns all that a command of the agent prints.
    fn said(&self, at: usize, line: &str) -> String {
        let Output { stdout, stderr, .. } = self.node(at).output(&words(line));
        String::from_utf8([stdout, stderr].concat()).unwrap()
    }

    fn etcdctl(&self, at: usize, line: &str) -> Output {
        self.node(at).etcdctl(&words(&format!("--command-timeout=2s {line}")))
    }

    /// Runs etcdctl with alice's certificate on the second machine, against an address.
    fn etcdctl_as_alice(&self, number: u32, line: &str) -> Output {
        let endpoint = format!("https://{}:{}", self.address(number), self.host.client_port);
        let line = format!("--cacert=ca.crt --cert=alice.crt --key=alice.key {line}");
        self.node(1).etcdctl_at(&endpoint, &words(&line))
    }

    fn wait_for_write(&self, at: usize) {
        until("a write succeeds", || {
            self.etcdctl(at, "put key value").status.success().then_some(())
        });
    }

    /// Waits until the list of members has exactly these addresses for peers and clients.
    fn wait_for_list(&self, at: usize, numbers: &[u32]) {
        let client = self.host.client_port;
        let has = |list: &str, name: &str, number: u32| {
            let ip = self.address(number);
            list.contains(&format!("{name}, https://{ip}:{},", client + 1))
                && self.said(at, "env --all").contains(&format!("https://{ip}:{client}"))
        };
        until("the list of members has the new addresses", || {
            let list = String::from_utf8(self.etcdctl(at, "member list").stdout).unwrap();
            NAMES.iter().zip(numbers).all(|(name, number)| has(&list, name, *number)).then_some(())
        });
    }

    /// Starts a cluster of all machines.
    fn cluster(&self) -> Vec<Process> {
        let mut first = self.node(0).start(&["init"]);
        first.wait_for("Became leader");
        let mut nodes: Vec<_> = (1..self.network.hosts().len()).map(|at| self.join(at)).collect();
        nodes.iter_mut().for_each(|node| drop(node.wait_for("observing leader")));
        nodes.insert(0, first);
        nodes
    }

    fn join(&self, at: usize) -> Process {
        let node = self.node(at);
        node.spawn(&mut node.printed_join(&self.node(0)))
    }
}

#[test]
fn running_nodes_follow_their_addresses() {
    let Some(subnet) = Subnet::new(2) else { return };
    // The test of an address must not depend on whether it can be bound.
    subnet.sysctl(0, "ipv4/ip_nonlocal_bind", 1);
    subnet.ip(0, "link add containers type bridge");
    subnet.ip(0, "link set containers up");
    subnet.ip(0, "address add 192.0.2.1/24 dev containers");
    let mut first = subnet.node(0).start(&["init"]);
    first.wait_for("Became leader");

    // A link that is down for a while does not send the node to another interface, also right
    // after its start.
    subnet.ip(0, "-4 address flush dev eth0");
    let lost = format!("listens on {}, which its machine does not have", subnet.address(0));
    until("the status names the lost address", || {
        subnet.said(0, "status").contains(&lost).then_some(())
    });
    let noticed = Instant::now();
    until("the node has checked its address several times", || {
        assert!(!first.log().contains("address_changed"), "{}", first.log());
        (noticed.elapsed() > Duration::from_secs(3)).then_some(())
    });
    assert_eq!(subnet.node(0).output(&["status", "--check"]).status.code(), Some(20));
    subnet.assign(0, 6);
    subnet.wait_for_list(0, &[6]);
    assert_eq!(first.log().matches("the address of this node has changed").count(), 1);

    // New nodes and clients find it there, and its certificate has the address.
    let mut second = subnet.join(1);
    second.wait_for("observing leader");
    must(&subnet.node(1).output(&["cert", "alice", "--out", "."]));
    must(&subnet.etcdctl_as_alice(6, "put key value"));

    // Each of two voters is needed for the write that publishes its address.
    subnet.assign(1, 7);
    subnet.wait_for_list(0, &[6, 7]);
    subnet.wait_for_write(1);
    until("the status is good", || {
        subnet.node(1).output(&["status", "--check"]).status.success().then_some(())
    });
    until("each node has the figures of the other", || {
        [0, 1].iter().all(|at| !subnet.said(*at, "status").contains("unknown")).then_some(())
    });
    first.stop();
    second.stop();
}

#[test]
fn a_client_on_loopback_can_use_the_listed_urls() {
    let Some(subnet) = Subnet::new(2) else { return };
    let _nodes = subnet.cluster();
    for at in [0, 1] {
        must(&subnet.etcdctl(at, "endpoint health --cluster"));
        let list = String::from_utf8(subnet.etcdctl(at, "member list").stdout).unwrap();
        assert!(list.lines().count() == 2 && list.contains(&subnet.host.endpoint()), "{list}");
    }
    let example = subnet.said(1, "cert alice --out .");
    assert_eq!(example.matches("https://").count(), 2, "{example}");
    let output = subnet.etcdctl_as_alice(0, "endpoint status --cluster");
    must(&output);
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("https://").count(), 2);
}

#[test]
fn nodes_find_each_other_after_a_swap_and_with_one_address_after_all_have_moved() {
    let Some(subnet) = Subnet::new(3) else { return };
    let mut nodes = subnet.cluster();
    nodes.iter_mut().for_each(Process::kill);

    // The third node is off, so it cannot tell the two where the other one is.
    subnet.assign(1, 2);
    subnet.assign(2, 1);
    let mut nodes = vec![subnet.node(1).run(), subnet.node(2).run()];
    subnet.wait_for_write(1);
    nodes.push(subnet.node(0).run());
    subnet.wait_for_list(0, &[0, 2, 1]);
    must(&subnet.etcdctl(0, "put kept value"));
    nodes.iter_mut().for_each(Process::kill);

    [6, 7, 8].into_iter().enumerate().for_each(|(at, number)| subnet.assign(at, number));
    let _nodes = [0, 1, 2].map(|at| subnet.node(at).run());
    for (at, number) in [(0, 6), (1, 7), (2, 8)] {
        let status = until("the status says that the node has moved", || {
            Some(subnet.said(at, "status")).filter(|it| it.contains("kat-agent reconnect"))
        });
        assert!(status.contains(&subnet.address(number)), "{status}");
        assert!(!status.contains("systemctl start") && !status.contains("recover"), "{status}");
    }
    for (wrong, exit) in [(subnet.address(9), 3), (subnet.address(6), 3), ("b:port".to_owned(), 2)]
    {
        assert_eq!(subnet.node(0).output(&["reconnect", &wrong]).status.code(), Some(exit));
    }
    let found = subnet.node(0).output(&["reconnect", "--json", &subnet.address(7)]);
    must(&found);
    let found: Value = serde_json::from_slice(&found.stdout).unwrap();
    assert!(found["hasMajority"] == true && found["nodes"][1]["url"].is_null(), "{found}");
    subnet.wait_for_write(0);

    // One address is enough for the last node to find both others.
    let said = subnet.said(2, &format!("reconnect {}", subnet.address(7)));
    assert_eq!(said.matches("Found ").count(), 2, "{said}");
    subnet.wait_for_list(2, &[6, 7, 8]);
    assert_eq!(subnet.etcdctl(2, "get kept --print-value-only").stdout, b"value\n");
}

#[test]
fn a_node_that_has_moved_while_the_log_was_cut_gets_a_snapshot() {
    let host = Host::for_nodes("home");
    // The log that is kept for other members takes a part of the free space at most.
    let mount = |name| SmallDisk::mount(host.path(name));
    let (Some(_disk_a), Some(_disk_b)) = (mount("kat-agent"), mount("node-b")) else { return };
    let _first = host.init();
    let (b, c) = (node(&host, B), node(&host, C));
    let (_second, mut third) = (b.join(), c.join());
    third.stop();
    until("the node counts as down", || {
        (!host.output(&["status", "--check"]).status.success()).then_some(())
    });
    // Refused puts lengthen the log and not the store.
    block_on(async {
        let (mut client, value) = (host.client().await, noise(0, 1_000_000));
        for _ in 0..44 {
            let unknown_lease = etcd_client::PutOptions::new().with_lease(1);
            client.put("large", value.as_str(), Some(unknown_lease)).await.unwrap_err();
        }
    });
    must(&etcdctl(&host.endpoint(), &["put", "last", "write"]));
    let mut third = c.start(&["run", "--advertise-address", "127.0.0.3"]);
    assert!(third.wait_for("observing leader").contains("applied snapshot"));
    assert_eq!(etcdctl(&c.endpoint(), &["get", "last"]).stdout, b"last\nwrite\n");
    let list = String::from_utf8(etcdctl(&c.endpoint(), &["member", "list"]).stdout).unwrap();
    assert!(list.contains("node-c, http://127.0.0.3:"), "{list}");
}

#[test]
fn auto_chooses_a_stable_ipv6_address() {
    let Some(subnet) = Subnet::new(1) else { return };
    if !Path::new("/proc/net/if_inet6").exists() {
        return skip("this kernel has no IPv6");
    }
    let assert_chosen = |ip: &str| {
        let plan = subnet.said(0, "init --dry-run");
        assert!(plan.contains(&format!("peers         https://[{ip}]:")), "{plan}");
    };
    subnet.ip(0, "-4 address flush dev eth0");
    subnet.ip(0, "link add containers type bridge");
    subnet.ip(0, "link set containers up");
    subnet.ip(0, "address add 192.0.2.1/24 dev containers");
    subnet.sysctl(0, "ipv6/conf/eth0/use_tempaddr", 2);
    subnet.sysctl(0, "ipv6/conf/eth0/accept_dad", 0);
    subnet.ip(0, "address add fd77::5/64 dev eth0 mngtmpaddr nodad");
    until("the kernel has made a temporary address", || {
        (!subnet.ip(0, "-6 address show temporary -tentative").is_empty()).then_some(())
    });
    assert_chosen("fd77::5");
    subnet.ip(0, "-6 route add default via fd77::1");
    assert_chosen("fd77::5");
}
