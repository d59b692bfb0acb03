//! Finds all host names of an address: in `/etc/hosts`, or else in the PTR records of DNS.
//!
//! The C library's `getnameinfo` returns only one name. That is not enough: a Kubernetes pod has a
//! PTR record for each service that selects it, and the certificate may cover any one of them.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crate::dns::{NameServers, records};
use kat_proto::small_file;

/// The size limit of `/etc/hosts`, which may be a long block list. A larger file is ignored.
const HOSTS_FILE_BYTES_MAX: u64 = 16 << 20;

/// The timeout per name server. Three such timeouts fit into the handshake timeout.
const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The type of a PTR record.
const PTR_RECORD_TYPE: u16 = 12;

/// Returns the names of an address, without final dots.
pub(super) async fn lookup_host_names(address: IpAddr) -> io::Result<Vec<String>> {
    let hosts = small_file::read("/etc/hosts", HOSTS_FILE_BYTES_MAX).unwrap_or_default();
    let names = names_in_hosts_file(&String::from_utf8_lossy(&hosts), address);
    if !names.is_empty() {
        return Ok(names);
    }
    let servers = NameServers::of_system().with_timeout_max(NAME_SERVER_TIMEOUT);
    servers.ask(&reverse_lookup_name(address), PTR_RECORD_TYPE, names_in_ptr_response).await
}

fn names_in_hosts_file(hosts: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let listed = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if listed.is_some_and(|listed| listed.to_canonical() == address) {
            names.extend(words.map(|name| name.trim_end_matches('.').to_owned()));
        }
    }
    names
}

/// Returns the `in-addr.arpa` or `ip6.arpa` name that holds the PTR records of an address.
fn reverse_lookup_name(address: IpAddr) -> String {
    let (labels, zone): (Vec<String>, _) = match address {
        IpAddr::V4(v4) => (v4.octets().map(|byte| byte.to_string()).into(), "in-addr"),
        IpAddr::V6(v6) => {
            (format!("{:032x}", v6.to_bits()).chars().map(String::from).collect(), "ip6")
        }
    };
    let labels: Vec<_> = labels.iter().rev().map(String::as_str).chain([zone, "arpa"]).collect();
    labels.join(".")
}

/// Returns the names in the PTR records of a response; `None` if it is malformed.
fn names_in_ptr_response(response: &[u8]) -> Option<Vec<String>> {
    Some(records::<0>(response, PTR_RECORD_TYPE)?.into_iter().map(|(_, name)| name).collect())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// A response with the names `a.test` and `b.test`, the second compressed.
    fn response() -> Vec<u8> {
        let query: &[u8] = b"\0\0\0\0\0\x01\0\0\0\0\0\0\x011\x012\x010\x03192\
            \x07in-addr\x04arpa\0\0\x0c\0\x01";
        let record = [0xc0, 12, 0, 12, 0, 1, 0, 0, 0, 9, 0];
        let test = u8::try_from(query.len() + record.len() + 3).unwrap();
        let a = b"\x08\x01a\x04test\0";
        let b = [4, 1, b'b', 0xc0, test];
        let mut response = [query, &record, a, &record, &b].concat();
        (response[2], response[7]) = (0x81, 2);
        response
    }

    #[test]
    fn every_line_and_alias_of_the_hosts_file_counts() {
        let hosts = "192.0.2.1 a a.test. # b\n#192.0.2.1 c\n192.0.2.10 d\n::ffff:192.0.2.1\te\n";
        assert_eq!(names_in_hosts_file(hosts, ADDRESS), ["a", "a.test", "e"]);
    }

    #[test]
    fn a_query_has_the_reversed_address() {
        assert_eq!(reverse_lookup_name(ADDRESS), "1.2.0.192.in-addr.arpa");
        let v6 = reverse_lookup_name("2001:db8::1f".parse().unwrap());
        assert_eq!(v6, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(22)));
    }

    #[test]
    fn all_names_of_a_response_count() {
        assert_eq!(names_in_ptr_response(&response()).unwrap(), ["a.test", "b.test"]);
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(2000))]

        #[test]
        fn a_damaged_response_gives_no_more_names(
            changes in prop::collection::vec((0..76_usize, any::<u8>()), 0..4),
            length in 0..120_usize,
        ) {
            let mut response = response();
            changes.iter().for_each(|(at, byte)| response[*at] = *byte);
            response.truncate(length);
            prop_assert!(names_in_ptr_response(&response).unwrap_or_default().len() <= 2);
        }
    }
}
