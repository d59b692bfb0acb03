//! [`Certificate`]: an X.509 certificate that etcd would parse.
//!
//! `x509-parser` reads more than Go's `crypto/x509` does, so [`Certificate::parse`] adds Go's
//! checks: of the serial number, the names, the public key and the extensions.
//! `structure.rs` has those of the encoding.

use std::collections::BTreeSet;

use x509_parser::asn1_rs::Any;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

use super::names::decode_attribute;
use super::signature::PublicKey;
use super::structure::{self, CaNameConstraints, NameConstraint};

/// The X.509 extensions that chain verification enforces, each as the last number N of its OID
/// `2.5.29.N`: key usage, alternative names, basic constraints, name constraints, policies, policy
/// mappings, policy constraints, extended key usage, inhibit anyPolicy.
const ENFORCED_EXTENSION_ARCS: &[u8] = &[15, 17, 19, 30, 32, 33, 36, 37, 54];

const NAME_CONSTRAINTS_OID: &[u8] = &[0x55, 0x1d, 30];

/// A parsed certificate.
pub(super) struct Certificate<'a> {
    pub(super) x509: X509Certificate<'a>,
    /// The public key; `None` for a key type that kat cannot verify signatures with.
    pub(super) key: Option<PublicKey>,
}

impl<'a> Certificate<'a> {
    /// Parses and validates a DER certificate by Go's rules. The error has etcd's wording.
    pub(super) fn parse(der: &'a [u8]) -> Result<Certificate<'a>, String> {
        let x509 = match X509Certificate::from_der(der) {
            Ok(([], x509)) if has_strict_outer_tags(der, x509.tbs_certificate.as_ref()) => x509,
            Ok(([_, ..], _)) => return Err("x509: trailing data".to_owned()),
            Ok(_) | Err(_) => return Err("x509: malformed certificate".to_owned()),
        };

        // `x509-parser` accepts BER and leaves out what it cannot read, so the strict parser
        // must find as many extensions.
        check_certificate_fields(&x509).map_err(|why| format!("x509: {why}"))?;
        if structure::check_and_count_extensions(der) != Some(x509.extensions().len()) {
            return Err("x509: malformed certificate".to_owned());
        }

        let mut seen = BTreeSet::new();
        for extension in x509.extensions() {
            let is_repeated = !seen.insert(extension.oid.as_bytes());
            let checked = if is_repeated { Err("is repeated") } else { check_extension(extension) };
            checked.map_err(|why| format!("x509: extension {} {why}", extension.oid))?;
        }

        let key = PublicKey::parse(x509.public_key()).map_err(|why| format!("x509: {why}"))?;
        Ok(Certificate { x509, key })
    }

    /// The subject, quoted for a message.
    pub(super) fn quoted_subject(&self) -> String {
        format!("{:?}", self.x509.subject().to_string())
    }

    /// Returns the certificate's X.509 extensions in parsed form.
    pub(super) fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.x509.extensions().iter().map(X509Extension::parsed_extension)
    }

    /// The subject's alternative names.
    pub(super) fn alternative_names(&self) -> &[GeneralName<'a>] {
        let names = self.extensions().find_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names[..]),
            _ => None,
        });
        names.unwrap_or_default()
    }

    /// Returns the names that this CA may or may not certify; `None` without a name constraints
    /// extension.
    pub(super) fn name_constraints(&self) -> Option<CaNameConstraints<'a>> {
        let found = self
            .x509
            .extensions()
            .iter()
            .find(|extension| extension.oid.as_bytes() == NAME_CONSTRAINTS_OID);
        structure::parse_name_constraints(found?.value)
    }

    /// Whether `other` has the same subject, alternative names and key, as after cross-signing.
    pub(super) fn has_same_names_and_key(&self, other: &Certificate<'a>) -> bool {
        self.x509.subject().as_raw() == other.x509.subject().as_raw()
            && self.x509.public_key().raw == other.x509.public_key().raw
            && self.alternative_names() == other.alternative_names()
    }

    /// Whether the basic constraints say that this is a CA.
    pub(super) fn is_ca(&self) -> bool {
        self.x509.is_ca()
    }

    /// Checks that this certificate is a CA that may sign certificates. An X.509 version 1
    /// certificate has no CA flag, and is allowed to sign.
    pub(super) fn check_may_sign(&self) -> Result<(), &'static str> {
        if self.x509.version() == X509Version::V3 && !self.is_ca() {
            return Err("it lacks basicConstraints=CA:TRUE");
        }
        match self.x509.key_usage().ok().flatten().map(|usage| usage.value) {
            Some(usage) if usage.flags != 0 && !usage.key_cert_sign() => {
                Err("its key usage lacks keyCertSign")
            }
            _ => Ok(()),
        }
    }

    /// Whether the path length constraint allows `count` intermediates below this certificate.
    pub(super) fn allows_intermediates(&self, count: usize) -> bool {
        let constraints = self.x509.basic_constraints().ok().flatten();
        let max = constraints.and_then(|found| found.value.path_len_constraint);
        max.is_none_or(|max| usize::try_from(max).is_ok_and(|max| count <= max))
    }

    /// Returns the OID of the first critical extension that kat does not handle, if any.
    pub(super) fn unhandled_critical_extension(&self) -> Option<String> {
        let mut extensions = self.x509.extensions().iter();
        let unhandled =
            extensions.find(|extension| extension.critical && !is_handled_extension(extension))?;
        Some(unhandled.oid.to_string())
    }
}

/// Whether the DER tags outside a certificate's signed part are exactly the expected ones.
/// `x509-parser` ignores their tag class, so the owner of a certificate could otherwise change its
/// bytes and keep it valid.
fn has_strict_outer_tags(der: &[u8], signed: &[u8]) -> bool {
    let rest = Any::from_der(der).ok().and_then(|(_, outer)| outer.data.strip_prefix(signed));
    let Some(rest) = rest else { return false };
    let Ok((signature, _)) = Any::from_der(rest) else { return false };
    let algorithm = &rest[..rest.len() - signature.len()];
    // A SEQUENCE that ends with a BIT STRING; the signed part repeats the algorithm.
    der.starts_with(&[0x30])
        && signature.starts_with(&[0x03])
        && signed.windows(algorithm.len()).any(|window| window == algorithm)
}

/// Checks a certificate's version, serial number, signature fields and names.
fn check_certificate_fields(x509: &X509Certificate<'_>) -> Result<(), &'static str> {
    let version = x509.version();
    let has_stray_extensions = version != X509Version::V3 && !x509.extensions().is_empty();
    if version.0 > X509Version::V3.0 || has_stray_extensions {
        return Err("invalid version");
    }
    // The highest bit of a DER integer is its sign.
    if x509.raw_serial().first().is_some_and(|first| first & 0x80 != 0) {
        return Err("negative serial number");
    }
    if x509.signature_algorithm != x509.tbs_certificate.signature {
        return Err("inner and outer signature algorithm identifiers don't match");
    }
    if x509.signature_value.unused_bits != 0 {
        return Err("malformed signature");
    }
    let mut attributes = x509.subject().iter_attributes().chain(x509.issuer().iter_attributes());
    if attributes.any(|attribute| decode_attribute(attribute.attr_value()).is_none()) {
        return Err("invalid RDNSequence: invalid attribute value");
    }
    Ok(())
}

/// Checks that an extension is well formed, and is not critical where that is forbidden.
fn check_extension(extension: &X509Extension<'_>) -> Result<(), &'static str> {
    let is_malformed = match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => is_enforced_extension(extension),
        ParsedExtension::AuthorityKeyIdentifier(_)
        | ParsedExtension::SubjectKeyIdentifier(_)
        | ParsedExtension::AuthorityInfoAccess(_)
            if extension.critical =>
        {
            return Err("is incorrectly marked critical");
        }
        _ => false,
    };

    let X509Extension { oid, critical, value, .. } = extension;
    let checked = structure::check_extension_value(oid.as_bytes(), *critical, value);
    if checked.is_none() || is_malformed {
        return Err("is malformed");
    }
    Ok(())
}

fn is_enforced_extension(extension: &X509Extension<'_>) -> bool {
    matches!(extension.oid.as_bytes(), [0x55, 0x1d, arc] if ENFORCED_EXTENSION_ARCS.contains(arc))
}

fn is_handled_extension(extension: &X509Extension<'_>) -> bool {
    let is_known = |name: &GeneralName<'_>| {
        matches!(
            name,
            GeneralName::DNSName(_)
                | GeneralName::RFC822Name(_)
                | GeneralName::URI(_)
                | GeneralName::IPAddress(_)
        )
    };

    if extension.oid.as_bytes() == NAME_CONSTRAINTS_OID {
        let found = structure::parse_name_constraints(extension.value);
        return found.is_some_and(|constraints| {
            ![constraints.permitted, constraints.excluded].concat().contains(&NameConstraint::Other)
        });
    }

    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known),
        ParsedExtension::CRLDistributionPoints(_) => true,
        _ => is_enforced_extension(extension),
    }
}

#[cfg(test)]
mod tests;
