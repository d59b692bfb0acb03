//! Parses integers in the forms that etcd reads: Go's in flags, YAML 1.1's in its configuration
//! file.

/// Parses an integer as Go does: `1000`, `1_000`, `0x3e8`, `0b11`, and octal `0o17` or `017`.
pub(super) fn parse_go_integer(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if !unsigned.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }

    let plain = unsigned.replace('_', "").to_ascii_lowercase();
    let (digits, radix) = match plain.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ if plain.starts_with('0') && !plain.contains(['8', '9']) => (plain.as_str(), 8),
        _ => (plain.as_str(), 10),
    };

    // `from_str_radix` would accept a second sign.
    if digits.starts_with(['-', '+']) {
        return None;
    }
    let number = i128::from_str_radix(digits, radix).ok()?;
    Some(if text.starts_with('-') { -number } else { number })
}

/// Parses a YAML number that has no fraction. Helm writes large integers as `8.589934592e+09`.
pub(super) fn parse_yaml_whole_number(text: &str) -> Option<i128> {
    parse_go_integer(text).or_else(|| {
        // Rust prints a float without an exponent, and with a dot only if it has a fraction.
        text.replace('_', "").parse::<f64>().ok()?.to_string().parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_the_forms_of_go() {
        for text in ["16", "+16", "1_6", "0x10", "0X1_0", "020", "0o20", "0b10000"] {
            assert_eq!(
                (parse_go_integer(text), parse_yaml_whole_number(text)),
                (Some(16), Some(16)),
                "{text}"
            );
        }
        assert_eq!(["0", "-0x10", "09"].map(parse_go_integer), [Some(0), Some(-16), Some(9)]);
        for text in ["", "-", "x", "0x", "0x-1", "--1", "1.5", "1 ", "1,000", "inf", "1é"] {
            assert_eq!(
                (parse_go_integer(text), parse_yaml_whole_number(text)),
                (None, None),
                "{text}"
            );
        }
    }

    #[test]
    fn a_float_without_a_fraction_is_a_whole_number() {
        assert_eq!(parse_yaml_whole_number("8.589934592e+09"), Some(8 << 30));
        assert_eq!(["1e3", "1_000.0", ".1E4"].map(parse_yaml_whole_number), [Some(1000); 3]);
        assert_eq!(["1e-3", "1e99", "nan"].map(parse_yaml_whole_number), [None; 3]);
        assert_eq!(parse_go_integer("1e3"), None);
    }
}
