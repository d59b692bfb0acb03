//! Tests of certificate policies, against RFC 5280 §6.1.

use super::*;
use crate::tls::samples::{certificate, extension};

/// Returns the extensions for the words of one certificate: `a`, `b`, `c` and `any` are policies,
/// `a>b` is a mapping, and `require=N`, `nomap=N` and `noany=N` are the three restrictions.
fn extensions(words: &str) -> String {
    let oid = |policy: &str| match policy {
        "any" => "06(551d2000)".to_owned(),
        letter => format!("06(2a0{letter})"),
    };
    let [mut policies, mut mappings, mut limits, mut all] = [const { String::new() }; 4];
    for word in words.split_whitespace().filter(|word| *word != "self") {
        match word.split_once(['=', '>']) {
            Some(("require", count)) => limits += &format!("80(0{count})"),
            Some(("nomap", count)) => limits += &format!("81(0{count})"),
            Some(("noany", count)) => all += &extension(54, &format!("02(0{count})")),
            Some((from, to)) => mappings += &format!("30({} {})", oid(from), oid(to)),
            None => policies += &format!("30({})", oid(word)),
        }
    }
    for (arc, list) in [(32, policies), (33, mappings), (36, limits)] {
        if !list.is_empty() {
            all += &extension(arc, &format!("30({list})"));
        }
    }
    all
}

/// Checks chains, each written from the first intermediate down to the leaf. `self` marks a
/// self-issued certificate.
fn check(good: &[&str], bad: &[&str]) {
    for chain in good.iter().chain(bad) {
        // The trusted CA's requirement must have no effect.
        let ders: Vec<_> = chain
            .rsplit('|')
            .chain(["require=0"])
            .map(|words| {
                let issuer = if words.contains("self") { "subject" } else { "issuer" };
                certificate("subject", issuer, &extensions(words))
            })
            .collect();
        let parsed: Vec<_> = ders.iter().map(|der| Certificate::parse(der).unwrap()).collect();
        assert_eq!(chain_meets_policies(&Vec::from_iter(&parsed)), good.contains(chain), "{chain}");
    }
}

#[test]
fn a_required_policy_must_hold_down_to_the_leaf() {
    check(
        &[
            "a | b",
            "require=0 a b | b",
            "require=0 any | a",
            "require=0 a | any",
            "a | require=0 a",
        ],
        &[
            "require=0 a | b",
            "require=0 a |",
            "require=0 | a",
            "require=0 a | any | b",
            "| require=0",
        ],
    );
}

#[test]
fn a_requirement_applies_after_its_count_of_certificates() {
    check(
        &["require=2 |", "require=3 | |", "require=2 | self |", "| require=1"],
        &["require=1 |", "require=2 | |", "require=1 | self", "require=2 | require=9 |"],
    );
}

#[test]
fn an_inhibited_any_policy_counts_only_in_a_self_issued_ca() {
    check(
        &[
            "require=0 noany=1 a | any",
            "require=0 noany=0 any | a",
            "require=0 noany=0 a | self any | a",
        ],
        &[
            "require=0 noany=0 a | any",
            "require=0 noany=0 any | any",
            "require=0 noany=1 a | a | any",
            "require=0 noany=0 a | any | a",
            "require=0 noany=0 a | self any",
        ],
    );
}

#[test]
fn a_mapping_replaces_a_policy_unless_it_is_inhibited() {
    check(
        &[
            "require=0 a a>b | b",
            "require=0 any a>b | b",
            "require=0 a b>c | a",
            "require=0 nomap=1 a | a a>b | b",
        ],
        &[
            "require=0 a a>b | a",
            "require=0 a b>c | c",
            "require=0 nomap=0 a | a a>b | b",
            "require=0 nomap=0 a | a a>b | a",
            "require=0 nomap=1 a | a | a a>b | b",
        ],
    );
    // Like Go, kat looks for a mapping of anyPolicy only where mappings are allowed.
    check(&["nomap=0 a | a a>any | a"], &["a any>a | a", "a a>any | a"]);
}
