//! Finds all host names of an address: in `/etc/hosts`, or else in the PTR records of DNS.
//!
//! The C library's `getnameinfo` returns only one name. That is not enough: a Kubernetes pod has a
//! PTR record for each service that selects it, and the certificate may cover any one of them.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::BoxFuture;

use super::dns::NameServers;
use kat_proto::small_file;

/// The size limit of `/etc/hosts`, which may be a long block list. A larger file is ignored.
const HOSTS_FILE_BYTES_MAX: u64 = 16 << 20;

/// The timeout per name server. Three such timeouts fit into the handshake timeout.
const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the names of an address, without final dots.
pub fn lookup_host_names(address: IpAddr) -> BoxFuture<'static, io::Result<Vec<String>>> {
    Box::pin(async move {
        let hosts = small_file::read("/etc/hosts", HOSTS_FILE_BYTES_MAX).unwrap_or_default();
        let names = names_in_hosts_file(&String::from_utf8_lossy(&hosts), address);
        if !names.is_empty() {
            return Ok(names);
        }
        NameServers::of_system().with_timeout_max(NAME_SERVER_TIMEOUT).host_names(address).await
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_and_alias_of_the_hosts_file_counts() {
        let hosts = "192.0.2.1 a a.test. # b\n#192.0.2.1 c\n192.0.2.10 d\n::ffff:192.0.2.1\te\n";
        assert_eq!(names_in_hosts_file(hosts, [192, 0, 2, 1].into()), ["a", "a.test", "e"]);
    }
}
