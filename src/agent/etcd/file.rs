//! The configuration file of an etcd (`etcd.conf.yml`), as YAML or JSON.
//!
//! Its keys are the names of flags; those for TLS, sockets and discovery are in groups.
//! Unknown keys are ignored, and a key without a value leaves the default.

use std::collections::BTreeMap;

use super::flag_error::FlagError;
use super::flags::{Flag, Kind, find};
use super::value::check;
use crate::agent::config::{Entry, Meaning, Value, parse};
use crate::small_file::{self, CONFIG_BYTES_MAX};

/// Every key in a group, and its flag.
const IN_GROUPS: &[(&str, &str)] = &[
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security.auto-tls", "peer-auto-tls"),
    ("peer-transport-security.allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security.allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security.skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
];

/// Flags that are no keys. etcd's own sample file has `discovery-fallback: 'proxy'`, which
/// etcd ignores.
const NOT_KEYS: &[&str] =
    &["config-file", "version", "discovery-fallback", "client-crl-file", "peer-crl-file"];

/// Flags that restrict access: an empty text in the file is no restriction.
const ALLOWED_NAMES: &[&str] =
    &["client-cert-allowed-hostname", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"];

/// A key that restricts access, and for which there is no flag.
const NOT_SUPPORTED: &str = "client-transport-security.allowed-cn";

/// The values in the file, by flag.
type Given = BTreeMap<&'static str, String>;

/// Reads a file.
pub(super) fn read(path: &str) -> Result<Given, FlagError> {
    let text = small_file::read_text(path, CONFIG_BYTES_MAX)
        .map_err(|why| FlagError::new(format!("cannot read {path}: {why}")))?;
    read_text(&text).map_err(|why| FlagError::new(format!("{path}: {why}")))
}

fn read_text(text: &str) -> Result<Given, FlagError> {
    let mut given = Given::new();
    let is_comment = |line: &str| line.is_empty() || line.starts_with('#') || line == "---";
    if text.lines().map(str::trim).all(is_comment) {
        return Ok(given);
    }
    // JSON may contain tabs where YAML may not.
    let root = match serde_json::from_str(text) {
        Ok(json) => Value::of_json(&json),
        Err(_) => parse(text).map_err(|problem| {
            let line = problem.labels.first().map_or(1, |(place, _)| place.line);
            FlagError::new(format!("line {line}: {}", problem.what))
        })?,
    };
    read_group(&root, "", &mut given)?;
    Ok(given)
}

/// Reads the file or one of its groups, whose name is the prefix of its keys.
fn read_group(value: &Value, prefix: &str, given: &mut Given) -> Result<(), FlagError> {
    let entries = match value.meaning() {
        Meaning::Map(entries) => entries,
        Meaning::Nothing => return Ok(()),
        _ => {
            let place = if prefix.is_empty() { "the file" } else { prefix.trim_end_matches('.') };
            let text = format!("{place} must have keys and values");
            return Err(FlagError::new(text));
        }
    };
    for Entry { key, value, .. } in entries {
        let key = format!("{prefix}{}", key.to_ascii_lowercase());
        let group = format!("{key}.");
        if IN_GROUPS.iter().any(|(inside, _)| inside.starts_with(&group)) {
            read_group(value, &group, given)?;
            continue;
        }
        if key == NOT_SUPPORTED && value.meaning() != Meaning::Nothing {
            return Err(FlagError::new(format!("{key} is not supported")));
        }
        let name = IN_GROUPS.iter().find(|(inside, _)| *inside == key).map(|(_, name)| *name);
        // What has its place in a group does not count outside of it.
        let is_outside = name.is_none() && IN_GROUPS.iter().any(|(_, flag)| *flag == key);
        let flag = find(name.unwrap_or(&key)).filter(|flag| !NOT_KEYS.contains(&flag.name));
        let flag = flag.filter(|_| !is_outside);
        let Some(flag) = flag else { continue };
        if matches!(value.meaning(), Meaning::Map(_)) {
            return Err(FlagError::new(format!("{key} must have a value, not keys")));
        }
        let Some(text) = as_flag(flag, value) else { continue };
        check(flag, &text)
            .map_err(|why| FlagError::new(format!("invalid value {text:?} for {key}: {why}")))?;
        given.insert(flag.name, text);
    }
    Ok(())
}

/// Writes a value as its flag would have it; `None` if the default stays.
fn as_flag(flag: &Flag, value: &Value) -> Option<String> {
    let text = match (value.meaning(), flag.kind) {
        (Meaning::Text(""), _) if ALLOWED_NAMES.contains(&flag.name) => return None,
        (Meaning::Nothing | Meaning::List([]), _) | (Meaning::Text(""), Kind::Choice(_)) => {
            return None;
        }
        (Meaning::List(list), _) => {
            list.iter().map(Value::plain_text).collect::<Vec<_>>().join(",")
        }
        // A duration is a number of nanoseconds in this file.
        (Meaning::Whole(nanos), Kind::Duration) => format!("{nanos}ns"),
        // YAML 1.1, which etcd reads, has more words for booleans.
        (Meaning::Text(text), Kind::Bool) if value.is_plain() => {
            match text.to_ascii_lowercase().as_str() {
                "y" | "yes" | "on" => "true".to_owned(),
                "n" | "no" | "off" => "false".to_owned(),
                _ => text.to_owned(),
            }
        }
        // Files for etcd 3.5 have its default, `not-yet`, which 3.7 ignores.
        _ if flag.name == "v2-deprecation" => return None,
        _ => value.plain_text().to_owned(),
    };
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(text: &str) -> Vec<(&'static str, String)> {
        read_text(text).unwrap().into_iter().collect()
    }

    #[test]
    fn keys_are_flags_alone_or_in_groups() {
        let text = "name: a\nunknown: [1]\nwatch-progress-notify-interval: 5000000000\n\
                    log-outputs: [stderr, f]\nPre-Vote: no\ndiscovery-fallback: proxy\n\
                    client-transport-security: {cert-file: c, client-cert-auth: true}\n\
                    peer-transport-security:\n  allowed-cn: [x, y]\n  key-file:\n\
                    socket-options: {reuse-port: true}\nmax-txn-ops: 7\nname: b\n\
                    v2-deprecation: not-yet\n";
        let expected = [
            ("cert-file", "c"),
            ("client-cert-auth", "true"),
            ("log-outputs", "stderr,f"),
            ("max-txn-ops", "7"),
            ("name", "b"),
            ("peer-cert-allowed-cn", "x,y"),
            ("pre-vote", "false"),
            ("socket-reuse-port", "true"),
            ("watch-progress-notify-interval", "5000000000ns"),
        ];
        let expected: Vec<_> = expected.map(|(name, text)| (name, text.to_owned())).into();
        assert_eq!(given(text), expected);
    }

    #[test]
    fn json_is_read_and_empty_values_leave_the_default() {
        assert_eq!(given("{\n\t\"max-txn-ops\": 4\n}"), [("max-txn-ops", "4".to_owned())]);
        let no_hosts = "client-transport-security: {allowed-hostname: []}";
        let no_state = "name:\ninitial-cluster-state: ''\n";
        for text in ["", "# comment\n", "---\n", "null", no_state, no_hosts] {
            assert_eq!(given(text), [], "{text}");
        }
    }

    #[test]
    fn an_invalid_value_is_reported_with_its_key() {
        for (text, why) in [
            ("max-txn-ops: -1", "invalid value \"-1\" for max-txn-ops: parse error"),
            ("pre-vote: maybe", "invalid value \"maybe\" for pre-vote: parse error"),
            ("client-transport-security: 5", "client-transport-security must have keys"),
            (
                "client-transport-security: {allowed-cn: [x]}",
                "client-transport-security.allowed-cn is not supported",
            ),
            ("- a", "the file must have keys and values"),
            ("name: a\nb: [", "line "),
            ("feature-gates: Foo=true", "invalid value \"Foo=true\" for feature-gates: unrec"),
            ("listen-peer-urls: foo", "invalid value \"foo\" for listen-peer-urls: URL scheme"),
        ] {
            let refused = read_text(text).unwrap_err();
            assert!(refused.text.starts_with(why), "{text}: {refused}");
        }
    }
}
