//! Checks the name constraints of a chain (RFC 5280 §4.2.1.10).
//!
//! As in etcd, a constraint applies to the DNS names, addresses, email addresses and URIs among
//! the alternative names of all certificates below its CA, and not to their subjects.

use std::net::{IpAddr, Ipv6Addr};

use x509_parser::extensions::GeneralName;

use super::structure::{CaNameConstraints, NameConstraint};
use super::syntax::{is_valid_domain, split_email_address, uri_host};
use super::x509::Certificate;

/// Checks the X.509 name constraints of a certificate chain, which begins with the leaf. The error
/// identifies the first name that a CA does not permit.
pub(super) fn check_name_constraints(chain: &[&Certificate<'_>]) -> Result<(), String> {
    for (depth, issuer) in chain.iter().enumerate() {
        let Some(constraints) = issuer.name_constraints() else { continue };
        let mut names = chain[..depth].iter().flat_map(|below| below.alternative_names());
        if let Some(name) = names.find(|name| !constraints_permit(&constraints, name)) {
            let name = name.to_string();
            return Err(format!(
                "{name:?} is outside the constraints of {}",
                issuer.quoted_subject()
            ));
        }
    }
    Ok(())
}

/// Whether a CA's name constraints allow `name`.
fn constraints_permit(constraints: &CaNameConstraints<'_>, name: &GeneralName<'_>) -> bool {
    let domain = match name {
        GeneralName::DNSName(host) => Some(*host),
        GeneralName::RFC822Name(address) => split_email_address(address).map(|(_, domain)| domain),
        GeneralName::URI(uri) => uri_host_name(uri),
        // Other kinds of name, such as an IP address, have no domain to check.
        _ => Some(""),
    };
    let Some(domain) = domain.filter(|domain| is_valid_domain(domain)) else { return false };

    let results = |bases: &[NameConstraint<'_>], is_exclusion: bool| -> Vec<bool> {
        bases
            .iter()
            .filter_map(|base| constraint_covers(*base, name, domain, is_exclusion))
            .collect()
    };

    // A CA that permits no name of this kind does not restrict the kind.
    let permitted = results(&constraints.permitted, false);
    let excluded = results(&constraints.excluded, true);
    (permitted.is_empty() || permitted.contains(&true)) && !excluded.contains(&true)
}

/// Whether the constraint `base` covers `name`, whose domain part is `domain`; `None` if the
/// constraint is for another kind of name.
fn constraint_covers(
    base: NameConstraint<'_>,
    name: &GeneralName<'_>,
    domain: &str,
    is_exclusion: bool,
) -> Option<bool> {
    Some(match (base, name) {
        (NameConstraint::Network(network, mask), GeneralName::IPAddress(address)) => {
            network.len() == address.len()
                && (is_exclusion || is_ipv4_mapped(network) == is_ipv4_mapped(address))
                && (0..address.len()).all(|i| (address[i] ^ network[i]) & mask[i] == 0)
        }
        (NameConstraint::Email(base), GeneralName::RFC822Name(address)) if base.contains('@') => {
            let both = split_email_address(base).zip(split_email_address(address));
            both.is_some_and(|((base_user, base_domain), (user, domain))| {
                base_user == user && base_domain.eq_ignore_ascii_case(domain)
            })
        }
        (NameConstraint::Dns(base), GeneralName::DNSName(_))
        | (NameConstraint::Email(base), GeneralName::RFC822Name(_))
        | (NameConstraint::Uri(base), GeneralName::URI(_)) => {
            let base = base.to_ascii_lowercase();
            let domain = domain.to_ascii_lowercase();
            let parent = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_owned());
            // A wildcard is excluded if it can stand for an excluded name.
            let may_match = domain.starts_with('*') && parent(&domain) == parent(&base);
            is_within_domain(&domain, &base) || (is_exclusion && may_match)
        }
        _ => return None,
    })
}

/// Whether an address is an IPv4-mapped IPv6 address, which no IPv6 network constraint permits.
fn is_ipv4_mapped(address: &[u8]) -> bool {
    <[u8; 16]>::try_from(address).is_ok_and(|it| Ipv6Addr::from(it).to_ipv4_mapped().is_some())
}

/// Whether `domain` is `base` or a subdomain of it. If `base` starts with a dot, only subdomains
/// match.
fn is_within_domain(domain: &str, base: &str) -> bool {
    domain.strip_suffix(base).is_some_and(|rest| {
        rest.is_empty() || rest.ends_with('.') || base.is_empty() || base.starts_with('.')
    })
}

/// Returns a URI's host name; `None` for an IP address or no host, which cannot be checked.
fn uri_host_name(uri: &str) -> Option<&str> {
    let host = uri_host(uri)?;
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    let is_plain = !host.is_empty() && !host.contains(['[', ']', '%', ':']);
    (is_plain && host.parse::<IpAddr>().is_err()).then_some(host)
}

#[cfg(test)]
mod tests;
