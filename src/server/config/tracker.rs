//! [`AddressTracker`]: decides when a running node moves to another address of its machine.
//!
//! A node moves in four cases:
//!
//! 1. Its address is gone, and there is a successor. An address of an unrelated interface, such as
//!    the bridge of a container runtime, is no successor: the link may be down only for a moment.
//! 2. An address that it has lost is back, even after a restart. Clients still know that address.
//! 3. With `auto`, the other nodes report that they cannot connect to it, and it reaches them from
//!    another address.
//! 4. The machine gets the address that the operator has given, or one of that name.
//!
//! A node leaves a given address only if the name no longer resolves to it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Config;
use super::address::{ADVERTISE_ADDRESS_AUTO, Address, lookup_given_ips, may_substitute};
use super::interfaces::{self, is_local_address};
use kat_proto::endpoint::Endpoint;

/// The number of consecutive checks that must miss the node's address before the node moves. A DHCP
/// client may remove the address and add it again.
const MISSED_CHECKS_BEFORE_MOVE: u32 = 2;

/// The number of checks from one lookup of an advertised name to the next. A node behind a router
/// never stops looking.
const CHECKS_PER_LOOKUP: u32 = 5;

/// The number of lost addresses that a node remembers. A laptop collects many.
const LOST_ADDRESSES_MAX: usize = 8;

/// The addresses that a node has left because its machine lacked them, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAddresses(Vec<IpAddr>);

impl LostAddresses {
    /// Returns whether the node awaits no address.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the oldest lost address that the machine has again.
    pub fn returned(&self) -> Option<IpAddr> {
        self.0.iter().copied().find(|ip| is_local_address(*ip))
    }

    /// Records that the node, which was at `old`, now listens at `new`.
    pub fn record_move(&mut self, old: IpAddr, new: IpAddr) {
        if let Some(at) = self.0.iter().position(|ip| *ip == new) {
            // The later addresses were only substitutes for this one.
            self.0.truncate(at);
        } else if old != new && !self.0.contains(&old) && !is_local_address(old) {
            if self.0.len() == LOST_ADDRESSES_MAX {
                self.0.remove(0);
            }
            self.0.push(old);
        }
    }
}

/// Tracks the IP address of a running node, and decides when the node moves to another address.
#[derive(Clone, Debug)]
pub struct AddressTracker {
    is_auto: bool,
    /// The IP addresses of `advertiseAddress`: empty for `auto`, and `None` until a name resolves.
    given: Option<Vec<IpAddr>>,
    checks_until_lookup: u32,
    lost: LostAddresses,
    /// The node's IP address at the previous check or start.
    last: IpAddr,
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
        let now = config.address.ip;
        let is_auto = config.spec.advertise_address == ADVERTISE_ADDRESS_AUTO;
        let mut tracker = AddressTracker {
            is_auto,
            given: is_auto.then(Vec::new),
            checks_until_lookup: 0,
            lost: LostAddresses::default(),
            last: last.unwrap_or(now),
            seen: None,
            misses: 0,
        };

        // If the address is gone at the first check, its interface cannot be found any more.
        if is_local_address(now) {
            tracker.record_address_present(now);
        }
        tracker
    }

    /// Returns the tracker with the addresses that earlier runs of the node have lost.
    #[must_use]
    pub fn awaiting(self, lost: LostAddresses) -> AddressTracker {
        AddressTracker { lost, ..self }
    }

    /// Returns the address to which the node should move from its current address `now`, or `None`
    /// to stay. `others` are the URLs of the other members, and `is_unreached` is true if they
    /// cannot connect to this node. May block for a DNS lookup.
    pub fn check(
        &mut self,
        now: &Address,
        others: &[Endpoint],
        is_unreached: bool,
    ) -> Option<Address> {
        if now.ip.is_loopback() {
            return None;
        }
        self.lost.record_move(self.last, now.ip);
        self.last = now.ip;

        // A given address comes before all others, even while the machine lacks it.
        let is_given = self.given.as_ref().is_some_and(|given| given.contains(&now.ip));
        if is_given && is_local_address(now.ip) {
            return None;
        }

        self.maybe_look_up(&now.host);
        // The node stays while its advertised name has never resolved.
        let given = self.given.clone()?;
        if let Some(ip) = given.iter().copied().find(|ip| is_local_address(*ip)) {
            return (ip != now.ip).then(|| Address { ip, ..now.clone() });
        }
        if given.contains(&now.ip) {
            return None;
        }

        let toward_others = || others.iter().find_map(Address::toward);
        // The node prefers an address that it lost earlier, once the machine has it again.
        let ip = if let Some(back) = self.lost.returned() {
            back
        } else if is_local_address(now.ip) {
            self.record_address_present(now.ip);
            if !(self.is_auto && is_unreached) {
                return None;
            }
            toward_others()?
        } else {
            self.misses = self.misses.saturating_add(1);
            if self.misses < MISSED_CHECKS_BEFORE_MOVE {
                return None;
            }
            self.choose_replacement_address(now.ip, toward_others)?
        };

        let host = if self.is_auto { ip.to_string() } else { now.host.clone() };
        // A public address never replaces a private one that the operator has given.
        (ip != now.ip && may_substitute(ip, &given)).then_some(Address { host, ip })
    }

    /// Resolves the advertised host if that is due. A failed lookup keeps the earlier result.
    fn maybe_look_up(&mut self, host: &str) {
        self.checks_until_lookup = self.checks_until_lookup.saturating_sub(1);
        if !self.is_auto && self.checks_until_lookup == 0 {
            self.checks_until_lookup = CHECKS_PER_LOOKUP;
            if let Ok(given) = lookup_given_ips(host) {
                self.given = Some(given);
            }
        }
    }

    fn record_address_present(&mut self, ip: IpAddr) {
        self.misses = 0;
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
        let first = if self.seen.is_none() { all.first().map(|(_, ip)| *ip) } else { None };
        let default = || interfaces::default_route_source_ips().find(is_alike);
        same.or_else(toward_others).or_else(default).or(first)
    }
}
