//! [`PrefixQuotas`]: the operator's quotas for prefixes, such as `/registry/events/=500MiB,auto`.

use std::fmt;
use std::str::FromStr;

use super::group::{key_text, parse_key_text};

/// The most prefixes that can have a quota. Every write is compared with each prefix.
const QUOTA_PREFIXES_MAX: usize = 256;
const AUTO_KEYWORD: &str = "auto";
const OFF_KEYWORDS: [&str; 2] = ["off", "none"];
/// The characters trimmed from a setting: quotes, which environment files pass on, and invisible
/// marks of copied text.
const TRIMMED_CHARS: [char; 8] = ['"', '\'', '“', '”', '‘', '’', '\u{feff}', '\u{200b}'];
const QUOTA_SEPARATORS: [char; 3] = [',', ';', '\n'];
/// The units of a size, in which case is ignored. The final `B` is optional, as in Kubernetes.
const SIZE_UNITS: [(&str, u64); 9] = [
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

/// The operator's quotas for key prefixes. The default has no quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixQuotas {
    /// Distinct prefixes, and the bytes that their live keys may take.
    pub(super) prefixes: Vec<(Vec<u8>, u64)>,
    /// Whether the `auto` quota is on: a nearly full store refuses new keys under the prefix that
    /// fills it.
    pub(super) is_auto: bool,
}

impl PrefixQuotas {
    /// Returns whether neither a prefix quota nor the `auto` quota is configured.
    pub fn is_off(&self) -> bool {
        self.prefixes.is_empty() && !self.is_auto
    }

    /// Returns an escaped form of a setting that kat 0.3.0 has stored, if its prefixes would now be
    /// refused as likely mistakes. Returns `None` if it is valid, or invalid for another reason.
    pub fn escape_stored(text: &str) -> Option<String> {
        text.parse::<PrefixQuotas>().err()?;
        Some(PrefixQuotas::parse_with_check(text, |_| None).ok()?.to_string())
    }

    /// Parses a list of quotas. `check` returns the reason for refusing a prefix, or `None` to
    /// accept it.
    fn parse_with_check(
        text: &str,
        check: fn(&str) -> Option<&str>,
    ) -> Result<PrefixQuotas, String> {
        let mut quotas = PrefixQuotas::default();
        if OFF_KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(unquoted(text))) {
            return Ok(quotas);
        }

        for item in text.split(QUOTA_SEPARATORS).flat_map(split_quota_items) {
            if item.eq_ignore_ascii_case(AUTO_KEYWORD) {
                quotas.is_auto = true;
                continue;
            }

            // A prefix may contain `=`, so the size follows the last one.
            let parts = item.rsplit_once('=').map(|(name, size)| (unquoted(name), unquoted(size)));
            let has_prefix = |(name, _): &(&str, &str)| name.contains(|letter| letter != '*');
            let Some((name, size)) = parts.filter(has_prefix) else {
                return Err(format!(
                    "{item:?} is neither PREFIX=SIZE nor {AUTO_KEYWORD}; in a prefix, write a \
                     space as \\x20, a comma as \\x2c and a semicolon as \\x3b"
                ));
            };

            if let Some(why) = check(name) {
                return Err(format!("{item:?} {why}; if keys do begin so, write it with \\xNN"));
            }

            let prefix = parse_key_text(name.trim_end_matches('*'));
            let bytes = parse_size(size)
                .ok_or_else(|| format!("{size:?} is no size such as 500MiB, 1.5GiB or 4096"))?;

            if quotas.prefixes.iter().any(|(known, _)| *known == prefix) {
                return Err(format!("the prefix {name:?} has two quotas"));
            }
            if quotas.prefixes.len() == QUOTA_PREFIXES_MAX {
                return Err(format!("more than {QUOTA_PREFIXES_MAX} prefixes have a quota"));
            }
            quotas.prefixes.push((prefix, bytes));
        }
        Ok(quotas)
    }
}

impl FromStr for PrefixQuotas {
    type Err = String;

    fn from_str(text: &str) -> Result<PrefixQuotas, String> {
        PrefixQuotas::parse_with_check(text, likely_prefix_mistake)
    }
}

/// Splits text at its spaces, except those around `=` and before a unit.
fn split_quota_items(text: &str) -> Vec<String> {
    let mut items: Vec<String> = Vec::new();
    for word in text.split_whitespace().map(unquoted).filter(|word| !word.is_empty()) {
        let is_unit =
            word.chars().all(char::is_alphabetic) && !word.eq_ignore_ascii_case(AUTO_KEYWORD);
        let continues = |last: &&mut String| {
            let has_number = last.ends_with(|letter: char| letter.is_ascii_digit());
            let is_size = last.ends_with('=') && !word.contains('=');
            is_size || word.starts_with('=') || (has_number && is_unit)
        };
        match items.last_mut().filter(continues) {
            Some(last) => last.push_str(word),
            None => items.push(word.to_owned()),
        }
    }
    items
}

/// Returns the reason why the text before `=SIZE` is probably a mistake; `None` if it is a
/// plausible prefix.
fn likely_prefix_mistake(written: &str) -> Option<&str> {
    let name = written.trim_end_matches('*');

    let first_word =
        if name.ends_with(':') { name } else { name.split(['=', ':']).next().unwrap_or(name) };
    let mut keywords = OFF_KEYWORDS.iter().chain([&AUTO_KEYWORD]);
    if keywords.any(|keyword| keyword.eq_ignore_ascii_case(first_word)) {
        return Some("gives a value to a word that takes none");
    }

    let begins_with_size = |rest: &str| {
        let ends_word = |letter: char| !letter.is_alphanumeric() && letter != '.';
        let word = rest.split(ends_word).next().unwrap_or(rest);
        word.ends_with(char::is_alphabetic) && parse_size(word).is_some()
    };

    // In `/a=1GiB/b=2GiB`, the first quota would become a part of the second prefix.
    if name.split('=').skip(1).any(begins_with_size) {
        return Some("contains a second quota: put a comma between two");
    }

    let patterns = [".*", ".+", "...", "/|/", "/%="];
    if name.contains(|letter| "*?^$[]{}()…".contains(letter))
        || patterns.iter().any(|pattern| format!("{written}=").contains(pattern))
        || name.split('\\').skip(1).any(|rest| !rest.starts_with('x'))
    {
        return Some("has a pattern, but a prefix is plain text without wildcards");
    }

    // The caller has cut off the last `=`. The search puts it back, to find `+=` and the like.
    let operators = ["==", "=/", "+=", "!=", "~=", "/:="];
    if name.starts_with('=')
        || name.contains(['<', '>'])
        || operators.iter().any(|operator| format!("{name}=").contains(operator))
    {
        return Some("needs a single = between the prefix and the size");
    }
    None
}

/// Removes the spaces and quotes around the value of a setting.
pub fn unquoted(text: &str) -> &str {
    text.trim_matches(|it: char| it.is_whitespace() || TRIMMED_CHARS.contains(&it))
}

impl fmt::Display for PrefixQuotas {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut items = Vec::new();
        for (prefix, bytes) in &self.prefixes {
            let unit =
                SIZE_UNITS.iter().find(|(_, unit)| bytes >= unit && bytes.is_multiple_of(*unit));
            let (name, unit) = unit.copied().unwrap_or(("", 1));
            items.push(format!("{}={}{name}B", escape_prefix(prefix), bytes / unit));
        }
        if self.is_auto {
            items.push(AUTO_KEYWORD.to_owned());
        }
        formatter.write_str(&items.join(","))
    }
}

/// Writes a prefix as text that the parser of the setting reads back as that prefix.
fn escape_prefix(prefix: &[u8]) -> String {
    let text = key_text(prefix);

    // The parser refuses a likely mistake, unless its first letter and punctuation are escaped.
    let is_odd = likely_prefix_mistake(&text).is_some();
    let escape = |(at, letter): (usize, char)| {
        let is_suspect =
            is_odd && !"/\\".contains(letter) && (at == 0 || !letter.is_alphanumeric());
        let is_syntax =
            ",;=*".contains(letter) || letter.is_whitespace() || TRIMMED_CHARS.contains(&letter);
        if is_suspect || is_syntax {
            letter.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect()
        } else {
            letter.to_string()
        }
    };
    text.char_indices().map(escape).collect()
}

/// Reads a size such as `500MiB`, `1.5GB` or `4096`. The result is below 2^63.
pub fn parse_size(text: &str) -> Option<u64> {
    let digits = text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len());
    let (number, name) = text.split_at(digits);
    let name = name.trim_start().strip_suffix(['B', 'b']).unwrap_or(name.trim_start());
    let (_, unit) = SIZE_UNITS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // The dot in `500.000` may separate thousands.
    if *unit == 1 && !fraction.is_empty() {
        return None;
    }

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
            (" auto , a=b = 1.5 Gi, c=2kb,", "a\\x3db=1536MiB,c=2000B,auto"),
            ("a\\x2cb\\x20=0", "a\\x2cb\\x20=0B"),
        ] {
            let quotas: PrefixQuotas = text.parse().unwrap();
            assert_eq!((quotas.to_string().as_str(), quotas.is_off()), (written, text.is_empty()));
            assert_eq!(written.parse(), Ok(quotas));
        }
    }

    #[test]
    fn separators_quotes_and_a_final_asterisk_change_no_quota() {
        for text in [
            "/a/=1MiB;/b/=2MiB;auto",
            "auto /a/=1MiB\t/b/=2097152",
            "/a/ = 1 MiB /b/ =2\u{a0}mi AUTO",
            "\u{feff}/a/=1MiB\r\n/b/=2MiB\r\nauto\r\n",
            "\"/a/=1MiB,/b/=2MiB,auto\"",
            "\"/a/\"='1MiB', “/b/=2MiB”, 'auto'",
            "/a/*=1MiB,/b/**=2MiB,auto",
        ] {
            assert_eq!(text.parse::<PrefixQuotas>(), "/a/=1MiB,/b/=2MiB,auto".parse(), "{text}");
        }
        for text in ["off", "None", "\"\""] {
            assert!(text.parse::<PrefixQuotas>().unwrap().is_off(), "{text}");
        }
        let special: PrefixQuotas = "\\x22it's\\x3b/shard=1/\\x2a=1MiB".parse().unwrap();
        assert_eq!(special.prefixes, [(b"\"it's;/shard=1/*".to_vec(), 1 << 20)]);
        assert_eq!(special.to_string().parse(), Ok(special));
    }

    #[test]
    fn an_odd_prefix_is_refused_unless_it_is_escaped_or_was_stored() {
        let names = r"auto AUTO off auto=/a/ auto:/a/ /a/.* /a/.+ ^/a/ /a/$ /a/[0-9] /a/? /(a|b)/
            /a/|/b/ /a/... /a/% ${ROOT}/a/ \/a\/ [/a/ /a/= =/a/ /a/< /a/> /a/: /a/+ /a/<id>/ X=/a/";
        for text in names.split_whitespace().map(|name| format!("{name}=85")) {
            assert!(text.parse::<PrefixQuotas>().is_err(), "{text}");
            let escaped = PrefixQuotas::escape_stored(&text).unwrap();
            assert_eq!(escaped.parse(), PrefixQuotas::parse_with_check(&text, |_| None), "{text}");
        }
        for name in ["auto/", "auto:", "user:", "a|", "com.example.", "/a.io/b-", "/%2F/", "/c++/"]
        {
            let quotas: PrefixQuotas = format!("{name}=1").parse().unwrap();
            assert_eq!(quotas.prefixes, [(name.into(), 1)]);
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
            ("/a/ /b/=1MiB", "a space as \\x20"),
            ("/a/=1MiB|/b/=1MiB", "put a comma"),
            ("/a/= /b/=1MiB", "\"\" is no size"),
            ("/a/*/b/=1MiB", "wildcards"),
            ("/a/=500.000", "is no size"),
            ("/a/=1,5GiB", "is neither"),
        ] {
            let error = text.parse::<PrefixQuotas>().unwrap_err();
            assert!(error.contains(named), "{text}: {error}");
        }
    }

    #[test]
    fn too_many_prefixes_are_refused() {
        let parse = |count: usize| {
            let items: Vec<_> = (0..count).map(|number| format!("/{number}/=1MiB")).collect();
            items.join(",").parse::<PrefixQuotas>().map(|quotas| quotas.prefixes.len())
        };
        assert_eq!(parse(256), Ok(256));
        assert_eq!(parse(257), Err("more than 256 prefixes have a quota".to_owned()));
    }
}
