//! Tests of name constraints, against RFC 5280 §4.2.1.10 and Go's `crypto/x509`.

use super::*;
use crate::tls::samples::{certificate, extension};

/// Checks a chain of certificates with these extensions, beginning with the leaf.
fn check_chain(extensions: &[&str]) -> Result<(), String> {
    let ders: Vec<_> = extensions.iter().map(|it| certificate("a", "b", it)).collect();
    let parsed: Vec<_> = ders.iter().map(|der| Certificate::parse(der).unwrap()).collect();
    check_name_constraints(&Vec::from_iter(&parsed))
}

/// Whether `name` is accepted if `base` is permitted, and whether it is if `base` is excluded.
fn verdicts(base: &str, name: &str) -> [bool; 2] {
    let names = extension(17, &format!("30({name})"));
    ["a0", "a1"].map(|list| {
        check_chain(&[&names, &extension(30, &format!("30({list}(30({base})))"))]).is_ok()
    })
}

const INSIDE: [bool; 2] = [true, false];
const OUTSIDE: [bool; 2] = [false, true];
const ALWAYS: [bool; 2] = [true, true];
const NEVER: [bool; 2] = [false, false];

#[test]
fn a_domain_covers_itself_and_its_subdomains() {
    let cases = [
        ("82'a.test'", "82'A.test'", INSIDE),
        ("82'A.test'", "82'b.a.test'", INSIDE),
        ("82'a.test'", "82'ba.test'", OUTSIDE),
        ("82'a.test'", "82'b.test'", OUTSIDE),
        ("82'.a.test'", "82'b.a.test'", INSIDE),
        ("82'.a.test'", "82'a.test'", OUTSIDE),
        ("82''", "82'a.test'", INSIDE),
        ("82'a.test'", "82'*.a.test'", INSIDE),
        ("82'a.test'", "82'*.test'", NEVER),
        ("82'a.test'", "82'*.other'", OUTSIDE),
        ("82'a.test'", "82'b..test'", NEVER),
        ("82'a.test'", "81'a@b.test'", ALWAYS),
        ("82'a.test'", "87(0a000001)", ALWAYS),
        ("81'a.test'", "81'u@a.test'", INSIDE),
        ("81'a.test'", "81'u@b.test'", OUTSIDE),
        ("81'u@a.test'", "81'u@A.test'", INSIDE),
        ("81'u@a.test'", "81'U@a.test'", OUTSIDE),
        ("81'u@a.test'", "81'u@b.test'", OUTSIDE),
        ("81'a.test'", "81'a.test'", NEVER),
        ("86'a.test'", "86'x://a.test:1/b'", INSIDE),
        ("86'a.test'", "86'x://b.test/a.test'", OUTSIDE),
        ("86'a.test'", "86'urn:a.test'", NEVER),
        ("86'a.test'", "86'x://10.0.0.1'", NEVER),
        ("86'a.test'", "86'x://[::1]:1'", NEVER),
    ];
    for (base, name, expected) in cases {
        assert_eq!(verdicts(base, name), expected, "{base} {name}");
    }
}

#[test]
fn a_network_covers_the_addresses_of_its_own_family() {
    let network = "87(0a020000 fffe0000)";
    let all_ipv6 = format!("87({})", "00".repeat(32));
    let ipv6 = format!("87(0a02{})", "00".repeat(14));
    let mapped = format!("87({}ffff0a020001)", "00".repeat(10));
    let cases = [
        (network, "87(0a020000)", INSIDE),
        (network, "87(0a03ffff)", INSIDE),
        (network, "87(0a01ffff)", OUTSIDE),
        (network, "87(0a040000)", OUTSIDE),
        (network, &ipv6, OUTSIDE),
        (&all_ipv6, &ipv6, INSIDE),
        (&all_ipv6, "87(0a020000)", OUTSIDE),
        (&all_ipv6, &mapped, NEVER),
    ];
    for (base, name, expected) in cases {
        assert_eq!(verdicts(base, name), expected, "{base} {name}");
    }
}

#[test]
fn a_constraint_applies_to_every_certificate_below_its_ca() {
    let limit = extension(30, "30(a0(30(82'a') 30(82'b')))");
    let good = extension(17, "30(82'a' 82'b')");
    let bad = extension(17, "30(82'a' 82'c')");
    assert_eq!(check_chain(&[&good, &format!("{limit}{bad}"), &bad]), Ok(()));
    let why = Err("\"DNSName(c)\" is outside the constraints of \"CN=a\"".to_owned());
    assert_eq!(check_chain(&[&bad, &good, &limit]), why);
    assert_eq!(check_chain(&[&good, &bad, &limit]), why);
}
