//! [`AddressTracker`]: decides when a running node moves to another address of its machine.
//!
//! A node moves in three cases:
//!
//! 1. Its address is gone, and there is a successor. An address of an unrelated interface, such as
//!    the bridge of a container runtime, is no successor: the link may be down only for a moment.
//! 2. The address that it has lost is back. Clients still know that address.
//! 3. With `auto`, the other nodes report that they cannot connect to it, and it reaches them from
//!    another address.
//!
//! An address that the operator has set is advertised for as long as it is set.

use std::net::IpAddr;

use super::Config;
use super::address::{ADVERTISE_ADDRESS_AUTO, Address};
use super::interfaces::{self, is_local_address};
use kat_proto::endpoint::Endpoint;

/// The number of consecutive checks that must miss the node's address before the node moves. A DHCP
/// client may remove the address and add it again.
const MISSED_CHECKS_BEFORE_MOVE: u32 = 2;

/// Tracks the IP address of a running node, and decides when the node moves to another address.
#[derive(Clone, Debug)]
pub struct AddressTracker {
    is_auto: bool,
    /// The value of `advertiseAddress`, if it is an IP address.
    fixed: Option<IpAddr>,
    /// The first IP address that the node lost, until the machine has that address again.
    lost: Option<IpAddr>,
    /// The node's IP address when it was last seen on this machine, and the index of its interface
    /// if known.
    seen: Option<(IpAddr, Option<u32>)>,
    misses: u32,
}

impl AddressTracker {
    /// Creates a tracker for the address in `config`. `last` is the node's IP address at its
    /// previous start. Call this before the store is opened, because the network can change
    /// meanwhile.
    pub fn new(config: &Config, last: Option<IpAddr>) -> AddressTracker {
        let (field, now) = (&config.spec.advertise_address, config.address.ip);
        let (is_auto, fixed) = (field == ADVERTISE_ADDRESS_AUTO, field.parse().ok());
        // The network may come up after the node, which has then started on another address.
        let lost = fixed.or(last.filter(|_| is_auto)).filter(|ip| !is_local_address(*ip));
        let mut tracker = AddressTracker { is_auto, fixed, lost, seen: None, misses: 0 };
        // If the address is gone at the first check, its interface cannot be found any more.
        if is_local_address(now) {
            tracker.record_address_present(now);
        }
        tracker
    }

    /// Returns the address to which the node should move from its current address `now`, or `None`
    /// to stay. `others` are the URLs of the other members, and `is_unreached` is true if they
    /// cannot connect to this node. Blocks if one of the URLs has a DNS name.
    pub fn check(
        &mut self,
        now: &Address,
        others: &[Endpoint],
        is_unreached: bool,
    ) -> Option<Address> {
        if now.ip.is_loopback() {
            return None;
        }
        let toward_others = || others.iter().find_map(Address::toward);
        let ip = if let Some(back) = self.lost.filter(|ip| *ip != now.ip && is_local_address(*ip)) {
            back
        } else if is_local_address(now.ip) {
            self.record_address_present(now.ip);
            (self.is_auto && is_unreached).then(toward_others).flatten()?
        } else {
            self.misses = self.misses.saturating_add(1);
            if self.misses < MISSED_CHECKS_BEFORE_MOVE || self.fixed == Some(now.ip) {
                return None;
            }
            self.lost.get_or_insert(now.ip);
            self.choose_replacement_address(now.ip, toward_others)?
        };
        let host = if self.is_auto { ip.to_string() } else { now.host.clone() };
        (ip != now.ip).then_some(Address { host, ip })
    }

    fn record_address_present(&mut self, ip: IpAddr) {
        self.misses = 0;
        self.lost = self.lost.filter(|lost| *lost != ip);
        if self.seen.is_none_or(|(seen, _)| seen != ip) {
            let found = interfaces::usable_addresses().into_iter().find(|(_, other)| *other == ip);
            self.seen = Some((ip, found.map(|(interface, _)| interface)));
        }
    }

    /// Chooses a replacement for a lost address: an address of the same interface, else the source
    /// address toward the other members, else the source address of the default route.
    fn choose_replacement_address(
        &self,
        old: IpAddr,
        toward_others: impl Fn() -> Option<IpAddr>,
    ) -> Option<IpAddr> {
        let is_alike = |ip: &IpAddr| ip.is_ipv4() == old.is_ipv4();
        let all: Vec<_> =
            interfaces::usable_addresses().into_iter().filter(|(_, ip)| is_alike(ip)).collect();
        let interface = self.seen.and_then(|(_, interface)| interface);
        let same = all.iter().find(|(other, _)| Some(*other) == interface).map(|(_, ip)| *ip);
        // A node that started without a network takes the first address, as at startup.
        let first = all.first().filter(|_| self.seen.is_none()).map(|(_, ip)| *ip);
        let default = || interfaces::default_route_source_ips().find(is_alike);
        same.or_else(toward_others).or_else(default).or(first)
    }
}
