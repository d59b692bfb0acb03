//! `kat-agent top`: shows which prefixes, clients, keys and watches load the cluster.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use clap::{Args, ValueEnum};
use tokio::time::{MissedTickBehavior, interval};

use crate::endpoints::EndpointArgs;
use crate::global::{Format, Global, block_on, escaped, print};
use crate::table::table;
use kat_node::admin::Target;
use kat_proto::units::size;
use kat_server::errors::Failure;
use kat_server::log::printable;
use kat_server::member::top::{Arguments, By, MEMBER_TIMEOUT, Row, Top};

const EXAMPLES: &str = "Examples:
  kat-agent top                      the prefixes that cause the most work, until Ctrl-C
  kat-agent top --by client --once   the clients, printed once
  kat-agent top --by watch -o json   the watches as JSON

Rates are means of the last minute, over all members. WORK is a row's estimated share of all work,
from the keys and bytes that its calls touch; the last seconds count most.
";

/// How often a terminal is redrawn.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// How long the member that merges the table may take, besides waiting for the other members.
const MERGE_TIMEOUT: Duration = Duration::from_secs(8);

/// Moves the cursor to the first line of the terminal, and erases the rest.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Longer keys lose their middle in the table.
const KEY_CHARS_MAX: usize = 72;

/// The cell without a value.
const NONE: &str = "-";

/// `kat-agent top ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct TopArgs {
    /// What the rows are
    #[arg(long, value_enum, value_name = "ROWS", default_value = "prefix")]
    by: Rows,
    /// Print the table once; the default without a terminal, and for JSON
    #[arg(long)]
    once: bool,
    /// The most rows
    #[arg(long, value_name = "COUNT", default_value = "20")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    limit: u16,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The values of `--by`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Rows {
    Prefix,
    Client,
    Key,
    Watch,
}

/// Prints the table once, or redraws it until a signal ends the process.
pub(crate) fn run(args: &TopArgs, global: &Global) -> Result<(), Failure> {
    let by = match args.by {
        Rows::Prefix => By::Prefix,
        Rows::Client => By::Client,
        Rows::Key => By::Key,
        Rows::Watch => By::Watch,
    };
    let arguments = Arguments { by, limit: Some(args.limit.into()) };
    let target = args.endpoints.target(global)?;
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    block_on(async {
        let top = ask(&target, arguments).await?;
        match global.format() {
            Format::Json => print(serde_json::json!(top)),
            Format::Text if args.once || is_dumb || !io::stdout().is_terminal() => {
                print(text(&top).trim_end());
            }
            Format::Text => redraw(&target, arguments, &top).await,
        }
        Ok(())
    })?
}

async fn ask(target: &Target, arguments: Arguments) -> Result<Top, Failure> {
    target.ask("top", &arguments, MEMBER_TIMEOUT + MERGE_TIMEOUT).await
}

/// Draws the table until the terminal is closed. An error replaces the table, because the member
/// may only be restarting. The terminal's modes are not changed, so an exit need not restore them.
async fn redraw(target: &Target, arguments: Arguments, first: &Top) {
    let (mut screen, mut ticks) = (titled(first), interval(REDRAW_EVERY));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    loop {
        let frame = format!("{CLEAR}{}\n", escaped(screen.trim_end()));
        if io::stdout().write_all(frame.as_bytes()).is_err() {
            return;
        }
        ticks.tick().await;
        screen = match ask(target, arguments).await {
            Ok(top) => titled(&top),
            Err(failure) => failure.to_string(),
        };
    }
}

fn titled(top: &Top) -> String {
    let members = top.members.join(", ");
    format!("The last {:.0}s of {}\n{}", top.seconds, printable(&members), text(top))
}

/// Returns the table, followed by notes on estimates and missing members.
fn text(top: &Top) -> String {
    let mut text = match top.by {
        By::Prefix => by_keys("PREFIX", &top.rows),
        By::Key => by_keys("KEY", &top.rows),
        By::Client => by_client(&top.rows),
        By::Watch => by_watch(&top.rows),
    };
    if top.estimate {
        text += "~  an estimate, which may be too low: there were too many rows to count all\n";
    }
    for missing in &top.missing {
        let line = format!("!  without the load of {}: {}", missing.member, missing.reason);
        text += &format!("{}\n", printable(&line));
    }
    text
}

fn by_keys(heading: &str, rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let [calls, bytes_in, bytes_out, p99, work] = figures(row);
        let client = match row.clients {
            0 | 1 => row.client.clone(),
            all => format!("{} (+{})", row.client, all - 1),
        };
        [key(row), row.op.clone(), calls, bytes_in, bytes_out, p99, work, client]
    };
    let headings = [heading, "OP", "CALLS/s", "IN/s", "OUT/s", "p99", "WORK", "CLIENT"];
    table(headings, &rows.iter().map(cells).collect::<Vec<_>>())
}

fn by_client(rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let [calls, bytes_in, bytes_out, p99, work] = figures(row);
        let port = row.port.map_or(NONE.to_owned(), |port| port.to_string());
        let mostly = match row.key {
            Some(_) => format!("{} {}", row.op, key(row)),
            None => row.op.clone(),
        };
        let members = row.members.join(",");
        [row.client.clone(), port, members, calls, bytes_in, bytes_out, p99, work, mostly]
    };
    let headings =
        ["CLIENT", "PORT", "MEMBERS", "CALLS/s", "IN/s", "OUT/s", "p99", "WORK", "MOSTLY"];
    table(headings, &rows.iter().map(cells).collect::<Vec<_>>())
}

fn by_watch(rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let [created, _, bytes_out, _, work] = figures(row);
        let events = marked(row, &rate(row.events_per_second));
        [key(row), events, bytes_out, created, work, row.client.clone()]
    };
    let headings = ["WATCH", "EVENTS/s", "OUT/s", "CREATED/s", "WORK", "CLIENT"];
    table(headings, &rows.iter().map(cells).collect::<Vec<_>>())
}

/// The calls, the bytes in and out, the latency and the work of a row.
fn figures(row: &Row) -> [String; 5] {
    let p99 = match row.p99_ms {
        None => NONE.to_owned(),
        Some(millis) if millis < 10.0 => format!("{:.1}ms", millis.max(0.1)),
        Some(millis) if millis < 1000.0 => format!("{millis:.0}ms"),
        Some(millis) => format!("{:.1}s", millis / 1000.0),
    };
    let work = match row.work_percent {
        percent if percent < 1.0 => "<1%".to_owned(),
        percent => format!("{percent:.0}%"),
    };
    [
        marked(row, &rate(row.calls_per_second)),
        marked(row, &bytes(row.in_bytes_per_second)),
        marked(row, &bytes(row.out_bytes_per_second)),
        p99,
        work,
    ]
}

fn marked(row: &Row, figure: &str) -> String {
    format!("{}{figure}", if row.estimate { "~" } else { "" })
}

fn rate(rate: f64) -> String {
    match rate {
        rate if rate <= 0.0 => "0".to_owned(),
        rate if rate < 0.1 => format!("{rate:.2}"),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => format!("{rate:.0}"),
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn bytes(rate: f64) -> String {
    size(rate.ceil() as u64)
}

fn key(row: &Row) -> String {
    let Some(key) = row.key.as_deref() else { return NONE.to_owned() };
    if key.is_empty() {
        return "(all keys)".to_owned();
    }
    let mut chars: Vec<char> = key.chars().chain(row.range.then_some('*')).collect();
    if chars.len() > KEY_CHARS_MAX {
        let middle = KEY_CHARS_MAX / 2..chars.len() - KEY_CHARS_MAX / 2 + 3;
        chars.splice(middle, "...".chars());
    }
    chars.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_server::member::top::Missing;

    #[test]
    fn the_table_marks_estimates_and_names_missing_members() {
        let pods = Row {
            key: Some("/registry/pods/".to_owned()),
            op: "list".to_owned(),
            client: "kube-apiserver 10.0.0.5".to_owned(),
            clients: 3,
            calls_per_second: 41.2,
            in_bytes_per_second: 2048.0,
            out_bytes_per_second: 180e6,
            p99_ms: Some(900.0),
            work_percent: 93.4,
            estimate: true,
            ..Row::default()
        };
        let missing = vec![Missing { member: "c\x1b".to_owned(), reason: "it is down".to_owned() }];
        let top = Top { estimate: true, missing, rows: vec![pods], ..Top::default() };
        let text = text(&top);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], "PREFIX           OP    CALLS/s  IN/s   OUT/s    p99    WORK  CLIENT");
        let figures = "list  ~41      ~2KiB  ~171MiB  900ms  93%";
        assert_eq!(lines[1], format!("/registry/pods/  {figures}   kube-apiserver 10.0.0.5 (+2)"));
        assert!(lines[2].starts_with("~  an estimate"), "{text}");
        assert_eq!(lines[3], "!  without the load of c\\u001b: it is down");
    }

    #[test]
    fn a_long_key_keeps_its_beginning_and_its_end() {
        let row = |key: &str| Row { key: Some(key.to_owned()), range: true, ..Row::default() };
        let short = key(&row(&format!("/a/{}/z/", "ü".repeat(200))));
        assert!(short.starts_with("/a/ü") && short.ends_with("ü/z/*"), "{short}");
        assert_eq!(short.chars().count(), KEY_CHARS_MAX);
        assert_eq!([key(&row("")), key(&Row::default())], ["(all keys)", "-"]);
    }
}
