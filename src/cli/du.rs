//! `kat-agent du`: shows which prefixes and keys fill the store.

use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::Args;

use crate::endpoints::EndpointArgs;
use crate::global::{GlobalArgs, block_on};
use crate::table::format_table;
use kat_core::store::key_text;
use kat_proto::units::{duration, size};
use kat_server::errors::Failure;
use kat_server::log::printable;
use kat_server::member::du::{Arguments, QUERY, Report, Row};

const EXAMPLES: &str = "Examples:
  kat-agent du                                       the largest prefixes of this node's store
  kat-agent du /registry/pods/                       the groups below one of them
  kat-agent du --endpoints http://127.0.0.1:2379     the same for drop-in and embedded members
  kat-agent du -o json                               exact numbers

LIVE is the size of the newest versions, and HISTORY that of older ones, which a compaction frees.
Both are exact, and counted as the store's quota counts them. LAST HOUR is the change of their
sum; ~ marks an estimate.
";

const DU_QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const HOUR_SECONDS: u64 = 3600;

/// `kat-agent du ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct DuArgs {
    /// Show the groups below this prefix; \xNN stands for any byte
    prefix: Option<String>,
    /// Show at most so many groups
    #[arg(long, value_name = "ROWS", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Queries one member for the sizes of its prefixes, and prints them.
pub(crate) fn run(args: &DuArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let target = args.endpoints.read_target(global)?;
    let prefix = args.prefix.as_deref().map(escape_non_utf8_argument).unwrap_or_default();
    let arguments = Arguments { prefix, limit: Some(args.limit.into()) };
    let (report, asked): (Report, _) =
        block_on(target.ask_named(QUERY, &arguments, DU_QUERY_TIMEOUT))??;
    global.print_query_result(Some(&asked), &report, format_report(&report).trim_end());
    Ok(())
}

/// Recovers the original bytes of an argument whose invalid UTF-8 was replaced before parsing, and
/// returns the argument with those bytes as `\xNN`.
pub(crate) fn escape_non_utf8_argument(argument: &str) -> String {
    let Some(raw) = std::env::args_os().rfind(|word| word.to_string_lossy() == argument) else {
        return argument.to_owned();
    };
    let chunks = raw.as_bytes().utf8_chunks();
    chunks.flat_map(|chunk| [chunk.valid().to_owned(), key_text(chunk.invalid())]).collect()
}

/// Escapes a leading `(`, and a leading or trailing space, so that a key in the table cannot look
/// like a summary row such as `(total)`, or like another key.
fn escape_key_name(prefix: &str) -> String {
    let prefix = prefix.strip_suffix(' ').map_or(prefix.to_owned(), |rest| format!("{rest}\\x20"));
    match prefix.as_bytes().first() {
        Some(first @ (b' ' | b'(')) => format!("\\x{first:02x}{}", &prefix[1..]),
        _ => prefix,
    }
}

/// Formats the tables of prefixes, long histories and quotas, followed by the footnotes.
fn format_report(report: &Report) -> String {
    let mut rows: Vec<_> =
        report.rows.iter().map(|row| table_cells(&escape_key_name(&row.prefix), row)).collect();
    rows.extend(report.others.iter().map(|row| table_cells("(others)", row)));
    // The total of a single row would only repeat it.
    if rows.len() != 1 {
        rows.push(table_cells("(total)", &report.total));
    }
    let mut parts = vec![format_table(["PREFIX", "KEYS", "LIVE", "HISTORY", "LAST HOUR"], &rows)];

    if !report.long_histories.is_empty() {
        let rows = report.long_histories.iter().map(|history| {
            [
                escape_key_name(&history.key),
                format_count(history.versions),
                size(history.history_bytes),
            ]
        });
        let headings = ["KEY WITH A LONG HISTORY", "VERSIONS", "HISTORY"];
        parts.push(format_table(headings, &Vec::from_iter(rows)));
    }

    if !report.quotas.is_empty() {
        let rows = report.quotas.iter().map(|quota| {
            let limit = if quota.auto { "auto".to_owned() } else { size(quota.quota_bytes) };
            let state = if quota.closed { "closed" } else { "open" };
            [escape_key_name(&quota.prefix), size(quota.live_bytes), limit, state.to_owned()]
        });
        let headings = ["PREFIX WITH A QUOTA", "LIVE", "QUOTA", "STATE"];
        parts.push(format_table(headings, &Vec::from_iter(rows)));
    }

    parts.push(report_footnotes(report).join("\n"));
    parts.join("\n")
}

/// Returns the lines below the tables: the closed quotas, and the limits of the numbers.
fn report_footnotes(report: &Report) -> Vec<String> {
    let mut notes = Vec::new();
    for quota in report.quotas.iter().filter(|quota| quota.closed) {
        let (problem, fix) = quota.explain();
        notes.push(format!("!  {problem}. {fix}"));
    }
    if !report.quotas.is_empty() {
        notes.push(format!("The quotas are those of the member {}.", printable(&report.member)));
    }

    if report.growth_seconds < HOUR_SECONDS {
        let time = duration(report.growth_seconds);
        notes.push(format!("LAST HOUR covers the {time} since this member started."));
    }
    if report.rows.iter().chain([&report.total]).any(|row| row.growth_is_estimate) {
        notes.push("~ marks an estimate.".to_owned());
    }
    if !report.complete {
        notes.push(
            "There are too many groups to compare all: those below 0.1% may be in (others)."
                .to_owned(),
        );
    }
    notes
}

fn table_cells(name: &str, row: &Row) -> [String; 5] {
    let about = if row.growth_is_estimate { "~" } else { "" };
    let growth = match row.growth_bytes {
        0 => format!("{about}0"),
        ..0 => format!("{about}-{}", size(row.growth_bytes.unsigned_abs())),
        1.. => format!("{about}+{}", size(row.growth_bytes.unsigned_abs())),
    };
    [name.to_owned(), format_count(row.keys), size(row.live_bytes), size(row.history_bytes), growth]
}

/// Formats a count: `812`, `54K` or `1.6M`.
fn format_count(count: u64) -> String {
    match count {
        ..10_000 => count.to_string(),
        10_000..1_000_000 => format!("{}K", count / 1000),
        _ => format!("{}.{}M", count / 1_000_000, count / 100_000 % 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_marks_an_estimate_and_the_direction_of_its_growth() {
        let row = |growth_bytes, growth_is_estimate| Row {
            keys: 1_600_000,
            live_bytes: 1_400_000_000,
            history_bytes: 90,
            growth_bytes,
            growth_is_estimate,
            ..Row::default()
        };
        assert_eq!(
            table_cells("a/", &row(310_000_000, false)),
            ["a/", "1.6M", "1.3GiB", "90B", "+295MiB"]
        );
        assert_eq!(table_cells("a/", &row(-2500, true))[4], "~-2.4KiB");
    }

    #[test]
    fn no_key_looks_like_a_summary_or_a_blank_row() {
        let names = ["(total)", " ", " a ", "a (b)"].map(escape_key_name);
        assert_eq!(names, ["\\x28total)", "\\x20", "\\x20a\\x20", "a (b)"]);
    }
}
