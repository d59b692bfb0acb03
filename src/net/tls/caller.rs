//! Checks that a peer's certificate is for the address that the peer connects from.
//!
//! As in etcd, one of these is enough: the certificate has no names; it has the address; one of
//! its names resolves to the address; or a reverse lookup of the address gives one of its names.
//! Only the reverse lookup can match a wildcard.

use std::net::IpAddr;

use futures::{FutureExt as _, StreamExt as _, stream};

use super::names::CertificateNames;
use super::options::{BadTls, ReverseLookup};

/// The maximum number of concurrent DNS lookups for one connection. Lookups run concurrently so
/// that one slow name does not use up the handshake timeout.
const CONCURRENT_LOOKUPS_MAX: usize = 4;

/// Checks that a peer's certificate is valid for the IP address that the peer connects from:
/// directly, or through a forward or reverse DNS lookup.
pub(super) async fn check_peer_address(
    names: &CertificateNames,
    address: IpAddr,
    reverse: ReverseLookup,
) -> Result<(), BadTls> {
    let address = address.to_canonical();
    let CertificateNames { hosts, addresses, .. } = names;
    // A certificate without addresses and host names is not tied to any address.
    if addresses.contains(&address) || (addresses.is_empty() && hosts.is_empty()) {
        return Ok(());
    }
    if hosts.is_empty() {
        return Err(BadTls(names.mismatch_message(&address.to_string())));
    }

    let mut lookups = vec![check_reverse_lookup(hosts, address, reverse).boxed()];
    // A wildcard cannot be resolved, so only the reverse lookup can match it.
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        lookups.push(check_host_resolves_to(host, address).boxed());
    }

    let mut results = stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS_MAX).boxed();
    let mut reasons = Vec::new();
    while let Some(result) = results.next().await {
        match result {
            Ok(()) => return Ok(()),
            Err(reason) => reasons.push(reason),
        }
    }

    let reasons = reasons.join("; ");
    Err(BadTls(format!("tls: \"{address}\" does not match any of DNSNames {hosts:?} ({reasons})")))
}

async fn check_reverse_lookup(
    hosts: &[String],
    address: IpAddr,
    reverse: ReverseLookup,
) -> Result<(), String> {
    let found = reverse(address).await;
    let found = found.map_err(|why| format!("reverse lookup of {address}: {why}"))?;
    if found.iter().any(|name| hosts.iter().any(|host| host_pattern_matches(host, name))) {
        return Ok(());
    }
    Err(format!("reverse lookup of {address} gives {found:?}"))
}

async fn check_host_resolves_to(host: &str, address: IpAddr) -> Result<(), String> {
    let found = tokio::net::lookup_host((host, 0)).await;
    let mut found = found.map_err(|why| format!("lookup of {host}: {why}"))?;
    if found.any(|found| found.ip().to_canonical() == address) {
        return Ok(());
    }
    Err(format!("{host} has another address"))
}

/// Whether `host`, from the certificate, matches `name`, from the reverse lookup. As in etcd, a
/// wildcard matches any number of labels here, and case matters.
fn host_pattern_matches(host: &str, name: &str) -> bool {
    match host.strip_prefix('*').filter(|suffix| suffix.starts_with('.')) {
        Some(suffix) => name.ends_with(suffix),
        None => name == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_the_names_below_its_domain() {
        assert!(
            host_pattern_matches("*.peers.test", "a.peers.test")
                && host_pattern_matches("*.test", "a.peers.test")
        );
        for name in ["peers.test", "a.other-peers.test", "a.peers.test.example"] {
            assert!(!host_pattern_matches("*.peers.test", name), "{name}");
        }
        assert!(
            host_pattern_matches("a.test", "a.test") && !host_pattern_matches("*a.test", "ba.test")
        );
    }

    /// The host names here are numeric or wildcards, so no query reaches a name server.
    #[tokio::test]
    async fn a_peer_needs_one_name_or_address_that_fits() {
        let reverse: ReverseLookup = |_| Box::pin(async { Ok(vec!["a.example".to_owned()]) });
        let cases = [
            ("", "", true),
            ("", "127.0.0.1", true),
            ("", "127.0.0.2", false),
            ("*.test", "127.0.0.1", true),
            ("*.test", "", false),
            ("*.example", "", true),
            ("127.0.0.2", "", false),
            ("127.0.0.2 127.0.0.1", "127.0.0.2", true),
        ];
        for (hosts, address, expected) in cases {
            let names = CertificateNames {
                hosts: hosts.split_whitespace().map(str::to_owned).collect(),
                addresses: address.parse().into_iter().collect(),
                ..CertificateNames::default()
            };
            let verdict =
                check_peer_address(&names, "::ffff:127.0.0.1".parse().unwrap(), reverse).await;
            assert_eq!(verdict.is_ok(), expected, "{names:?}");
        }
    }
}
