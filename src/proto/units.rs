//! Parses durations, and formats durations and sizes for display, with one or two units.
//!
//! jiff parses each number with its unit. It cannot parse a whole duration as Go does, in which
//! units come in any order, repeat, and have fractions anywhere.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;

const MINUTE_SECONDS: u64 = 60;
const HOUR_SECONDS: u64 = 60 * MINUTE_SECONDS;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

/// The longest duration, a century. Longer ones are clamped, so that no deadline overflows.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * DAY_SECONDS);

/// Parses the duration of any flag: `0`, or a sum of numbers with units, such as `1.5s`, `1h30m` or
/// `2d`. A day has 24 hours.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = if text == "0" { "0s" } else { text };
    // Each round takes one number with its unit, such as `1h` from `1h30m`.
    loop {
        let unit_at = rest.find(char::is_alphabetic).unwrap_or(rest.len());
        let (number, tail) = rest.split_at(unit_at);
        rest = tail.trim_start_matches(char::is_alphabetic);

        // jiff refuses days, whose length depends on the date, and a number that begins with a dot.
        let (unit, factor) = match &tail[..tail.len() - rest.len()] {
            "d" | "day" | "days" => ("h", 24),
            "w" | "week" | "weeks" => ("h", 7 * 24),
            unit => (unit, 1),
        };

        let number = number.trim_start_matches([',', ' ']);
        let zero = if number.starts_with('.') { "0" } else { "" };
        let term = SpanParser::new().parse_unsigned_duration(format!("{zero}{number}{unit}"));
        sum = sum.saturating_add(term.ok()?.saturating_mul(factor));
        if rest.is_empty() {
            return Some(sum.min(DURATION_MAX));
        }
    }
}

/// Formats a duration for display: `12s`, `4m`, `9h` or `3d 4h`.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..MINUTE_SECONDS => format!("{seconds}s"),
        MINUTE_SECONDS..HOUR_SECONDS => format!("{}m", seconds / MINUTE_SECONDS),
        HOUR_SECONDS..DAY_SECONDS => format!("{}h", seconds / HOUR_SECONDS),
        _ if seconds % DAY_SECONDS < HOUR_SECONDS => format!("{}d", seconds / DAY_SECONDS),
        _ => format!("{}d {}h", seconds / DAY_SECONDS, seconds % DAY_SECONDS / HOUR_SECONDS),
    }
}

/// Formats a byte count in binary units, rounded down: `90B`, `20KiB` or `1.2GiB`. The result has
/// no space, so configuration settings accept it. The function `bytes` in the dashboard's
/// `elements.js` produces the same format.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let power = bytes.max(1).ilog(1024);
    let tenths = (u128::from(bytes) * 10) >> (10 * power);
    let unit = UNITS[power as usize];
    match tenths {
        0..100 if !tenths.is_multiple_of(10) => format!("{}.{}{unit}", tenths / 10, tenths % 10),
        _ => format!("{}{unit}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_sum_of_numbers_with_units() {
        for (texts, millis) in [
            ("0|0s|0d", 0),
            (".5s|0.5s|0,5s|500ms|500000us|500000µs|500000000ns", 500),
            ("1h30m|1h30m0s|30m1h|1.5h|+90m|1h 30m|1 hour, 30 mins|01:30:00|45m45m", 5_400_000),
            ("36h|1d12h|1.5d|1 day 12 hours", 129_600_000),
            ("2w|1w7d|2 weeks", 1_209_600_000),
        ] {
            for text in texts.split('|') {
                assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
            }
        }
        for text in "| |5|h|.s|5x|é|-1s|1h-5m|1h30|1h,|1h ago|1y|1mo|1e3s".split('|') {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn no_duration_overflows_a_deadline() {
        for text in ["4294967295d", "18446744073709551615s1s", "5124095576030431w", "876001h"] {
            assert_eq!(parse_duration(text), Some(DURATION_MAX), "{text}");
        }
        assert_eq!(parse_duration("99999999999999999999999h"), None);
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let written = [0, 59, 60, 3599, 3600, 86_399, 86_400, 89_999, 90_000, 273_600];
        let expected = ["0s", "59s", "1m", "59m", "1h", "23h", "1d", "1d", "1d 1h", "3d 4h"];
        assert_eq!(written.map(duration), expected);
    }

    #[test]
    fn sizes_are_as_precise_as_they_are_small() {
        let written = [0, 1023, 1024, (1 << 20) - 1, 3 << 19, 256 << 20, 2 << 30, u64::MAX];
        let expected = ["0B", "1023B", "1KiB", "1023KiB", "1.5MiB", "256MiB", "2GiB", "15EiB"];
        assert_eq!(written.map(size), expected);
    }
}
