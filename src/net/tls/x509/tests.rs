//! Tests of the certificate parser, against the rules of Go's `crypto/x509`.

use super::*;
use crate::tls::samples::{CA, ED25519, certificate, der, extension, public_key, sign, unsigned};

fn refusal(der: &[u8]) -> String {
    Certificate::parse(der).err().unwrap_or_default()
}

#[test]
fn a_field_that_go_refuses_is_named() {
    let attribute = "x509: invalid RDNSequence: invalid attribute value";
    let cases = [
        ("", "a0(02(02))", "", ""),
        ("", "a0(02(02))", "a0(02(01))", ""),
        ("", "a0(02(02))", "a0(02(03))", "x509: invalid version"),
        (CA, "a0(02(02))", "a0(02(01))", "x509: invalid version"),
        (CA, "02(07)", "02(7f)", ""),
        (CA, "02(07)", "02(0080)", ""),
        (CA, "02(07)", "02(80)", "x509: negative serial number"),
        (CA, "0c'a'", "13'@'", attribute),
        (CA, "0c'b'", "13'@'", attribute),
        (CA, "06(551d13)", "06(551d13) 01(01)", "x509: malformed certificate"),
        (
            CA,
            "06(2b6570)",
            "06(2b6571)",
            "x509: inner and outer signature algorithm identifiers don't match",
        ),
        (CA, CA, &CA.repeat(2), "x509: extension 2.5.29.19 is repeated"),
        (CA, "01(ff)", "01(ff) 02(ff)", "x509: extension 2.5.29.19 is malformed"),
        (CA, CA, "30(06(551d0e) 04(04'id'))", ""),
        (
            CA,
            CA,
            "30(06(551d0e) 01(ff) 04(04'id'))",
            "x509: extension 2.5.29.14 is incorrectly marked critical",
        ),
        // Go does not parse the issuer's alternative names.
        (CA, CA, "30(06(551d12) 04(ff))", ""),
    ];
    for (extensions, from, to, expected) in cases {
        let edited = unsigned("a", "b", extensions).replacen(from, to, 1);
        assert_eq!(refusal(&sign(&edited)), expected, "{to}");
    }
}

#[test]
fn a_restriction_that_cannot_be_read_is_not_ignored() {
    let beyond_32_bits = certificate("a", "b", &extension(54, "02(0100000000)"));
    assert_eq!(refusal(&beyond_32_bits), "x509: extension 2.5.29.54 is malformed");
}

#[test]
fn the_bytes_around_the_signed_part_are_exact() {
    let signed = unsigned("a", "b", "");
    let malformed = "x509: malformed certificate";
    let cases = [
        ("30", ED25519, "03(00 02))", ""),
        ("30", ED25519, "03(00 02)) 00", "x509: trailing data"),
        ("30", ED25519, "03(01 02))", "x509: malformed signature"),
        ("30", ED25519, "83(00 02))", malformed),
        ("30", "30(86(2b6570))", "03(00 02))", malformed),
        ("b0", ED25519, "03(00 02))", malformed),
    ];
    for (tag, algorithm, rest, expected) in cases {
        let whole = der(&format!("{tag}({signed} {algorithm} {rest}"));
        assert_eq!(refusal(&whole), expected, "{tag} {algorithm} {rest}");
    }
}

#[test]
fn a_cross_signed_certificate_differs_only_in_its_issuer() {
    let plain = unsigned("a", "b", &extension(17, "30(82'host')"));
    let one = sign(&plain);
    let one = Certificate::parse(&one).unwrap();
    assert_eq!(one.quoted_subject(), "\"CN=a\"");
    let edits = [
        ("'b'", "'c'", true),
        ("'a'", "'c'", false),
        ("'host'", "'c'", false),
        (&public_key(), "30(30(06(2a03)) 03(00))", false),
    ];
    for (from, to, expected) in edits {
        let other = sign(&plain.replace(from, to));
        assert_eq!(
            one.has_same_names_and_key(&Certificate::parse(&other).unwrap()),
            expected,
            "{to}"
        );
    }
}

#[test]
fn a_ca_may_sign_unless_its_key_usage_says_otherwise() {
    let cases = [
        (CA, "00 00", true),
        (CA, "02 04", true),
        (CA, "02 84", true),
        (CA, "07 80", false),
        ("", "02 04", false),
    ];
    for (ca, usage, expected) in cases {
        let der = certificate("a", "b", &(extension(15, &format!("03({usage})")) + ca));
        assert_eq!(Certificate::parse(&der).unwrap().check_may_sign().is_ok(), expected, "{usage}");
    }
}

#[test]
fn a_path_length_includes_its_limit() {
    let der = certificate("a", "b", &extension(19, "30(01(ff) 02(01))"));
    let ca = Certificate::parse(&der).unwrap();
    assert_eq!([0, 1, 2].map(|count| ca.allows_intermediates(count)), [true, true, false]);
}

#[test]
fn a_critical_extension_must_be_understood() {
    let cases = [
        (17, "30(82'a' 88(2a))", true),
        (17, "30(88(2a))", false),
        (19, "30()", true),
        (30, "30(a0(30(82'a')))", true),
        (30, "30(a0(30(82'a')) a1(30(88(2a))))", false),
        (31, "30(30(a0(a0(86'a'))))", true),
        (99, "05()", false),
    ];
    for (arc, value, is_handled) in cases {
        let unhandled = |flag| {
            let der = certificate("a", "b", &format!("30(06(551d{arc:02x}) {flag} 04({value}))"));
            Certificate::parse(&der).unwrap().unhandled_critical_extension()
        };
        assert_eq!(unhandled(""), None, "{value}");
        assert_eq!(unhandled("01(ff)"), (!is_handled).then(|| format!("2.5.29.{arc}")), "{value}");
    }
}
