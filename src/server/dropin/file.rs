//! The configuration file of an etcd (`etcd.conf.yml`), as YAML or JSON.
//!
//! Its keys are the names of flags; those for TLS, sockets and discovery are in groups.
//! A key without a value leaves the default. Keys without an effect are named in the log, but
//! never their values.

use std::collections::BTreeMap;

use super::flag_error::FlagError;
use super::flags::{FLAGS_REPLACED_BY_GATES, Flag, FlagType, find_flag, is_dropped_flag};
use super::number::parse_yaml_whole_number;
use super::value::{boolean, check_flag_value, normalize_flag_value};
use crate::config::{TypedValue, YamlDocument, YamlMapEntry, YamlValue, parse_lenient_yaml};
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// The nested keys of the configuration file, each with the flag that it sets.
const NESTED_KEYS: &[(&str, &str)] = &[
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

/// Nested keys whose flags can also be set by a top-level key.
const NESTED_KEY_ALIASES: &[(&str, &str)] = &[
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    (
        "discovery-config.client.secure.insecure-skip-tls-verify",
        "discovery-insecure-skip-tls-verify",
    ),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
];

/// Flags whose keys began with `experimental-` in etcd 3.5 or 3.6.
#[rustfmt::skip]
const FORMERLY_EXPERIMENTAL_FLAGS: &[&str] = &[
    "bootstrap-defrag-threshold-megabytes", "compact-hash-check-time", "compaction-batch-limit",
    "compaction-sleep-interval", "corrupt-check-time", "max-learners", "snapshot-catchup-entries",
    "warning-apply-duration", "warning-unary-request-duration", "watch-progress-notify-interval",
    "peer-skip-client-san-verification",
];

/// Flags that the configuration file cannot set. The sample file that comes with etcd has
/// `discovery-fallback: 'proxy'`, which etcd ignores.
const FLAGS_WITHOUT_FILE_KEY: &[&str] =
    &["config-file", "version", "discovery-fallback", "client-crl-file", "peer-crl-file"];

/// Flags for which an empty string in the file keeps the default, as it does for URL flags.
const FLAGS_DEFAULTED_IF_EMPTY: &[&str] = &[
    "client-cert-allowed-hostname",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "host-whitelist",
];

/// A configuration file key that kat does not support. It restricts access, so a file that gives it
/// a value is refused instead of being accepted without effect.
const CLIENT_ALLOWED_CN_KEY: &str = "client-transport-security.allowed-cn";

/// The settings of an etcd configuration file, and the warnings to log about the file.
#[derive(Debug, Default)]
pub(super) struct FileSettings {
    /// The values that the file sets, by flag name.
    pub(super) given: BTreeMap<&'static str, String>,
    pub(super) warnings: Vec<String>,
    /// The keys that correspond to no flag.
    pub(super) unknown: Vec<String>,
}

/// Reads the etcd configuration file at `path`.
pub(super) fn read_config_file(path: &str) -> Result<FileSettings, FlagError> {
    let text = small_file::read_text(path, CONFIG_BYTES_MAX)
        .map_err(|why| FlagError::new(format!("cannot read {path}: {why}")))?;

    // No-break spaces come with text copied from a web page, and are no whitespace in YAML.
    let has_one = |line: &str| line.split('#').next().is_some_and(|it| it.contains('\u{a0}'));
    let space = text
        .lines()
        .position(has_one)
        .map(|at| format!("line {} has a no-break space (U+00A0): type a plain space", at + 1));

    let cause = space.as_ref().map(|space| format!("; {space}")).unwrap_or_default();
    let mut contents =
        parse_config_text(&text).map_err(|why| FlagError::new(format!("{path}: {why}{cause}")))?;
    contents.warnings.extend(space);
    Ok(contents)
}

fn parse_config_text(text: &str) -> Result<FileSettings, FlagError> {
    // JSON may contain tabs where YAML may not.
    let YamlDocument { root, warnings } = match serde_json::from_str(text) {
        Ok(json) => YamlDocument { root: YamlValue::from_json(&json), warnings: Vec::new() },
        Err(_) => parse_lenient_yaml(text).map_err(FlagError::new)?,
    };

    let mut contents = FileSettings { warnings, ..FileSettings::default() };
    if root.typed_value() == TypedValue::Nothing {
        contents.warnings.push("the file has no settings: all have their defaults".to_owned());
    }
    contents.read_mapping(&root, "")?;
    Ok(contents)
}

impl FileSettings {
    /// Reads the file's top-level mapping, or the nested mapping whose keys begin with `prefix`.
    fn read_mapping(&mut self, value: &YamlValue, prefix: &str) -> Result<(), FlagError> {
        let entries = match value.typed_value() {
            TypedValue::Map(entries) => entries,
            TypedValue::Nothing => return Ok(()),
            _ => {
                let place = prefix.strip_suffix('.').unwrap_or("the file");
                return Err(FlagError::new(format!("{place} must have keys and values")));
            }
        };

        let mut old = Vec::new();
        for YamlMapEntry { key, value, .. } in entries {
            let key = format!("{prefix}{}", key.to_ascii_lowercase());
            let group = format!("{key}.");
            if all_nested_keys().any(|(inside, _)| inside.starts_with(&group)) {
                self.read_mapping(value, &group)?;
            } else if key.starts_with("experimental-") {
                old.push((key, value));
            } else {
                self.read_key(key, value)?;
            }
        }

        // The `experimental-` keys are read last, because the current keys win.
        for (key, value) in old {
            self.read_experimental_key(key, value);
        }
        Ok(())
    }

    /// Reads one key of the file as its flag, or records it as unknown. A nested key has dots.
    fn read_key(&mut self, key: String, value: &YamlValue) -> Result<(), FlagError> {
        // This key restricts access, so it must not be accepted without effect.
        if key == CLIENT_ALLOWED_CN_KEY {
            return match value.typed_value() {
                TypedValue::Nothing | TypedValue::List([]) | TypedValue::Text("") => Ok(()),
                _ => Err(FlagError::new(format!("{key} is not supported"))),
            };
        }
        // The file has this flag only under a nested key, not under the flag's own name.
        if let Some((inside, _)) = NESTED_KEYS.iter().find(|(_, flag)| *flag == key) {
            self.warnings.push(format!("the key {key} has no effect: write it as {inside}"));
            return Ok(());
        }

        let name = all_nested_keys().find(|(inside, _)| *inside == key).map(|(_, name)| *name);
        let flag = match find_flag(name.unwrap_or(&key)) {
            Some(flag) if !FLAGS_WITHOUT_FILE_KEY.contains(&flag.name) => flag,
            _ => {
                self.unknown.push(key);
                return Ok(());
            }
        };

        match validate_key_value(flag, &key, value) {
            Ok(text) => self.given.extend(text.map(|text| (flag.name, text))),
            // etcd 3.7 ignores the key of a flag that it has dropped, whatever its value is.
            Err(_) if is_dropped_flag(flag) => self.unknown.push(key),
            Err(why) => return Err(why),
        }
        Ok(())
    }

    /// Reads a key of an older etcd as the setting that has replaced it. etcd 3.7 ignores such
    /// keys, so an invalid value is no reason to refuse the file.
    fn read_experimental_key(&mut self, key: String, value: &YamlValue) {
        let gate =
            FLAGS_REPLACED_BY_GATES.iter().find(|(old, _)| *old == key).map(|(_, gate)| *gate);
        // The key for `--snapshot-catchup-entries` was spelt unlike its flag.
        let spelt = key.replace("catch-up", "catchup");
        let name =
            FORMERLY_EXPERIMENTAL_FLAGS.iter().find(|name| spelt == format!("experimental-{name}"));

        let warning = if let Some(gate) = gate
            && let Some(is_on) = boolean(&normalize_yaml_boolean(value.scalar_text()))
        {
            // The last setting of a gate counts.
            let gates = self.given.entry("feature-gates").or_default();
            *gates = format!("{gate}={is_on},{gates}").trim_end_matches(',').to_owned();
            format!("the key {key} is now feature-gates: {gate}={is_on}")
        } else if let Some(flag) = name.and_then(|name| find_flag(name))
            && !self.given.contains_key(flag.name)
            && let Ok(Some(text)) = validate_key_value(flag, &key, value)
        {
            self.given.insert(flag.name, text);
            format!("the key {key} is now {}", flag.name)
        } else {
            return self.unknown.push(key);
        };
        self.warnings.push(warning);
    }
}

fn all_nested_keys() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    NESTED_KEYS.iter().chain(NESTED_KEY_ALIASES)
}

/// Validates a key's value, and returns it in the syntax of its flag; `None` keeps the default.
fn validate_key_value(
    flag: &Flag,
    key: &str,
    value: &YamlValue,
) -> Result<Option<String>, FlagError> {
    let is_nested =
        |item: &YamlValue| matches!(item.typed_value(), TypedValue::Map(_) | TypedValue::List(_));
    match value.typed_value() {
        TypedValue::Map(_) => {
            return Err(FlagError::new(format!("{key} must have a value, not keys")));
        }
        TypedValue::List(list) if list.iter().any(is_nested) => {
            return Err(FlagError::new(format!("the items of {key} must be plain values")));
        }
        _ => {}
    }

    let Some(text) = to_flag_syntax(flag, value) else { return Ok(None) };
    check_flag_value(flag, &text)
        .map_err(|why| FlagError::new(format!("invalid value {text:?} for {key}: {why}")))?;
    Ok(Some(normalize_flag_value(flag, &text)))
}

/// Converts a YAML value to the command-line syntax of `flag`. Returns `None` if the flag keeps its
/// default.
fn to_flag_syntax(flag: &Flag, value: &YamlValue) -> Option<String> {
    let text = value.scalar_text();
    Some(match (value.typed_value(), flag.kind, parse_yaml_whole_number(text)) {
        (TypedValue::Text(""), ..) if FLAGS_DEFAULTED_IF_EMPTY.contains(&flag.name) => return None,
        (TypedValue::Nothing | TypedValue::List([]), ..)
        | (TypedValue::Text(""), FlagType::Choice(_) | FlagType::Urls, _) => return None,
        (TypedValue::List(list), ..) => {
            list.iter().map(YamlValue::scalar_text).collect::<Vec<_>>().join(",")
        }
        (.., Some(0)) if flag.name == "self-signed-cert-validity" => return None,
        (_, FlagType::Int | FlagType::Uint, Some(number)) => number.to_string(),
        // A duration is a number of nanoseconds in this file.
        (_, FlagType::Duration, Some(nanos)) if value.is_unquoted_scalar() => format!("{nanos}ns"),
        (_, FlagType::Bool, _) if value.is_unquoted_scalar() => normalize_yaml_boolean(text),
        // Files for etcd 3.5 have its default, `not-yet`, which 3.7 ignores.
        _ if flag.name == "v2-deprecation" => flag.default.to_owned(),
        _ => text.to_owned(),
    })
}

/// Translates YAML 1.1's additional booleans, such as `yes` and `off`, to `true` or `false`.
fn normalize_yaml_boolean(text: &str) -> String {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" => "true".to_owned(),
        "n" | "no" | "off" => "false".to_owned(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(text: &str) -> Vec<(&'static str, String)> {
        parse_config_text(text).unwrap().given.into_iter().collect()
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
            ("v2-deprecation", "write-only"),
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
    fn experimental_keys_stand_for_their_successors_unless_those_are_given() {
        let text = "experimental-max-learners: 3\nexperimental-compaction-batch-limit: 5\n\
                    compaction-batch-limit: 6\nexperimental-initial-corrupt-check: yes\n\
                    feature-gates: AllBeta=true\nexperimental-corrupt-check-time: often\n\
                    experimental-force-new-cluster: true\n";
        let expected = [
            ("compaction-batch-limit", "6"),
            ("feature-gates", "InitialCorruptCheck=true,AllBeta=true"),
            ("max-learners", "3"),
        ];
        assert_eq!(given(text), expected.map(|(name, text)| (name, text.to_owned())));
        let FileSettings { warnings, unknown, .. } = parse_config_text(text).unwrap();
        assert_eq!((warnings.len(), unknown.len()), (2, 3), "{warnings:?} {unknown:?}");
    }

    #[test]
    fn keys_of_older_releases_are_read_unless_they_are_invalid() {
        let text = "experimental-snapshot-catch-up-entries: 7\nproxy: off\ndebug: often\n\
                    experimental-peer-skip-client-san-verification: true\nlog-output: [stdout]\n";
        let expected = [
            ("log-output", "stdout"),
            ("peer-skip-client-san-verification", "true"),
            ("proxy", "off"),
            ("snapshot-catchup-entries", "7"),
        ];
        assert_eq!(given(text), expected.map(|(name, text)| (name, text.to_owned())));
        assert_eq!(parse_config_text(text).unwrap().unknown, ["debug"]);
    }

    #[test]
    fn aliases_cannot_make_a_small_file_large() {
        let level = |at: u32| format!("a{}: &a{0} [{}]\n", at + 1, format!("*a{at},").repeat(9));
        let text = format!("a0: &a0 x\n{}", (0..12).map(level).collect::<String>());
        assert!(parse_config_text(&text).unwrap_err().text.contains("too large"));
        assert!(parse_config_text("a: &a [*a]").unwrap_err().text.starts_with("line 1: "));
    }

    #[test]
    fn any_sequence_of_yaml_marks_is_read_or_refused() {
        let marks: Vec<_> = "name|max-txn-ops|socket-options|: |:\t|\n|\n  |- |? |[|]|{|}|,|#|&a |\
                             *a |<<: |!!str |!x |>|'|\"|---\n|...\n|~|é|\u{85}|\0|0x|1e9|_|\\"
            .split('|')
            .collect();
        let mut rng = crate::rng::Rng::new(crate::seed::seed(21));
        for round in 0..5000 {
            let text: String = (0..round % 16).map(|_| rng.pick(&marks)).collect();
            match parse_config_text(&text) {
                Ok(contents) => assert!(contents.given.keys().all(|flag| text.contains(flag))),
                Err(refused) => assert_eq!(refused.exit, 1, "{text:?}"),
            }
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
            let refused = parse_config_text(text).unwrap_err();
            assert!(refused.text.starts_with(why), "{text}: {refused}");
        }
    }
}
