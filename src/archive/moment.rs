//! [`Moment`]: a time or a revision, as the operator types it. Times are milliseconds since 1970.

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use serde::{Deserialize, Serialize};

use kat_proto::units::parse_duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    Time(i64),
    Revision(i64),
}

/// How far timestamps may go backwards between revisions, in milliseconds. A write gets its
/// timestamp before its revision.
pub(crate) const CLOCK_TOLERANCE_MILLIS: i64 = 5000;

const TIME_FORMATS_HINT: &str = "write 14:02:00, \"2026-12-26 14:02:00\", 2026-12-26T14:02:00Z, or \
                     2h for two hours ago";

impl Moment {
    /// Parses a revision, an age such as `2h`, or a time, which is local unless it has an offset.
    ///
    /// # Errors
    /// Fails if the text has none of these forms, or if the local time is ambiguous.
    pub fn parse(text: &str) -> Result<Moment, String> {
        Moment::parse_at(text, &ZonedDateTime::now())
    }

    /// Parses like `parse`, with `now` as the current time and the local time zone.
    pub(crate) fn parse_at(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
        let text = text.trim();
        if let Ok(revision @ 1..) = text.parse() {
            return Ok(Moment::Revision(revision));
        }
        if let Some(age) = parse_age_millis(text.strip_suffix("ago").unwrap_or(text).trim()) {
            return Ok(Moment::Time((now.timestamp().as_millisecond() - age).max(0)));
        }

        // A `Timestamp` needs an offset, so a final ` UTC` becomes `Z`.
        let with_offset =
            text.strip_suffix(" UTC").map_or(text.to_owned(), |time| format!("{time}Z"));
        if let Ok(time) = with_offset.parse::<Timestamp>() {
            return Ok(Moment::Time(time.as_millisecond()));
        }

        let local = parse_local_time(text, now)
            .ok_or_else(|| format!("this is no time: {TIME_FORMATS_HINT}"))?;
        let zoned = now.time_zone().to_ambiguous_zoned_datetime(local).unambiguous().ok().ok_or(
            "this local time is ambiguous or does not exist, because the clocks changed then: add \
             the offset, as in 2026-10-25T02:30:00+02:00",
        )?;
        Ok(Moment::Time(zoned.timestamp().as_millisecond()))
    }
}

/// Parses an age such as `90s`, `2h` or `1d12h` into milliseconds.
fn parse_age_millis(text: &str) -> Option<i64> {
    // Without a unit, `14:02:00` is a time of the day.
    if !text.ends_with(char::is_alphabetic) {
        return None;
    }
    let age = parse_duration(text)?;
    age.as_millis().try_into().ok()
}

/// Parses a local date and time. The year or the date may be omitted, as in kat's own output.
fn parse_local_time(text: &str, now: &ZonedDateTime) -> Option<DateTime> {
    // The parser would drop an offset, and the name of a time zone.
    let clock = if text.contains(':') { text.rsplit([' ', 'T']).next() } else { None };
    if text.contains('[') || clock.is_some_and(|clock| clock.contains(['+', '-', 'Z', 'z'])) {
        return None;
    }

    let in_year = |year: i16| format!("{year}-{text}").parse::<DateTime>().ok();
    // A date without a year is the latest such date that is not in the future.
    let without_year = || {
        let this_year = in_year(now.year()).filter(|time| time.date() <= now.date());
        this_year.or_else(|| in_year(now.year() - 1))
    };
    let today = || {
        if clock != Some(text) {
            return None;
        }
        // The parser needs two digits for the hour, which `9:30` lacks.
        let time = text.parse::<Time>().or_else(|_| format!("0{text}").parse()).ok()?;
        Some(now.date().to_datetime(time))
    };
    today().or_else(|| text.parse().ok()).or_else(without_year)
}

pub fn now_millis() -> i64 {
    Timestamp::now().as_millisecond()
}

fn to_local_time(millis: i64) -> ZonedDateTime {
    Timestamp::from_millisecond(millis).unwrap_or_default().to_zoned_datetime(TimeZone::system())
}

/// Formats Unix milliseconds with the UTC offset, so that [`Moment::parse`] reads it in any zone.
pub fn show_time(millis: i64) -> String {
    to_local_time(millis).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

/// Formats Unix milliseconds as a local time without the year. The date is omitted if it is today,
/// unless `needs_date` is set.
pub fn short_time(millis: i64, needs_date: bool) -> String {
    let time = to_local_time(millis);
    let has_date = needs_date || time.date() != ZonedDateTime::now().date();
    time.strftime(if has_date { "%m-%d %H:%M:%S" } else { "%H:%M:%S" }).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Moment, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now: Timestamp = "2027-01-02T14:00:00Z".parse().unwrap();
        Moment::parse_at(text, &now.to_zoned_datetime(zone))
    }

    #[test]
    fn a_time_is_local_unless_it_has_an_offset() {
        for (text, utc) in [
            ("14:02:00", "2027-01-02T13:02:00Z"),
            ("9:05", "2027-01-02T08:05:00Z"),
            ("12-26 14:07:35", "2026-12-26T13:07:35Z"),
            ("2026-07-01 12:00", "2026-07-01T10:00:00Z"),
            ("2026-07-01", "2026-06-30T22:00:00Z"),
            ("2026-10-25T02:30:00+02:00", "2026-10-25T00:30:00Z"),
            ("2026-10-25 02:30:00.25 UTC", "2026-10-25T02:30:00.25Z"),
            ("1h30m ago", "2027-01-02T12:30:00Z"),
            ("1.5h", "2027-01-02T12:30:00Z"),
            ("4294967295w", "1970-01-01T00:00:00Z"),
            ("2d", "2026-12-31T14:00:00Z"),
        ] {
            let expected = Moment::Time(utc.parse::<Timestamp>().unwrap().as_millisecond());
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        assert_eq!(parse("8812"), Ok(Moment::Revision(8812)));
    }

    #[test]
    fn an_unclear_time_is_refused() {
        for text in ["2026-10-25 02:30", "2026-03-29 02:30:00"] {
            assert!(parse(text).unwrap_err().contains("ambiguous"), "{text}");
        }
        for text in [
            "",
            "0",
            "-5",
            "ago",
            "é",
            "14:02+02:00",
            "14:02Z",
            "25:00",
            "2x",
            "2026-12-26T14:02[Asia/Tokyo]",
        ] {
            assert!(parse(text).unwrap_err().contains("no time"), "{text}");
        }
    }
}
