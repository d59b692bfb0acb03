//! Every rule of the table, with values on both sides of its edge.

use super::case::{file, problems, read, sets};
use crate::config::Override;
use crate::config::fields::FIELDS;
use crate::config::inputs::Inputs;
use crate::config::shape::FieldShape;
use crate::config::value::YamlValue;

/// Each line is a `spec`, with `; ` between its own lines. Indented below it are
/// its problems: code, place, text and hint.
const RULES: &str = include_str!("rules.txt");

#[test]
fn every_spec_has_the_problems_below_it() {
    let mut found = String::new();
    for line in RULES.lines().filter(|line| !line.starts_with(' ')) {
        found += &format!("{line}\n");
        if !line.is_empty() && !line.starts_with('#') {
            let problems = problems(&line.replace("; ", "\n"));
            found.extend(problems.iter().map(|problem| format!("    {problem}\n")));
        }
    }
    let differs = RULES.lines().zip(found.lines()).find(|(expected, found)| expected != found);
    assert!(found == RULES, "{found}\nfirst difference: {differs:#?}");
}

#[test]
fn every_number_has_its_bounds() {
    for field in FIELDS {
        let FieldShape::Whole(least, most) = field.shape else { continue };
        let is_legal = |number: i64| {
            field.validate_value(&YamlValue::scalar(&number.to_string(), false)).is_ok()
        };
        let found = [least - 1, least, most, most + 1].map(is_legal);
        assert_eq!(found, [false, true, true, false], "{}", field.path);
    }
}

#[test]
fn names_are_dns_labels_and_domains_consist_of_them() {
    let named = |name: &str| read(&Inputs::default(), &file("").replace("home", name)).is_ok();
    let long = "a".repeat(63);
    let longer = "a".repeat(64);
    for name in ["a", "home-2", "\"0\"", &long] {
        assert!(named(name), "{name}");
    }
    for name in ["-a", "a-", "A", "a.b", "a_b", "\"\"", &longer, "12", "~", "[a]", "é"] {
        assert!(!named(name), "{name}");
    }
    let is_legal = |domain: &str| problems(&format!("clusterDomain: {domain}")).is_empty();
    let longest = vec!["a".repeat(49); 4].join(".");
    assert!(is_legal("local") && is_legal(&format!("{longest}a")));
    for domain in ["Kat.local", "a..b", ".a", "a.", "a_b", "-a.b", &format!("{longest}aa")] {
        assert!(!is_legal(domain), "{domain}");
    }
}

#[test]
fn an_offset_leaves_every_port_a_port() {
    let at = |port_offset| read(&Inputs { port_offset, ..Inputs::default() }, &file(""));
    assert!(at(65535 - 9115).is_ok());
    let invalid = at(56421).unwrap_err();
    let what: Vec<_> = invalid.problems.iter().map(|problem| problem.what.as_str()).collect();
    assert_eq!(what, ["apiPort 9115 and --port-offset 56421 exceed 65535"]);
}

#[test]
fn an_override_needs_a_field_and_a_value() {
    for argument in ["agentPort", "=1", ""] {
        let invalid = Override::set(argument).unwrap_err();
        assert_eq!((invalid.exit(), invalid.code()), (2, "KAT-E0901"));
    }
    let inputs = sets(&["spec.agentPort=1", "tls.extraSANs=a, b", "clusterDomain=x"]);
    let spec = read(&inputs, &file("")).unwrap().spec;
    assert_eq!(
        (&spec.values["agentPort"], &spec.values["clusterDomain"]),
        (&1.into(), &"x".into())
    );
    assert_eq!(spec.values["tls.extraSANs"], serde_json::json!(["a", "b"]));
}
