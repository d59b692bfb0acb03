//! Checks the name constraints of a chain (RFC 5280 §4.2.1.10).
//!
//! As in etcd, a constraint applies to the DNS names, addresses, email addresses and URIs among
//! the alternative names of all certificates below its CA, and not to their subjects.

use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints, ParsedExtension};

use super::x509::Certificate;

/// Checks a chain, which begins with the leaf. The error names what is not permitted.
pub(super) fn check(chain: &[&Certificate<'_>]) -> Result<(), String> {
    for (depth, issuer) in chain.iter().enumerate() {
        for extension in issuer.extensions() {
            let ParsedExtension::NameConstraints(constraints) = extension else { continue };
            let mut names = chain[..depth].iter().flat_map(|below| below.alternative_names());
            if let Some(name) = names.find(|name| !permits(constraints, name)) {
                let name = name.to_string();
                return Err(format!("{name:?} is outside the constraints of {}", issuer.name()));
            }
        }
    }
    Ok(())
}

fn permits(constraints: &NameConstraints<'_>, name: &GeneralName<'_>) -> bool {
    let domain = match name {
        GeneralName::DNSName(host) => Some(*host),
        GeneralName::RFC822Name(mailbox) => mailbox.split_once('@').map(|(_, domain)| domain),
        GeneralName::URI(uri) => host_of(uri),
        _ => Some(""),
    };
    let Some(domain) = domain.filter(|domain| is_domain(domain)) else { return false };
    let results = |list: Option<&[GeneralSubtree<'_>]>, is_exclusion: bool| -> Vec<bool> {
        let bases = list.unwrap_or_default().iter().map(|subtree| &subtree.base);
        bases.filter_map(|base| covers(base, name, domain, is_exclusion)).collect()
    };
    let permitted = results(constraints.permitted_subtrees.as_deref(), false);
    let excluded = results(constraints.excluded_subtrees.as_deref(), true);
    (permitted.is_empty() || permitted.contains(&true)) && !excluded.contains(&true)
}

/// Whether a constraint covers a name with this domain; `None` if it is for another kind of name.
fn covers(
    base: &GeneralName<'_>,
    name: &GeneralName<'_>,
    domain: &str,
    is_exclusion: bool,
) -> Option<bool> {
    Some(match (base, name) {
        (GeneralName::IPAddress(range), GeneralName::IPAddress(address)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            network.len() == address.len()
                && (0..address.len()).all(|i| (address[i] ^ network[i]) & mask[i] == 0)
        }
        (GeneralName::RFC822Name(base), GeneralName::RFC822Name(mailbox)) if base.contains('@') => {
            let user = |mailbox: &str| mailbox.split('@').next().map(str::to_owned);
            user(base) == user(mailbox) && base.eq_ignore_ascii_case(mailbox)
        }
        (GeneralName::DNSName(base), GeneralName::DNSName(_))
        | (GeneralName::RFC822Name(base), GeneralName::RFC822Name(_))
        | (GeneralName::URI(base), GeneralName::URI(_)) => {
            let (base, domain) = (base.to_ascii_lowercase(), domain.to_ascii_lowercase());
            let parent = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_owned());
            // A wildcard is excluded if it can stand for an excluded name.
            let may_match = domain.starts_with('*') && parent(&domain) == parent(&base);
            is_within(&domain, &base) || is_exclusion && may_match
        }
        _ => return None,
    })
}

/// Whether a domain is the base or below it. A base with a leading dot covers only those below.
fn is_within(domain: &str, base: &str) -> bool {
    domain.strip_suffix(base).is_some_and(|rest| {
        rest.is_empty() || rest.ends_with('.') || base.is_empty() || base.starts_with('.')
    })
}

fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// The host name of a URI. One with an address or without a host cannot be checked.
fn host_of(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once(':')?;
    let rest = rest.strip_prefix("//").filter(|_| !scheme.contains(['/', '?', '#']))?;
    let authority = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let host = authority.split(':').next()?;
    let is_name = !host.is_empty() && !host.contains(['[', '%']) && host.parse::<IpAddr>().is_err();
    is_name.then_some(host)
}
