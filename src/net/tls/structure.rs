//! Checks the encoding of certificates and revocation lists by the rules of Go's `crypto/x509`.
//!
//! `x509-parser` accepts BER, and leaves out what it cannot read: a name constraint or a revoked
//! serial number would then not count. So those two are also read here.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::der::{Der, GENERALIZED_TIME, INTEGER, OCTET_STRING, OID, SEQUENCE, SET, UTC_TIME};
use super::syntax::{is_base, mailbox, uri_host};

/// The DER tags of the alternative name types that name constraints are enforced for.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;
const CONSTRUCTED: u8 = 0x20;

/// The tags of the UTF8, Numeric, Printable, T61, IA5 and BMP strings.
const STRING_TAGS: [u8; 6] = [0x0c, 0x12, 0x13, 0x14, 0x16, 0x1e];

const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];

/// The name constraints of a CA.
#[derive(Debug)]
pub(super) struct Constraints<'a> {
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
pub(super) fn count_extensions(certificate: &[u8]) -> Option<usize> {
    let mut outer = Der(certificate).read(SEQUENCE)?;
    let mut signed = outer.read(SEQUENCE)?;
    algorithm(&mut outer)?;
    outer.bits()?;
    if signed.has(0xa0) {
        signed.read(0xa0)?.number(INTEGER)?;
    }
    signed.integer(INTEGER)?;
    algorithm(&mut signed)?;
    name(&mut signed)?;
    let mut validity = signed.read(SEQUENCE)?;
    validity.time().and(validity.time())?;
    name(&mut signed)?;
    let mut key = signed.read(SEQUENCE)?;
    algorithm(&mut key)?;
    key.bits()?;
    // The unique ids of the issuer and the subject.
    signed.optional(0x81).and(signed.optional(0x82))?;
    if !signed.has(0xa3) {
        return Some(0);
    }
    Some(signed.read(0xa3)?.read(SEQUENCE)?.all(extension)?.len())
}

/// Returns the revoked serial numbers of a DER revocation list (CRL) of version 2; `None` if it is
/// malformed.
pub(super) fn revoked_serials(list: &[u8]) -> Option<Vec<&[u8]>> {
    let mut signed = Der(list).read(SEQUENCE)?.read(SEQUENCE)?;
    signed.number(INTEGER)?;
    algorithm(&mut signed)?;
    name(&mut signed)?;
    signed.time()?;
    if signed.has(UTC_TIME) || signed.has(GENERALIZED_TIME) {
        signed.time()?;
    }
    signed.optional(SEQUENCE)?.all(|entries| {
        let mut entry = entries.read(SEQUENCE)?;
        let serial = entry.integer(INTEGER)?;
        entry.time()?;
        entry.optional(SEQUENCE)?.all(extension).map(|_| serial)
    })
}

fn algorithm(input: &mut Der<'_>) -> Option<()> {
    let mut fields = input.read(SEQUENCE)?;
    fields.oid()?;
    if fields.0.is_empty() { Some(()) } else { fields.any().map(drop) }
}

fn name(input: &mut Der<'_>) -> Option<()> {
    let attribute = |set: &mut Der<'_>| {
        let mut attribute = set.read(SEQUENCE)?;
        attribute.oid()?;
        STRING_TAGS.contains(&attribute.any()?.0).then_some(())
    };
    input.read(SEQUENCE)?.all(|sets| sets.read(SET)?.all(attribute)).map(drop)
}

fn extension(input: &mut Der<'_>) -> Option<()> {
    let mut fields = input.read(SEQUENCE)?;
    fields.oid()?;
    fields.flag()?;
    fields.read(OCTET_STRING).map(drop)
}

/// Checks an extension's value, if Go parses extensions with this OID. `None` means malformed.
pub(super) fn check_extension(oid: &[u8], is_critical: bool, value: &[u8]) -> Option<()> {
    let mut value = Der(value);
    match oid {
        // The key identifiers of the subject and the issuer.
        [0x55, 0x1d, 14 | 35] | AUTHORITY_INFO_ACCESS if is_critical => None,
        [0x55, 0x1d, 14] => value.read(OCTET_STRING).map(drop),
        [0x55, 0x1d, 35] => value.read(SEQUENCE)?.optional(0x80).map(drop),
        [0x55, 0x1d, 15] => value.bits().map(drop),
        [0x55, 0x1d, 17] => value.read(SEQUENCE)?.all(alternative_name).map(drop),
        [0x55, 0x1d, 19] => basic_constraints(value.read(SEQUENCE)?),
        [0x55, 0x1d, 30] => name_constraints(value.0).map(drop),
        [0x55, 0x1d, 31] => value.read(SEQUENCE)?.all(distribution_point).map(drop),
        [0x55, 0x1d, 32] => {
            let policies = value.read(SEQUENCE)?.all(|list| list.read(SEQUENCE)?.long_oid())?;
            (BTreeSet::from_iter(&policies).len() == policies.len()).then_some(())
        }
        [0x55, 0x1d, 33] => value.read(SEQUENCE)?.all(policy_mapping).map(drop),
        [0x55, 0x1d, 36] => policy_constraints(value.read(SEQUENCE)?),
        [0x55, 0x1d, 37] => value.read(SEQUENCE)?.all(Der::oid).map(drop),
        [0x55, 0x1d, 54] => value.number(INTEGER).map(drop),
        AUTHORITY_INFO_ACCESS => value.read(SEQUENCE)?.all(access_description).map(drop),
        _ => Some(()),
    }
}

fn ascii(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

fn alternative_name(names: &mut Der<'_>) -> Option<()> {
    let (tag, Der(name)) = names.any()?;
    match tag {
        EMAIL | DNS => ascii(name).map(drop),
        URI => uri_host(ascii(name)?).map(drop),
        ADDRESS => [4, 16].contains(&name.len()).then_some(()),
        // Go skips a name with a constructed tag, but `x509-parser` would accept it.
        _ => (![EMAIL, DNS, URI, ADDRESS].contains(&(tag & !CONSTRUCTED))).then_some(()),
    }
}

fn basic_constraints(mut fields: Der<'_>) -> Option<()> {
    fields.flag()?;
    let has_length = fields.has(INTEGER);
    (fields.0.is_empty() || has_length && fields.number(INTEGER)? >= 0).then_some(())
}

fn distribution_point(points: &mut Der<'_>) -> Option<()> {
    let mut point = points.read(SEQUENCE)?;
    if point.has(0xa0) {
        let mut names = point.read(0xa0)?.read(0xa0)?;
        while names.has(URI) {
            names.read(URI)?;
        }
    }
    Some(())
}

fn policy_mapping(mappings: &mut Der<'_>) -> Option<()> {
    let mut pair = mappings.read(SEQUENCE)?;
    pair.read(OID).and(pair.read(OID)).map(drop)
}

fn policy_constraints(mut fields: Der<'_>) -> Option<()> {
    for tag in [0x80, 0x81] {
        if fields.has(tag) {
            fields.number(tag)?;
        }
    }
    Some(())
}

fn access_description(list: &mut Der<'_>) -> Option<()> {
    let mut description = list.read(SEQUENCE)?;
    description.oid()?;
    description.optional(URI).map(drop)
}

/// Parses the value of the name constraints extension; `None` if it is malformed.
pub(super) fn name_constraints(value: &[u8]) -> Option<Constraints<'_>> {
    let mut value = Der(value);
    let mut lists = value.read(SEQUENCE)?;
    let (permitted, excluded) =
        (lists.optional(0xa0)?.all(base)?, lists.optional(0xa1)?.all(base)?);
    let is_whole = value.0.is_empty() && lists.0.is_empty();
    (is_whole && permitted.len() + excluded.len() > 0)
        .then_some(Constraints { permitted, excluded })
}

fn base<'a>(subtrees: &mut Der<'a>) -> Option<NameConstraint<'a>> {
    let (tag, Der(base)) = subtrees.read(SEQUENCE)?.any()?;
    let is_email = |it: &&str| if it.contains('@') { mailbox(it).is_some() } else { is_base(it) };
    match tag {
        DNS => ascii(base).filter(|it| is_base(it)).map(NameConstraint::Dns),
        EMAIL => ascii(base).filter(is_email).map(NameConstraint::Email),
        URI => ascii(base)
            .filter(|it| is_base(it) && it.parse::<IpAddr>().is_err())
            .map(NameConstraint::Uri),
        ADDRESS => {
            let (network, mask) = base.split_at(base.len() / 2);
            let bits = mask.iter().flat_map(|byte| (0..8).map(move |at| (byte << at) & 0x80));
            let is_prefix = bits.skip_while(|bit| *bit != 0).all(|bit| bit == 0);
            ([8, 32].contains(&base.len()) && is_prefix)
                .then_some(NameConstraint::Network(network, mask))
        }
        _ => Some(NameConstraint::Other),
    }
}
