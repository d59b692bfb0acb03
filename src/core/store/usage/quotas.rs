//! [`PrefixQuotas`]: the operator's quotas for prefixes, such as `/registry/events/=500MiB,auto`.

use std::fmt;
use std::str::FromStr;

use super::group::{key_text, parse_key_text};

/// Every write is compared with each prefix.
const PREFIXES_MAX: usize = 256;
const AUTO: &str = "auto";
/// The units of a size, in which case is ignored. The final `B` is optional, as in Kubernetes.
const UNITS: [(&str, u64); 9] = [
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("", 1),
    ("K", 1_000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
];

/// The quotas of prefixes. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixQuotas {
    /// Distinct prefixes, and the bytes that their live keys may take.
    pub(super) prefixes: Vec<(Vec<u8>, u64)>,
    /// Whether a store that is nearly full closes the prefix that fills it.
    pub(super) is_auto: bool,
}

impl PrefixQuotas {
    /// Whether no prefix is ever closed.
    pub fn is_off(&self) -> bool {
        self.prefixes.is_empty() && !self.is_auto
    }
}

impl FromStr for PrefixQuotas {
    type Err = String;

    fn from_str(text: &str) -> Result<PrefixQuotas, String> {
        let mut quotas = PrefixQuotas::default();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            if item.eq_ignore_ascii_case(AUTO) {
                quotas.is_auto = true;
                continue;
            }
            let parts = item.rsplit_once('=').filter(|(prefix, _)| !prefix.is_empty());
            let Some((name, size)) = parts else {
                return Err(format!("{item:?} is neither PREFIX=SIZE nor {AUTO}"));
            };
            let (prefix, size) = (parse_key_text(name.trim_end()), size.trim_start());
            let bytes = parse_size(size)
                .ok_or_else(|| format!("{size:?} is no size such as 500MiB, 1.5GB or 4096"))?;
            if quotas.prefixes.iter().any(|(known, _)| *known == prefix) {
                return Err(format!("the prefix {name:?} has two quotas"));
            }
            if quotas.prefixes.len() == PREFIXES_MAX {
                return Err(format!("more than {PREFIXES_MAX} prefixes have a quota"));
            }
            quotas.prefixes.push((prefix, bytes));
        }
        Ok(quotas)
    }
}

impl fmt::Display for PrefixQuotas {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let item = |(prefix, bytes): &(Vec<u8>, u64)| {
            let escape = |letter: char| match letter == ',' || letter.is_whitespace() {
                true => letter.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect(),
                false => letter.to_string(),
            };
            let prefix: String = key_text(prefix).chars().map(escape).collect();
            let unit = UNITS.iter().find(|(_, unit)| bytes >= unit && bytes.is_multiple_of(*unit));
            let (name, unit) = unit.copied().unwrap_or(("", 1));
            format!("{prefix}={}{name}B", bytes / unit)
        };
        let items = self.prefixes.iter().map(item).chain(self.is_auto.then(|| AUTO.to_owned()));
        formatter.write_str(&items.collect::<Vec<_>>().join(","))
    }
}

/// Reads a size such as `500MiB`, `1.5GB` or `4096`. The result is below 2^63.
pub fn parse_size(text: &str) -> Option<u64> {
    let digits = text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len());
    let (number, name) = text.split_at(digits);
    let name = name.trim_start().strip_suffix(['B', 'b']).unwrap_or(name.trim_start());
    let (_, unit) = UNITS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let scaled =
        format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(u128::from(*unit))?;
    let bytes = scaled / 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    i64::try_from(bytes).ok().map(i64::unsigned_abs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_written_as_it_is_read() {
        for (text, written) in [
            ("", ""),
            ("/registry/events/=500MiB,auto", "/registry/events/=500MiB,auto"),
            (" auto , a=b = 1.5 Gi, c=2kb,", "a=b=1536MiB,c=2000B,auto"),
            ("a\\x2cb\\x20=0", "a\\x2cb\\x20=0B"),
        ] {
            let quotas: PrefixQuotas = text.parse().unwrap();
            assert_eq!((quotas.to_string().as_str(), quotas.is_off()), (written, text.is_empty()));
            assert_eq!(written.parse(), Ok(quotas));
        }
    }

    #[test]
    fn a_mistake_is_named() {
        for (text, named) in [
            ("/a/", "\"/a/\" is neither"),
            ("=5MiB", "is neither"),
            ("/a/=", "\"\" is no size"),
            ("/a/=-1", "\"-1\" is no size"),
            ("/a/=1.2.3MB", "is no size"),
            ("/a/=5 apples", "is no size"),
            ("/a/=99999999999TiB", "is no size"),
            ("/a/=1,/a/=2", "two quotas"),
        ] {
            let error = text.parse::<PrefixQuotas>().unwrap_err();
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
