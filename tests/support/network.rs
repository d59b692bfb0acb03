//! [`Network`]: hosts in network namespaces, and the delay and loss of packets between them.
//!
//! ```text
//!   this process      host 0     host 1     host 2
//!        │              │          │          │
//!        └───── bridge, in a namespace of its own ─────┘
//! ```
//!
//! A [`Host`] runs a server, see `Builder::host`. This process reaches all hosts at all times,
//! whatever they lose among themselves. Root and the program `ip` are needed. What `ip` creates
//! is named after this process, and is deleted with the value.

#![allow(dead_code, reason = "the bench uses only some of the methods")]

mod relay;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use tappers::{Interface, Tap};

use crate::support::rng::Rng;
use crate::support::skip::skip;
use relay::{DIRECT, RELAYED};
pub(crate) use relay::{Link, Relay};

/// Where programs are, also those of the operator.
pub(crate) const PROGRAMS: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// Addresses that are reserved for tests of networks (RFC 2544). Each network has sixteen.
const ADDRESSES: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const ADDRESSES_EACH: u32 = 16;
const NETWORKS: u32 = 8192;

/// No interface has this hardware address, so packets that are sent to it are lost.
const NOWHERE: &str = "02:00:00:00:00:00";

/// A host: a namespace with one address.
#[derive(Clone)]
pub(crate) struct Host {
    namespace: String,
    pub(crate) address: Ipv4Addr,
}

impl Host {
    /// The command that runs a program on the host.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program);
        command
    }
}

/// Hosts that are connected with one another and with this process.
pub(crate) struct Network {
    /// The namespace of the bridge, and the interface of this process.
    name: String,
    hosts: Vec<Host>,
}

impl Network {
    /// Connects new hosts. An error says why this machine cannot have them.
    pub(crate) fn new(count: u32) -> Result<Network, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("kat{}-{number}", std::process::id());
        let block = std::process::id().wrapping_mul(7).wrapping_add(number) % NETWORKS;
        let first = u32::from(ADDRESSES) + block * ADDRESSES_EACH + 1;
        let host = |at| Host {
            namespace: format!("{name}-{at}"),
            address: Ipv4Addr::from(first + 1 + at),
        };
        let hosts = (0..count).map(host).collect();
        let network = Network { name, hosts };
        network.connect(Ipv4Addr::from(first))?;
        Ok(network)
    }

    /// Connects new hosts, or reports the test as skipped.
    pub(crate) fn or_skip(count: u32) -> Option<Network> {
        Network::new(count).map_err(skip).ok()
    }

    fn connect(&self, own: Ipv4Addr) -> Result<(), String> {
        let name = &self.name;
        ip(&format!("netns add {name}")).map_err(|why| why.replace(name, "NAME"))?;
        ip(&format!("-n {name} link add bridge type bridge"))?;
        ip(&format!("-n {name} link set bridge up"))?;
        ip(&format!("link add {name} type veth peer name clients netns {name}"))?;
        ip(&format!("-n {name} link set clients master bridge up"))?;
        ip(&format!("address add {own}/28 dev {name}"))?;
        ip(&format!("link set {name} up"))?;
        for (at, Host { namespace, address }) in self.hosts.iter().enumerate() {
            ip(&format!("netns add {namespace}"))?;
            let link = format!("link add host{at} type veth peer name eth0 netns {namespace}");
            ip(&format!("-n {name} {link}"))?;
            ip(&format!("-n {name} link set host{at} master bridge up"))?;
            ip(&format!("-n {namespace} address add {address}/28 dev eth0"))?;
            let hardware = hardware_address(DIRECT, at);
            ip(&format!("-n {namespace} link set eth0 address {hardware} up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
        }
        Ok(())
    }

    pub(crate) fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Loses all packets that one host sends to another, but not those of the other direction.
    pub(crate) fn lose(&self, from: usize, to: usize) {
        self.redirect(from, to, NOWHERE);
    }

    /// Lets the packets between some hosts and others take a bad link, in both directions. An
    /// error says why this machine cannot do that.
    pub(crate) fn relay(
        &self,
        (some, others): (&[usize], &[usize]),
        link: Link,
        rng: Rng,
    ) -> Result<Relay, String> {
        let (name, device) = (&self.name, format!("{}r", self.name));
        let tap = Interface::new(&device).and_then(Tap::new_named);
        let mut tap = tap.map_err(|why| format!("a TAP device: {why}"))?;
        tap.set_nonblocking(true).expect("the device is open");
        ip(&format!("link set {device} netns {name}")).expect("the device exists");
        ip(&format!("-n {name} link set {device} master bridge up")).expect("the bridge exists");
        for &one in some {
            for &other in others {
                self.redirect(one, other, &hardware_address(RELAYED, other));
                self.redirect(other, one, &hardware_address(RELAYED, one));
            }
        }
        Ok(Relay::start(tap, link, rng))
    }

    /// Lets a host send its packets for another one to this hardware address.
    fn redirect(&self, from: usize, to: usize, hardware: &str) {
        let (from, to) = (&self.hosts[from].namespace, self.hosts[to].address);
        let neighbour = format!("{to} lladdr {hardware} dev eth0 nud permanent");
        ip(&format!("-n {from} neighbour replace {neighbour}")).expect("the host exists");
    }

    /// Plugs a host's cable in or out.
    pub(crate) fn set_connected(&self, at: usize, is_connected: bool) {
        let bridge = if is_connected { "master bridge" } else { "nomaster" };
        ip(&format!("-n {} link set host{at} {bridge}", self.name)).expect("the host exists");
    }

    /// Delivers all packets again.
    pub(crate) fn heal(&self) {
        for Host { namespace, .. } in &self.hosts {
            let flush = format!("-n {namespace} neighbour flush dev eth0 nud permanent");
            ip(&flush).expect("the host exists");
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Not all of it exists if the machine could not create the rest.
        ip(&format!("link delete {}", self.name)).ok();
        for namespace in self.hosts.iter().map(|host| &host.namespace).chain([&self.name]) {
            ip(&format!("netns delete {namespace}")).ok();
        }
    }
}

fn hardware_address(prefix: [u8; 5], host: usize) -> String {
    format!("{}:{host:02x}", prefix.map(|byte| format!("{byte:02x}")).join(":"))
}

/// Runs `ip`; an error says what it complained about.
fn ip(arguments: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    let output = command.env("PATH", PROGRAMS).args(arguments.split(' ')).output();
    let output = output.map_err(|why| format!("ip: {why}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("ip {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
