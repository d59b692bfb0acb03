//! Nodes whose addresses change: while they run, while they are off, and all at once.
//!
//! The machines are network namespaces. Without root those tests are skipped, with a message.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::access::{etcdctl, must};
use super::joining::{B, C, node};
use super::{DIRECTORIES, Host, Process, block_on, until};
use crate::support::disk::{SmallDisk, noise};
use crate::support::network::{Network, PROGRAMS};
use crate::support::process::peer;
use crate::support::skip::skip;

const NAMES: [&str; 3] = ["node-a", "node-b", "node-c"];

/// Machines whose nodes choose their own addresses.
struct Site {
    network: Network,
    host: Host,
}

impl Site {
    fn new(machines: u32) -> Option<Site> {
        let network = Network::new(machines).map_err(skip).ok()?;
        let host = Host::new("home");
        let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
        let text = text.replace("  advertiseAddress: 127.0.0.1\n", "");
        fs::write(host.path("cluster.kat"), text).unwrap();
        Some(Site { network, host })
    }

    /// Returns an address of the network. The machines begin with the numbers 0, 1 and 2.
    fn address(&self, number: u32) -> String {
        Ipv4Addr::from(u32::from(self.network.hosts()[0].address) + number).to_string()
    }

    fn command(&self, at: usize, program: &Path, line: &str) -> Command {
        let mut command = self.network.hosts()[at].command(program);
        let state = self.host.path(NAMES[at]);
        command.args(line.split_whitespace()).env_clear().env("PATH", PROGRAMS);
        command.envs(DIRECTORIES.map(|name| (name, &state)));
        command.env("KAT_NODE_NAME", NAMES[at]);
        command.current_dir(self.host.path(""));
        command
    }

    fn ip(&self, at: usize, line: &str) {
        must(&self.command(at, Path::new("ip"), line).output().unwrap());
    }

    fn sysctl(&self, at: usize, setting: &str, value: u8) {
        let mut command = self.command(at, Path::new("sh"), "-c");
        must(&command.arg(format!("echo {value} >/proc/sys/net/{setting}")).output().unwrap());
    }

    /// Replaces the address of a machine, as DHCP does.
    fn assign(&self, at: usize, number: u32) {
        self.ip(at, "-4 address flush dev eth0");
        self.ip(at, &format!("address add {}/28 dev eth0", self.address(number)));
        (0..self.network.hosts().len()).for_each(|at| self.ip(at, "neighbour flush all"));
    }

    fn agent(&self, at: usize, line: &str) -> Output {
        self.command(at, Path::new(env!("CARGO_BIN_EXE_kat-agent")), line).output().unwrap()
    }

    /// Returns all that a command of the agent prints.
    fn said(&self, at: usize, line: &str) -> String {
        let Output { stdout, stderr, .. } = self.agent(at, line);
        String::from_utf8([stdout, stderr].concat()).unwrap()
    }

    fn start(&self, at: usize, line: &str) -> Process {
        let mut command = self.command(at, Path::new(env!("CARGO_BIN_EXE_kat-agent")), line);
        Process::start(&mut command, self.host.path(&format!("{}.log", NAMES[at])))
    }

    fn etcdctl(&self, at: usize, line: &str) -> Output {
        let line = format!("--endpoints={} --command-timeout=2s {line}", self.host.endpoint());
        self.command(at, &peer("etcdctl"), &line).output().unwrap()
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
        let mut first = self.start(0, "init");
        first.wait_for("Became leader");
        let mut nodes: Vec<_> = (1..self.network.hosts().len()).map(|at| self.join(at)).collect();
        nodes.iter_mut().for_each(|node| drop(node.wait_for("observing leader")));
        nodes.insert(0, first);
        nodes
    }

    fn join(&self, at: usize) -> Process {
        let command = String::from_utf8(self.agent(0, "token create").stdout).unwrap();
        self.start(at, command.trim_start_matches("kat-agent "))
    }
}

#[test]
fn running_nodes_follow_their_addresses() {
    let Some(site) = Site::new(2) else { return };
    // The test of an address must not depend on whether it can be bound.
    site.sysctl(0, "ipv4/ip_nonlocal_bind", 1);
    site.ip(0, "link add containers type bridge");
    site.ip(0, "link set containers up");
    site.ip(0, "address add 192.0.2.1/24 dev containers");
    let mut first = site.start(0, "init");
    first.wait_for("Became leader");

    // A link that is down for a while does not send the node to another interface, also right
    // after its start.
    site.ip(0, "-4 address flush dev eth0");
    let lost = format!("listens on {}, which its machine does not have", site.address(0));
    until("the status names the lost address", || {
        site.said(0, "status").contains(&lost).then_some(())
    });
    let noticed = Instant::now();
    until("the node has checked its address several times", || {
        assert!(!first.log().contains("address_changed"), "{}", first.log());
        (noticed.elapsed() > Duration::from_secs(3)).then_some(())
    });
    assert_eq!(site.agent(0, "status --check").status.code(), Some(20));
    site.assign(0, 6);
    site.wait_for_list(0, &[6]);
    assert_eq!(first.log().matches("the address of this node has changed").count(), 1);

    // New nodes and clients find it there, and its certificate has the address.
    let mut second = site.join(1);
    second.wait_for("observing leader");
    must(&site.agent(1, "cert alice --out ."));
    let (ip, port) = (site.address(6), site.host.client_port);
    let files = "--cacert=ca.crt --cert=alice.crt --key=alice.key";
    let line = format!("--endpoints=https://{ip}:{port} {files} put key value");
    must(&site.command(1, &peer("etcdctl"), &line).output().unwrap());

    // Each of two voters is needed for the write that publishes its address.
    site.assign(1, 7);
    site.wait_for_list(0, &[6, 7]);
    site.wait_for_write(1);
    until("the status is good", || site.agent(1, "status --check").status.success().then_some(()));
    until("each node has the figures of the other", || {
        [0, 1].iter().all(|at| !site.said(*at, "status").contains("unknown")).then_some(())
    });
    first.stop();
    second.stop();
}

#[test]
fn a_client_on_loopback_can_use_the_listed_urls() {
    let Some(site) = Site::new(2) else { return };
    let _nodes = site.cluster();
    for at in [0, 1] {
        must(&site.etcdctl(at, "endpoint health --cluster"));
        let list = String::from_utf8(site.etcdctl(at, "member list").stdout).unwrap();
        assert!(list.lines().count() == 2 && list.contains(&site.host.endpoint()), "{list}");
    }
    let example = site.said(1, "cert alice --out .");
    assert_eq!(example.matches("https://").count(), 2, "{example}");
    let (ip, port) = (site.address(0), site.host.client_port);
    let files = "--cacert=ca.crt --cert=alice.crt --key=alice.key";
    let line = format!("--endpoints=https://{ip}:{port} {files} endpoint status --cluster");
    let output = site.command(1, &peer("etcdctl"), &line).output().unwrap();
    must(&output);
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("https://").count(), 2);
}

#[test]
fn nodes_find_each_other_after_a_swap_and_with_one_address_after_all_have_moved() {
    let Some(site) = Site::new(3) else { return };
    let mut nodes = site.cluster();
    nodes.iter_mut().for_each(Process::kill);

    // The third node is off, so it cannot tell the two where the other one is.
    site.assign(1, 2);
    site.assign(2, 1);
    let mut nodes = vec![site.start(1, "run"), site.start(2, "run")];
    site.wait_for_write(1);
    nodes.push(site.start(0, "run"));
    site.wait_for_list(0, &[0, 2, 1]);
    must(&site.etcdctl(0, "put kept value"));
    nodes.iter_mut().for_each(Process::kill);

    [6, 7, 8].into_iter().enumerate().for_each(|(at, number)| site.assign(at, number));
    let _nodes = [0, 1, 2].map(|at| site.start(at, "run"));
    for (at, number) in [(0, 6), (1, 7), (2, 8)] {
        let status = until("the status says that the node has moved", || {
            Some(site.said(at, "status")).filter(|it| it.contains("kat-agent reconnect"))
        });
        assert!(status.contains(&site.address(number)), "{status}");
        assert!(!status.contains("systemctl start") && !status.contains("recover"), "{status}");
    }
    for (wrong, exit) in [(site.address(9), 3), (site.address(6), 3), ("b:port".to_owned(), 2)] {
        assert_eq!(site.agent(0, &format!("reconnect {wrong}")).status.code(), Some(exit));
    }
    let found = site.agent(0, &format!("reconnect --json {}", site.address(7)));
    must(&found);
    let found: Value = serde_json::from_slice(&found.stdout).unwrap();
    assert!(found["hasMajority"] == true && found["nodes"][1]["url"].is_null(), "{found}");
    site.wait_for_write(0);

    // One address is enough for the last node to find both others.
    let said = site.said(2, &format!("reconnect {}", site.address(7)));
    assert_eq!(said.matches("Found ").count(), 2, "{said}");
    site.wait_for_list(2, &[6, 7, 8]);
    assert_eq!(site.etcdctl(2, "get kept --print-value-only").stdout, b"value\n");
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
    let data = c.data_dir().display().to_string();
    let run = ["run", "--data-dir", &data, "--advertise-address", "127.0.0.3"];
    let mut third = host.start("node-c.log", &run);
    assert!(third.wait_for("observing leader").contains("applied snapshot"));
    assert_eq!(etcdctl(&c.endpoint(), &["get", "last"]).stdout, b"last\nwrite\n");
    let list = String::from_utf8(etcdctl(&c.endpoint(), &["member", "list"]).stdout).unwrap();
    assert!(list.contains("node-c, http://127.0.0.3:"), "{list}");
}

#[test]
fn auto_chooses_a_stable_ipv6_address() {
    let Some(site) = Site::new(1) else { return };
    if !Path::new("/proc/net/if_inet6").exists() {
        return skip("this kernel has no IPv6");
    }
    let assert_chosen = |ip: &str| {
        let plan = site.said(0, "init --dry-run");
        assert!(plan.contains(&format!("peers         https://[{ip}]:")), "{plan}");
    };
    site.ip(0, "-4 address flush dev eth0");
    site.ip(0, "link add containers type bridge");
    site.ip(0, "link set containers up");
    site.ip(0, "address add 192.0.2.1/24 dev containers");
    site.sysctl(0, "ipv6/conf/eth0/use_tempaddr", 2);
    site.sysctl(0, "ipv6/conf/eth0/accept_dad", 0);
    site.ip(0, "address add fd77::5/64 dev eth0 mngtmpaddr nodad");
    until("the kernel has made a temporary address", || {
        let mut show = site.command(0, Path::new("ip"), "-6 address show temporary -tentative");
        (!show.output().unwrap().stdout.is_empty()).then_some(())
    });
    assert_chosen("fd77::5");
    site.ip(0, "-6 route add default via fd77::1");
    assert_chosen("fd77::5");
}
