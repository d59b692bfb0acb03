//! Parses the value of a flag, and checks it.

use super::flag_error::FlagError;
use super::flags::{FEATURE_GATES, Flag, FlagType};
use super::number::parse_go_integer;
use super::url::{check_url_syntax, lowercase_url_schemes, split_urls};
use kat_proto::units::parse_duration;

/// Checks the value of a flag; the error does not name the flag.
pub(super) fn check_flag_value(flag: &Flag, value: &str) -> Result<(), FlagError> {
    let is_valid = match flag.kind {
        FlagType::Text => true,
        FlagType::Gates => return check_feature_gates(value),
        FlagType::Urls => {
            return split_urls(value).filter(|url| *url != "*").try_for_each(check_url_syntax);
        }
        FlagType::Bool => boolean(value).is_some(),
        FlagType::Int => {
            parse_go_integer(value).is_some_and(|number| i64::try_from(number).is_ok())
        }
        FlagType::Uint => {
            parse_go_integer(value).is_some_and(|number| u64::try_from(number).is_ok())
        }
        FlagType::Duration => parse_duration(value).is_some(),
        FlagType::Choice(words) if words.contains(&value) => true,
        // etcd's end-to-end tests look for the value in this message.
        FlagType::Choice(_) => return Err(FlagError::new(format!("invalid value {value:?}"))),
    };
    if is_valid { Ok(()) } else { Err(FlagError::new("parse error")) }
}

/// Returns a checked value in its usual spelling: numbers in decimal, schemes in lower case.
pub(super) fn normalize_flag_value(flag: &Flag, value: &str) -> String {
    match (flag.kind, parse_go_integer(value)) {
        (FlagType::Int | FlagType::Uint, Some(number)) => number.to_string(),
        (FlagType::Urls, _) => lowercase_url_schemes(value),
        _ if flag.name == "initial-cluster" => lowercase_url_schemes(value),
        _ => value.to_owned(),
    }
}

fn check_feature_gates(gates: &str) -> Result<(), FlagError> {
    for gate in gates.split(',').map(str::trim).filter(|gate| !gate.is_empty()) {
        let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
        if boolean(value.trim()).is_none() {
            return Err(FlagError::new(format!("missing bool value for {name}")));
        }
        if !FEATURE_GATES.iter().any(|gate| gate.name == name.trim()) {
            return Err(FlagError::new(format!("unrecognized feature gate: {name}")));
        }
    }
    Ok(())
}

/// Parses a boolean in the forms that etcd's flags accept, such as `1`, `t` or `True`. Unit files
/// use all of them.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::find_flag;
    use super::*;

    #[test]
    fn the_reason_of_an_invalid_value_is_reported() {
        for (flag, value, why) in [
            ("feature-gates", "Nonsense=true", "unrecognized feature gate: Nonsense"),
            ("feature-gates", "AllBeta", "missing bool value for AllBeta"),
            ("max-txn-ops", "-1", "parse error"),
            ("max-learners", "x", "parse error"),
            ("grpc-keepalive-timeout", "5", "parse error"),
            ("initial-cluster-state", "x", "invalid value \"x\""),
            ("cors", "x", "URL scheme must be http, https, unix, or unixs: x"),
            ("listen-peer-urls", "x", "URL scheme must be http, https, unix, or unixs: x"),
        ] {
            let refused = check_flag_value(find_flag(flag).unwrap(), value).unwrap_err();
            assert_eq!(refused.text, why, "{flag} {value}");
        }
        for (flag, value) in [
            ("feature-gates", "AllBeta=true, InitialCorruptCheck=f"),
            ("listen-peer-urls", "http://127.0.0.1:1, unix://a:1"),
            ("listen-metrics-urls", ""),
            ("cors", "*"),
            ("quota-backend-bytes", "8589934592"),
        ] {
            assert_eq!(check_flag_value(find_flag(flag).unwrap(), value), Ok(()), "{flag} {value}");
        }
    }
}
