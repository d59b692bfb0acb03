//! Writes durations and sizes for people, with one or two units.

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A duration: `12s`, `4m`, `9h` or `3d 4h`.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..MINUTE => format!("{seconds}s"),
        MINUTE..HOUR => format!("{}m", seconds / MINUTE),
        HOUR..DAY => format!("{}h", seconds / HOUR),
        _ if seconds % DAY < HOUR => format!("{}d", seconds / DAY),
        _ => format!("{}d {}h", seconds / DAY, seconds % DAY / HOUR),
    }
}

/// A number of bytes in binary units, rounded down: `90B`, `20KiB` or `1.2GiB`. It is one word, in
/// the form that settings take. `bytes` in the page's `elements.js` writes the same.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let power = bytes.max(1).ilog(1024);
    let (tenths, unit) = ((u128::from(bytes) * 10) >> (10 * power), UNITS[power as usize]);
    match tenths {
        0..100 if tenths % 10 > 0 => format!("{}.{}{unit}", tenths / 10, tenths % 10),
        _ => format!("{}{unit}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
