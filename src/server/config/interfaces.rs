//! The addresses of this machine, as the kernel shows them in `/proc` and by its choice of routes.
//!
//! Nothing here sends a packet: connecting a UDP socket only selects a route and a source address.

use std::cmp::Reverse;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use rustix::net::netdevice::name_to_index;

/// Addresses that are reserved for documentation, so only a default route leads to them.
const DEFAULT_ROUTE_PROBE_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// `procfs` does not read this table, and `getifaddrs` lacks the flags of an address.
const IPV6_ADDRESSES_PATH: &str = "/proc/net/if_inet6";

/// An arbitrary port for connecting UDP sockets. No packet is sent to it.
const ROUTE_PROBE_PORT: u16 = 9;

/// Flags of an IPv6 address, from `linux/if_addr.h`.
const IFA_F_TEMPORARY: u32 = 0x01;
const IFA_F_DADFAILED: u32 = 0x08;
const IFA_F_DEPRECATED: u32 = 0x20;
const IFA_F_PERMANENT: u32 = 0x80;

/// An IPv6 address that is assigned to a network interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InterfaceAddress {
    ip: Ipv6Addr,
    interface: u32,
    flags: u32,
    /// Whether other machines can use the address: its scope is global, and it is not on loopback.
    is_global: bool,
}

impl InterfaceAddress {
    /// Returns whether the address is global, is no duplicate, and is not a privacy address, which
    /// the kernel replaces daily.
    fn is_stable(&self) -> bool {
        self.is_global && self.flags & (IFA_F_TEMPORARY | IFA_F_DADFAILED) == 0
    }
}

/// Returns whether an IP address is assigned to this machine.
pub(super) fn is_local_address(ip: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, as on machines with keepalived, any address can be bound.
    let binds_any = |family: &str| {
        let setting = fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
        setting.is_ok_and(|setting| setting.trim() != "0")
    };

    let socket = UdpSocket::bind((ip, 0));
    match ip {
        IpAddr::V4(_) => socket.is_ok_and(|socket| {
            socket.connect((ip, ROUTE_PROBE_PORT)).is_ok() || !binds_any("ipv4")
        }),
        // An address cannot be bound while the kernel checks it for duplicates.
        IpAddr::V6(ip) => {
            let is_usable =
                |own: &InterfaceAddress| own.ip == ip && own.flags & IFA_F_DADFAILED == 0;
            (socket.is_ok() && !binds_any("ipv6"))
                || (!ip.is_unicast_link_local() && read_ipv6_addresses().iter().any(is_usable))
        }
    }
}

/// Returns the source addresses of the default routes, IPv4 first.
pub(super) fn default_route_source_ips() -> impl Iterator<Item = IpAddr> {
    DEFAULT_ROUTE_PROBE_IPS
        .into_iter()
        .filter_map(|ip| source_address_toward(SocketAddr::new(ip, ROUTE_PROBE_PORT)))
}

/// Returns the stable source address from which this machine reaches `there`. Returns `None` if
/// there is no route, or if the address is loopback or IPv6 link-local.
pub(super) fn source_address_toward(there: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match there {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(there).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!ip.is_loopback() && !ip.is_unspecified() && !is_link_local).then(|| prefer_stable_address(ip))
}

/// Replaces a temporary IPv6 address by a stable one of the same interface, if there is one.
pub(super) fn prefer_stable_address(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => stable_address_among(ip, &read_ipv6_addresses()).into(),
    }
}

fn stable_address_among(ip: Ipv6Addr, all: &[InterfaceAddress]) -> Ipv6Addr {
    let is_temporary = |own: &&InterfaceAddress| own.ip == ip && own.flags & IFA_F_TEMPORARY != 0;
    let Some(temporary) = all.iter().find(is_temporary) else { return ip };

    let siblings =
        all.iter().filter(|other| other.interface == temporary.interface && other.is_stable());
    let common_prefix =
        |other: &InterfaceAddress| (other.ip.to_bits() ^ ip.to_bits()).leading_zeros().min(64);
    let best =
        siblings.min_by_key(|other| (Reverse(common_prefix(other)), stability_sort_key(other)));
    best.map_or(ip, |best| best.ip)
}

/// Returns the sort key of a stable address. The addresses that will last longest sort first.
fn stability_sort_key(address: &InterfaceAddress) -> (bool, bool, Ipv6Addr) {
    (address.flags & IFA_F_DEPRECATED != 0, address.flags & IFA_F_PERMANENT == 0, address.ip)
}

/// Returns the usable addresses with the indexes of their interfaces, in the order of the
/// interfaces and IPv4 first. The interfaces of containers come after those of the machine.
pub(super) fn usable_addresses() -> Vec<(u32, IpAddr)> {
    let mut stable: Vec<_> =
        read_ipv6_addresses().into_iter().filter(InterfaceAddress::is_stable).collect();
    stable.sort_by_key(stability_sort_key);
    let mut all = ipv4_route_source_ips().unwrap_or_default();
    all.extend(stable.iter().map(|it| (it.interface, IpAddr::V6(it.ip))));
    all.sort_by_key(|(interface, _)| *interface);
    all
}

/// Returns the interface index and the source address of each IPv4 route that is not link-local.
fn ipv4_route_source_ips() -> Option<Vec<(u32, IpAddr)>> {
    let routes = procfs::net::route().ok()?.into_iter();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    let mut networks: Vec<_> = routes
        .filter(|route| !route.destination.is_link_local())
        .filter_map(|route| Some((name_to_index(&socket, &route.iface).ok()?, route.destination)))
        .collect();
    networks.sort_unstable();

    let source = |(interface, network): (u32, Ipv4Addr)| {
        // The network address itself may be a broadcast address.
        let host = Ipv4Addr::from(u32::from(network) | 1);
        Some((interface, source_address_toward((host, ROUTE_PROBE_PORT).into())?))
    };
    Some(networks.into_iter().filter_map(source).collect())
}

fn read_ipv6_addresses() -> Vec<InterfaceAddress> {
    fs::read_to_string(IPV6_ADDRESSES_PATH)
        .unwrap_or_default()
        .lines()
        .filter_map(parse_if_inet6_line)
        .collect()
}

/// Parses a line of `/proc/net/if_inet6`: address, interface, prefix length, scope, flags, name.
fn parse_if_inet6_line(line: &str) -> Option<InterfaceAddress> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let [ip, interface, _, scope, flags, name] = words[..] else { return None };
    let number = |text: &str| u32::from_str_radix(text, 16).ok();
    Some(InterfaceAddress {
        ip: Ipv6Addr::from_bits(u128::from_str_radix(ip, 16).ok()?),
        interface: number(interface)?,
        flags: number(flags)?,
        is_global: number(scope)? == 0 && name != "lo",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_address_gives_way_to_the_stable_one_of_its_network() {
        let table = "20010db8000000001111222233334444 02 40 00 01 eth0\n\
                     fd000000000000000000000000000005 02 40 00 80 eth0\n\
                     20010db8000000000000000000000003 02 40 00 c8 eth0\n\
                     20010db8000000000000000000000004 02 40 00 20 eth0\n\
                     20010db8000000000000000000000005 02 40 00 00 eth0\n\
                     20010db8000000000000000000000002 03 40 00 80 eth1\n\
                     20010db8000100001111222233334444 04 40 00 01 eth2\n\
                     fe800000000000000000000000000001 04 40 20 80 eth2\n\
                     nonsense\n";
        let all: Vec<_> = table.lines().filter_map(parse_if_inet6_line).collect();
        let stable = |ip: &str| stable_address_among(ip.parse().unwrap(), &all).to_string();
        assert_eq!(stable("2001:db8::1111:2222:3333:4444"), "2001:db8::5");
        for kept in ["fd00::5", "2001:db8:1:0:1111:2222:3333:4444"] {
            assert_eq!(stable(kept), kept);
        }
    }
}
