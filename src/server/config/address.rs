//! [`Address`]: where other nodes reach this one.
//!
//! A node that has listened at the address that the operator gives, or at one of that name, binds
//! it even while the machine lacks it: the network may be late. A given address that the node has
//! never had may be that of a router that forwards ports. Then the source address of the default
//! route is a substitute, until the machine gets the given address.
//!
//! With `auto`, the node keeps its previous address as long as this machine has that address: a new
//! route, such as that of a VPN, does not move a node. A joining node uses the source address from
//! which it reaches the cluster.
//!
//! A machine without a default route, such as one in an isolated LAN, uses the address of its
//! first interface, and one without a network uses loopback. `auto` avoids temporary IPv6
//! addresses. `tracker.rs` follows the address while the node runs.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};

use super::interfaces::{self, is_local_address, source_address_toward};
use kat_proto::endpoint::{Endpoint, Socket};

/// The value of `advertiseAddress` with which the node chooses its address.
pub(super) const ADVERTISE_ADDRESS_AUTO: &str = "auto";

/// The advertised host of this node, and the IP address on which the node listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The IP address or DNS name that is advertised to other nodes.
    pub host: String,
    /// The IP address on which this node listens.
    pub ip: IpAddr,
}

impl Default for Address {
    fn default() -> Address {
        Address::from_ip(Ipv4Addr::LOCALHOST.into())
    }
}

impl Address {
    fn from_ip(ip: IpAddr) -> Address {
        Address { host: ip.to_string(), ip }
    }

    /// Returns the source address from which this machine reaches a server, unless it is loopback.
    pub fn toward(server: &Endpoint) -> Option<IpAddr> {
        let Socket::Tcp(host, port) = &server.socket else { return None };
        (host.as_str(), *port).to_socket_addrs().ok()?.find_map(source_address_toward)
    }

    /// Returns whether an IP address is assigned to this machine.
    pub fn is_here(ip: IpAddr) -> bool {
        is_local_address(ip)
    }

    /// Resolves `field`, a value of `advertiseAddress`, to the node's advertised host and listen IP
    /// address. `last` is the node's IP address at its previous start.
    ///
    /// The second tuple element is an error if `field` is a DNS name that does not resolve. The
    /// node can start at the returned address nevertheless.
    pub(super) fn resolve_advertised(
        field: &str,
        last: Option<IpAddr>,
    ) -> (Address, Result<(), String>) {
        let last = last.filter(|ip| !ip.is_loopback());
        if field == ADVERTISE_ADDRESS_AUTO {
            // The node keeps its previous address for as long as the machine has it.
            let kept =
                last.filter(|ip| is_local_address(*ip)).map(interfaces::prefer_stable_address);
            let ip =
                kept.or_else(default_source_address).or(last).unwrap_or(Ipv4Addr::LOCALHOST.into());
            return (Address::from_ip(ip), Ok(()));
        }

        let named = |ip| Address { host: field.to_owned(), ip };
        match lookup_given_ips(field) {
            Ok(given) => (named(choose_listen_ip(&given, last)), Ok(())),
            Err(why) => (named(last.unwrap_or_else(|| choose_listen_ip(&[], None))), Err(why)),
        }
    }
}

/// Returns the IP addresses of an `advertiseAddress` other than `auto`. Blocks for a DNS name.
pub(super) fn lookup_given_ips(field: &str) -> Result<Vec<IpAddr>, String> {
    if let Ok(ip) = field.parse() {
        return Ok(vec![ip]);
    }
    let found = (field, 0).to_socket_addrs().map_err(|why| why.to_string())?;

    // Some systems resolve their own host name to loopback, which other nodes cannot reach.
    let is_localhost = ["localhost", "localhost.localdomain"].contains(&field);
    Ok(found.map(|it| it.ip()).filter(|ip| is_localhost || !ip.is_loopback()).collect())
}

/// Chooses the listen address of a node whose `advertiseAddress` has the IP addresses `given`.
fn choose_listen_ip(given: &[IpAddr], last: Option<IpAddr>) -> IpAddr {
    let present = given.iter().copied().find(|ip| is_local_address(*ip));
    let awaited = last.filter(|ip| given.contains(ip));
    let substitute = default_source_address().or(last).filter(|ip| may_substitute(*ip, given));
    let first = given.first().copied();
    present.or(awaited).or(substitute).or(first).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns whether a node may listen at `ip` in place of the `given` addresses. A public address
/// never replaces a private one: routers forward ports in the other direction.
pub(super) fn may_substitute(ip: IpAddr, given: &[IpAddr]) -> bool {
    is_private(ip) || !given.iter().copied().any(is_private)
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        // VPNs such as Tailscale use 100.64.0.0/10 (RFC 6598).
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// The source address of the default route, or the address of the first interface.
fn default_source_address() -> Option<IpAddr> {
    let first = || interfaces::usable_addresses().first().map(|(_, ip)| *ip);
    interfaces::default_route_source_ips().next().or_else(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_address_is_advertised_even_if_the_machine_lacks_it() {
        let (address, found) = Address::resolve_advertised("198.51.100.7", None);
        assert_eq!((address.host.as_str(), found), ("198.51.100.7", Ok(())));
        let (address, _) = Address::resolve_advertised("127.0.0.1", None);
        assert_eq!(address, Address::default());
        let (address, _) = Address::resolve_advertised("localhost", None);
        assert!(address.host == "localhost" && address.ip.is_loopback(), "{address:?}");
        let (address, found) = Address::resolve_advertised("no-such-host.invalid", None);
        assert!(address.host == "no-such-host.invalid" && found.is_err());
    }

    #[test]
    fn a_server_on_loopback_gives_no_address() {
        let local = Endpoint::parse("https://127.0.0.1:9115").unwrap();
        assert_eq!(Address::toward(&local), None);
    }

    #[test]
    fn the_last_address_is_kept_while_the_machine_has_it() {
        let (now, _) = Address::resolve_advertised("auto", None);
        assert_eq!(Address::resolve_advertised("auto", Some(now.ip)).0, now);
        let gone = "198.51.100.7".parse().ok();
        let (moved, _) = Address::resolve_advertised("auto", gone);
        assert!(moved == now || now.ip.is_loopback() && Some(moved.ip) == gone, "{moved:?}");
    }
}
