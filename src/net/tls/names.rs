//! The names in a certificate, whether they include a host, and which names are allowed.

use std::net::IpAddr;
use std::path::Path;

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use super::file::TlsFile;
use super::options::{BadTls, TlsOptions};
use super::pem;

/// The common name and the subject alternative names of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CertificateNames {
    /// The common name; the last one, if there are several, as in Go.
    pub(super) common: String,
    /// The DNS names among the subject alternative names.
    pub(super) hosts: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub(super) addresses: Vec<IpAddr>,
}

/// Returns the common name of the first certificate in a PEM file.
///
/// # Errors
/// Fails if the file cannot be read, or contains no certificate.
pub fn common_name(cert_file: &Path) -> Result<String, BadTls> {
    let file = TlsFile::from_path(cert_file);
    let content = file.read()?;
    let first = pem::certificates(&content).next();
    let none =
        || file.content_error("there is no certificate in it", &pem::describe_content(&content));
    Ok(CertificateNames::from_der(&first.ok_or_else(none)?).common)
}

impl CertificateNames {
    /// Reads the names; a malformed certificate has none.
    pub(super) fn from_der(certificate: &[u8]) -> CertificateNames {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
            return CertificateNames::default();
        };
        let common = certificate.subject().iter_common_name().last();
        let common =
            common.and_then(|name| decode_attribute(name.attr_value())).unwrap_or_default();

        let mut names = CertificateNames { common, ..CertificateNames::default() };
        let others = certificate.subject_alternative_name().ok().flatten();
        for name in others.iter().flat_map(|others| &others.value.general_names) {
            match name {
                GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => names.addresses.extend(parse_ip_address(bytes)),
                _ => {}
            }
        }
        names
    }

    /// Whether the certificate's subject alternative names cover `host`, a DNS name or an IP
    /// address.
    pub(super) fn matches_host(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = bare.parse::<IpAddr>() {
            return self.addresses.contains(&address.to_canonical());
        }
        self.hosts.iter().any(|name| dns_name_matches(name, host))
    }

    /// Returns the error message for a certificate that is not valid for `host`.
    pub(super) fn mismatch_message(&self, host: &str) -> String {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let hosts = self.hosts.iter().map(|host| host.escape_debug().to_string());
        match addresses.chain(hosts).collect::<Vec<_>>().join(", ").as_str() {
            "" => format!("x509: certificate has no subjectAltName, so it is not valid for {host}"),
            valid => format!("x509: certificate is valid for {valid}, not {host}"),
        }
    }
}

/// An allow list of common names and host names. A certificate must match one of them.
#[derive(Clone, Debug)]
pub(super) struct AllowedNames {
    common: Vec<String>,
    hosts: Vec<String>,
}

impl AllowedNames {
    /// Builds the allow list from `allowed_names` and `allowed_hosts`.
    pub(super) fn from_options(options: &TlsOptions) -> AllowedNames {
        let TlsOptions { allowed_names, allowed_hosts, .. } = options;
        AllowedNames { common: allowed_names.clone(), hosts: allowed_hosts.clone() }
    }

    /// Whether a certificate has an allowed name. An empty allow list allows all certificates.
    pub(super) fn allows_certificate(&self, certificate: &[u8]) -> bool {
        if self.common.is_empty() && self.hosts.is_empty() {
            return true;
        }
        let names = CertificateNames::from_der(certificate);
        self.common.contains(&names.common)
            || self.hosts.iter().any(|host| names.matches_host(host))
    }
}

/// Decodes an attribute of a subject or an issuer, if it has one of the string types that etcd
/// reads.
pub(super) fn decode_attribute(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    let only = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| String::from_utf8_lossy(bytes).into_owned())
    };
    match value.tag() {
        Tag::Utf8String => str::from_utf8(bytes).ok().map(str::to_owned),
        Tag::Ia5String => only(u8::is_ascii),
        Tag::NumericString => only(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::PrintableString => {
            only(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte))
        }
        // Each byte is read as a character of Latin-1.
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        // Two bytes for each character, big-endian, perhaps with a terminating zero.
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks::<2>() else {
                return None;
            };
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                code => char::from_u32(code.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}

fn parse_ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from);
    v4.or_else(|| <[u8; 16]>::try_from(bytes).ok().map(|v6| IpAddr::from(v6).to_canonical()))
}

/// Whether a certificate's DNS name (`name`) matches `host`; a leading `*` matches one label. A
/// malformed name, such as one with a final dot, matches only itself.
fn dns_name_matches(name: &str, host: &str) -> bool {
    let bare = host.strip_suffix('.').unwrap_or(host);
    let (pattern, compared) = match name.strip_prefix("*.") {
        Some(rest) => (rest, bare.split_once('.').map_or("", |(_, rest)| rest)),
        None => (name, bare),
    };
    if is_host_name(pattern) && is_host_name(bare) {
        return pattern.eq_ignore_ascii_case(compared);
    }
    !bare.is_empty() && name.eq_ignore_ascii_case(host)
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    name.split('.')
        .all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::samples::{certificate, der, extension};

    #[test]
    fn a_wildcard_matches_one_label() {
        assert!(dns_name_matches("*.example.com", "A.example.com"));
        assert!(dns_name_matches("db.Example.com", "db.example.com."));
        for host in ["example.com", "a.b.example.com", ".example.com", ""] {
            assert!(!dns_name_matches("*.example.com", host), "{host}");
        }
        assert!(
            !dns_name_matches("", "")
                && !dns_name_matches("*", "a")
                && !dns_name_matches("a.b.", "a.b")
        );
    }

    #[test]
    fn an_address_is_no_host_name() {
        let names = CertificateNames {
            common: "c".to_owned(),
            hosts: vec!["127.0.0.2".to_owned()],
            addresses: vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
        };
        assert!(
            names.matches_host("127.0.0.1")
                && names.matches_host("[::1]")
                && names.matches_host("::1")
        );
        assert!(!names.matches_host("127.0.0.2") && !names.matches_host("c"));
        assert_eq!(CertificateNames::from_der(b"no certificate"), CertificateNames::default());
        assert_eq!(parse_ip_address(&[1, 2, 3]), None);
    }

    #[test]
    fn a_malformed_host_name_matches_only_itself() {
        let cases = [
            ("*.a-b_c", "d.a-b_c", true),
            ("*.a", "-b.a", false),
            ("*.a", "b!.a", false),
            ("*.-a", "b.-a", false),
            ("a!", "A!", true),
            ("a!", "a!.", false),
            ("a.", "a.", true),
            (".", ".", false),
        ];
        for (name, host, expected) in cases {
            assert_eq!(dns_name_matches(name, host), expected, "{name} {host}");
        }
    }

    #[test]
    fn each_string_type_has_its_own_characters() {
        let cases = [
            ("0c'ä'", Some("ä")),
            ("0c(ff)", None),
            ("16'a@'", Some("a@")),
            ("16'ä'", None),
            ("12'1 2'", Some("1 2")),
            ("12'a'", None),
            ("13'a1 *&'", Some("a1 *&")),
            ("13'@'", None),
            ("14(e4)", Some("ä")),
            ("1e(00e4 0000)", Some("ä")),
            ("1e(00)", None),
            ("1e(d800)", None),
            ("1e(fdd0)", None),
            ("1e(fffe)", None),
            ("04'a'", None),
        ];
        for (value, expected) in cases {
            let bytes = der(value);
            assert_eq!(
                decode_attribute(&Any::from_der(&bytes).unwrap().1).as_deref(),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn a_certificate_needs_one_allowed_name_of_either_kind() {
        let der = certificate("a", "ca", &extension(17, "30(82'b' 87(0a000001))"));
        let cases = [
            ("", "", true),
            ("x a", "", true),
            ("b", "", false),
            ("", "x b", true),
            ("", "a", false),
            ("x", "10.0.0.1", true),
        ];
        for (common, hosts, expected) in cases {
            let list = |names: &str| names.split_whitespace().map(str::to_owned).collect();
            let allowed = AllowedNames { common: list(common), hosts: list(hosts) };
            assert_eq!(allowed.allows_certificate(&der), expected, "{allowed:?}");
        }
        let message = CertificateNames::from_der(&der).mismatch_message("c");
        assert_eq!(message, "x509: certificate is valid for 10.0.0.1, b, not c");
        assert!(CertificateNames::default().mismatch_message("c").contains("no subjectAltName"));
    }

    #[test]
    fn the_common_name_is_read_from_a_file() {
        let authority = crate::tls::Authority::new();
        let member = authority.member("a", "b");
        assert_eq!(common_name(&member.cert_file).unwrap(), "a");
        assert!(
            common_name(&member.key_file).unwrap_err().0.starts_with("there is no certificate")
        );
    }
}
