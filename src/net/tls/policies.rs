//! Checks the certificate policies of a chain (RFC 5280 §6.1).
//!
//! etcd asks for no particular policy. So a chain fails only if one of its certificates requires
//! an explicit policy, and no policy holds from the CA down to the leaf. That needs only the
//! lowest level of the RFC's policy tree.

use std::collections::BTreeSet;

use x509_parser::extensions::ParsedExtension;

use super::x509::Certificate;

/// The OID 2.5.29.32.0, which stands for every policy.
const ANY_POLICY_OID: &[u8] = &[0x55, 0x1d, 0x20, 0];

type PolicyOids<'a> = BTreeSet<&'a [u8]>;

/// The policy extensions of one certificate.
#[derive(Default)]
struct PolicyExtensions<'a> {
    policies: PolicyOids<'a>,
    /// The policy mappings, as pairs of the issuer's policy and the subject's policy.
    mappings: Vec<(&'a [u8], &'a [u8])>,
    require_explicit: Option<u32>,
    inhibit_mapping: Option<u32>,
    inhibit_any: Option<u32>,
}

/// Whether a chain, ordered from the leaf to the CA, meets its certificate policy requirements.
pub(super) fn chain_meets_policies(chain: &[&Certificate<'_>]) -> bool {
    let mut expected = PolicyOids::from([ANY_POLICY_OID]);

    // The number of certificates until each restriction applies.
    let mut until_explicit = u32::MAX;
    let mut until_no_mapping = u32::MAX;
    let mut until_no_any = u32::MAX;

    // The extensions of the trusted CA do not count.
    for (depth, certificate) in chain.iter().enumerate().rev().skip(1) {
        let own = policy_extensions(certificate);
        let x509 = &certificate.x509;
        let is_self_issued = depth > 0 && x509.subject().as_raw() == x509.issuer().as_raw();

        // Keep the policies that the issuer expects (RFC 5280 §6.1.3 d).
        let mut valid = own.policies.clone();
        valid.retain(|policy| {
            *policy != ANY_POLICY_OID
                && (expected.contains(policy) || expected.contains(ANY_POLICY_OID))
        });
        if own.policies.contains(ANY_POLICY_OID) && (until_no_any > 0 || is_self_issued) {
            valid.extend(&expected);
        }

        // The leaf needs a policy only if an explicit one is required by now (§6.1.5).
        if depth == 0 {
            return !valid.is_empty() || (until_explicit > 1 && own.require_explicit != Some(0));
        }

        // The next certificate must have the mapped policies in place of their sources
        // (§6.1.4 a, b).
        let may_map = until_no_mapping > 0;
        let maps_any_policy =
            own.mappings.iter().any(|(from, to)| *from == ANY_POLICY_OID || *to == ANY_POLICY_OID);
        if may_map && maps_any_policy {
            return false;
        }
        expected = valid.clone();
        expected.retain(|policy| own.mappings.iter().all(|(from, _)| from != policy));
        let applies =
            |from: &[u8]| may_map && (valid.contains(from) || valid.contains(ANY_POLICY_OID));
        expected.extend(own.mappings.iter().filter(|(from, _)| applies(from)).map(|(_, to)| *to));

        // A self-issued certificate does not count, and a limit can only shrink (§6.1.4 h to j).
        let count_down = |left: u32, limit: Option<u32>| {
            left.saturating_sub(u32::from(!is_self_issued)).min(limit.unwrap_or(u32::MAX))
        };
        until_explicit = count_down(until_explicit, own.require_explicit);
        until_no_mapping = count_down(until_no_mapping, own.inhibit_mapping);
        until_no_any = count_down(until_no_any, own.inhibit_any);
    }
    true
}

/// Collects a certificate's policies, policy mappings and limits from its extensions.
fn policy_extensions<'a>(certificate: &'a Certificate<'_>) -> PolicyExtensions<'a> {
    let mut found = PolicyExtensions::default();
    for extension in certificate.extensions() {
        match extension {
            ParsedExtension::CertificatePolicies(list) => {
                found.policies.extend(list.iter().map(|policy| policy.policy_id.as_bytes()));
            }
            ParsedExtension::PolicyMappings(list) => {
                found.mappings.extend(list.mappings.iter().map(|pair| {
                    (pair.issuer_domain_policy.as_bytes(), pair.subject_domain_policy.as_bytes())
                }));
            }
            ParsedExtension::PolicyConstraints(limits) => {
                found.require_explicit = limits.require_explicit_policy;
                found.inhibit_mapping = limits.inhibit_policy_mapping;
            }
            ParsedExtension::InhibitAnyPolicy(limit) => found.inhibit_any = Some(limit.skip_certs),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests;
