//! Checks the encoding of certificates and revocation lists by the rules of Go's `crypto/x509`.
//!
//! `x509-parser` accepts BER, and leaves out what it cannot read: a name constraint or a revoked
//! serial number would then not count. So those two are also read here.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::der::{
    DerReader, GENERALIZED_TIME, INTEGER, OCTET_STRING, OID, SEQUENCE, SET, UTC_TIME,
};
use super::syntax::{is_valid_constraint_domain, split_email_address, uri_host};

/// The DER tags of the alternative name types that name constraints are enforced for.
const EMAIL_NAME_TAG: u8 = 0x81;
const DNS_NAME_TAG: u8 = 0x82;
const URI_NAME_TAG: u8 = 0x86;
const IP_ADDRESS_TAG: u8 = 0x87;
const CONSTRUCTED_TAG_BIT: u8 = 0x20;

/// The tags of the UTF8, Numeric, Printable, T61, IA5 and BMP strings.
const STRING_TAGS: [u8; 6] = [0x0c, 0x12, 0x13, 0x14, 0x16, 0x1e];

const AUTHORITY_INFO_ACCESS_OID: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];

/// The name constraints of a CA.
#[derive(Debug)]
pub(super) struct CaNameConstraints<'a> {
    pub(super) permitted: Vec<NameConstraint<'a>>,
    pub(super) excluded: Vec<NameConstraint<'a>>,
}

/// One name constraint: the base of a permitted or excluded subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameConstraint<'a> {
    Dns(&'a str),
    Email(&'a str),
    Uri(&'a str),
    /// A network and its mask.
    Network(&'a [u8], &'a [u8]),
    /// A name type for which constraints are not enforced.
    Other,
}

/// Checks that a certificate is strict DER, and returns the number of its extensions; `None` if it
/// is malformed.
pub(super) fn check_and_count_extensions(certificate: &[u8]) -> Option<usize> {
    let mut outer = DerReader(certificate).read(SEQUENCE)?;
    let mut signed = outer.read(SEQUENCE)?;
    check_algorithm_id(&mut outer)?;
    outer.read_bit_string()?;

    // The signed fields follow in the order of RFC 5280 §4.1: version, serial number,
    // algorithm, issuer, validity, subject and key.
    if signed.next_has_tag(0xa0) {
        signed.read(0xa0)?.read_i64(INTEGER)?;
    }
    signed.read_integer_bytes(INTEGER)?;
    check_algorithm_id(&mut signed)?;
    check_distinguished_name(&mut signed)?;
    let mut validity = signed.read(SEQUENCE)?;
    validity.skip_valid_time().and(validity.skip_valid_time())?;
    check_distinguished_name(&mut signed)?;
    let mut key = signed.read(SEQUENCE)?;
    check_algorithm_id(&mut key)?;
    key.read_bit_string()?;

    // The unique ids of the issuer and the subject.
    signed.read_optional(0x81).and(signed.read_optional(0x82))?;

    // The tag `0xa3` holds the extensions.
    if !signed.next_has_tag(0xa3) {
        return Some(0);
    }
    Some(signed.read(0xa3)?.read(SEQUENCE)?.read_all(check_extension_envelope)?.len())
}

/// The parts of a revocation list (CRL) that kat uses.
pub(super) struct RevocationList<'a> {
    /// The content of the issuer's name.
    pub(super) issuer: &'a [u8],
    pub(super) serials: Vec<&'a [u8]>,
}

/// Parses a DER revocation list of any version; `None` if it is malformed.
pub(super) fn parse_revocation_list(list: &[u8]) -> Option<RevocationList<'_>> {
    let mut signed = DerReader(list).read(SEQUENCE)?.read(SEQUENCE)?;
    // The fields follow in the order of RFC 5280 §5.1: version, algorithm, issuer, the times of
    // this and the next update, and the revoked certificates.
    signed.read_optional(INTEGER)?;
    check_algorithm_id(&mut signed)?;
    let DerReader(issuer) = signed.read(SEQUENCE)?;
    signed.skip_valid_time()?;
    if signed.next_has_tag(UTC_TIME) || signed.next_has_tag(GENERALIZED_TIME) {
        signed.skip_valid_time()?;
    }

    let serials = signed.read_optional(SEQUENCE)?.read_all(|entries| {
        let mut entry = entries.read(SEQUENCE)?;
        let serial = entry.read_integer_bytes(INTEGER)?;
        entry.skip_valid_time()?;
        entry.read_optional(SEQUENCE)?.read_all(check_extension_envelope).map(|_| serial)
    })?;

    // Only extensions may follow. Anything else may be entries with a damaged tag.
    signed.read_optional(0xa0)?;
    signed.0.is_empty().then_some(RevocationList { issuer, serials })
}

fn check_algorithm_id(input: &mut DerReader<'_>) -> Option<()> {
    let mut fields = input.read(SEQUENCE)?;
    fields.read_oid()?;
    if fields.0.is_empty() { Some(()) } else { fields.read_any_element().map(drop) }
}

fn check_distinguished_name(input: &mut DerReader<'_>) -> Option<()> {
    let attribute = |set: &mut DerReader<'_>| {
        let mut attribute = set.read(SEQUENCE)?;
        attribute.read_oid()?;
        STRING_TAGS.contains(&attribute.read_any_element()?.0).then_some(())
    };
    input.read(SEQUENCE)?.read_all(|sets| sets.read(SET)?.read_all(attribute)).map(drop)
}

fn check_extension_envelope(input: &mut DerReader<'_>) -> Option<()> {
    let mut fields = input.read(SEQUENCE)?;
    fields.read_oid()?;
    fields.read_optional_bool()?;
    fields.read(OCTET_STRING).map(drop)
}

/// Checks an extension's value, if Go parses extensions with this OID. `None` means malformed.
pub(super) fn check_extension_value(oid: &[u8], is_critical: bool, value: &[u8]) -> Option<()> {
    let mut value = DerReader(value);
    match oid {
        // The key identifiers of the subject and the issuer.
        [0x55, 0x1d, 14 | 35] | AUTHORITY_INFO_ACCESS_OID if is_critical => None,
        [0x55, 0x1d, 14] => value.read(OCTET_STRING).map(drop),
        [0x55, 0x1d, 35] => value.read(SEQUENCE)?.read_optional(0x80).map(drop),
        // Key usage.
        [0x55, 0x1d, 15] => value.read_bit_string().map(drop),
        [0x55, 0x1d, 17] => value.read(SEQUENCE)?.read_all(check_alternative_name).map(drop),
        [0x55, 0x1d, 19] => check_basic_constraints(value.read(SEQUENCE)?),
        [0x55, 0x1d, 30] => parse_name_constraints(value.0).map(drop),
        [0x55, 0x1d, 31] => value.read(SEQUENCE)?.read_all(check_distribution_point).map(drop),
        // Certificate policies, of which none may repeat.
        [0x55, 0x1d, 32] => {
            let policies =
                value.read(SEQUENCE)?.read_all(|list| list.read(SEQUENCE)?.read_unbounded_oid())?;
            (BTreeSet::from_iter(&policies).len() == policies.len()).then_some(())
        }
        [0x55, 0x1d, 33] => value.read(SEQUENCE)?.read_all(check_policy_mapping).map(drop),
        [0x55, 0x1d, 36] => check_policy_constraints(value.read(SEQUENCE)?),
        // Extended key usage.
        [0x55, 0x1d, 37] => value.read(SEQUENCE)?.read_all(DerReader::read_oid).map(drop),
        // Inhibit anyPolicy.
        [0x55, 0x1d, 54] => value.read_i64(INTEGER).map(drop),
        AUTHORITY_INFO_ACCESS_OID => {
            value.read(SEQUENCE)?.read_all(check_access_description).map(drop)
        }
        _ => Some(()),
    }
}

fn as_ascii(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

fn check_alternative_name(names: &mut DerReader<'_>) -> Option<()> {
    let (tag, DerReader(name)) = names.read_any_element()?;
    match tag {
        EMAIL_NAME_TAG | DNS_NAME_TAG => as_ascii(name).map(drop),
        URI_NAME_TAG => uri_host(as_ascii(name)?).map(drop),
        IP_ADDRESS_TAG => [4, 16].contains(&name.len()).then_some(()),
        // Go skips a name with a constructed tag, but `x509-parser` would accept it.
        _ => {
            let checked_tags = [EMAIL_NAME_TAG, DNS_NAME_TAG, URI_NAME_TAG, IP_ADDRESS_TAG];
            if checked_tags.contains(&(tag & !CONSTRUCTED_TAG_BIT)) { None } else { Some(()) }
        }
    }
}

fn check_basic_constraints(mut fields: DerReader<'_>) -> Option<()> {
    fields.read_optional_bool()?;
    if fields.0.is_empty() {
        return Some(());
    }
    let path_length = fields.read_i64(INTEGER)?;
    (path_length >= 0).then_some(())
}

fn check_distribution_point(points: &mut DerReader<'_>) -> Option<()> {
    let mut point = points.read(SEQUENCE)?;
    if point.next_has_tag(0xa0) {
        let mut names = point.read(0xa0)?.read(0xa0)?;
        while names.next_has_tag(URI_NAME_TAG) {
            names.read(URI_NAME_TAG)?;
        }
    }
    Some(())
}

fn check_policy_mapping(mappings: &mut DerReader<'_>) -> Option<()> {
    let mut pair = mappings.read(SEQUENCE)?;
    pair.read(OID).and(pair.read(OID)).map(drop)
}

fn check_policy_constraints(mut fields: DerReader<'_>) -> Option<()> {
    for tag in [0x80, 0x81] {
        if fields.next_has_tag(tag) {
            fields.read_i64(tag)?;
        }
    }
    Some(())
}

fn check_access_description(list: &mut DerReader<'_>) -> Option<()> {
    let mut description = list.read(SEQUENCE)?;
    description.read_oid()?;
    description.read_optional(URI_NAME_TAG).map(drop)
}

/// Parses the value of the name constraints extension; `None` if it is malformed.
pub(super) fn parse_name_constraints(value: &[u8]) -> Option<CaNameConstraints<'_>> {
    let mut value = DerReader(value);
    let mut lists = value.read(SEQUENCE)?;
    let permitted = lists.read_optional(0xa0)?.read_all(read_name_constraint)?;
    let excluded = lists.read_optional(0xa1)?.read_all(read_name_constraint)?;
    let is_whole = value.0.is_empty() && lists.0.is_empty();
    (is_whole && permitted.len() + excluded.len() > 0)
        .then_some(CaNameConstraints { permitted, excluded })
}

/// Reads one subtree of a name constraints extension; `None` if it is malformed.
fn read_name_constraint<'a>(subtrees: &mut DerReader<'a>) -> Option<NameConstraint<'a>> {
    let (tag, DerReader(base)) = subtrees.read(SEQUENCE)?.read_any_element()?;
    let is_email = |text: &&str| {
        if text.contains('@') {
            split_email_address(text).is_some()
        } else {
            is_valid_constraint_domain(text)
        }
    };

    match tag {
        DNS_NAME_TAG => as_ascii(base)
            .filter(|domain| is_valid_constraint_domain(domain))
            .map(NameConstraint::Dns),
        EMAIL_NAME_TAG => as_ascii(base).filter(is_email).map(NameConstraint::Email),
        URI_NAME_TAG => as_ascii(base)
            .filter(|host| is_valid_constraint_domain(host) && host.parse::<IpAddr>().is_err())
            .map(NameConstraint::Uri),
        IP_ADDRESS_TAG => {
            // The value is an IPv4 or IPv6 address and its mask, whose ones must precede its zeros.
            let (network, mask) = base.split_at(base.len() / 2);
            let bits = mask.iter().flat_map(|byte| (0..8).map(move |at| (byte << at) & 0x80));
            let is_prefix = bits.skip_while(|bit| *bit != 0).all(|bit| bit == 0);
            ([8, 32].contains(&base.len()) && is_prefix)
                .then_some(NameConstraint::Network(network, mask))
        }
        _ => Some(NameConstraint::Other),
    }
}

#[cfg(test)]
mod tests;
