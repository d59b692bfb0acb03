//! The columns of each view of `top`, and the table that fits them into a width.
//!
//! To fit, names are shortened first, then whole columns are dropped. Numbers are never shortened.

use serde::Serialize;

use crate::table::{self, GAP, WIDTH_MAX, shorten};
use kat_proto::units::size;
use kat_server::log::printable;
use kat_server::member::status::PingResponse;
use kat_server::member::top::{LoadGrouping, Row, Top};

/// The table cell for a value that does not exist.
const NONE: &str = "-";

/// The headings of the columns that a narrow table drops, in the order in which they are dropped.
const COLUMN_DROP_ORDER: [&str; 12] = [
    "MEMBERS",
    "CREATED/s",
    "p99",
    "PORT",
    "IN/s",
    "OUT/s",
    "CALLS/s",
    "EVENTS/s",
    "MOSTLY",
    "CLIENT",
    "OP",
    "WORK",
];

const PREFIX: Column = name("PREFIX", 18, key);
const KEY: Column = name("KEY", 18, key);
const WATCH: Column = name("WATCH", 18, key);
const OP: Column = name("OP", 8, |row| row.op.clone());
const MOSTLY: Column = name("MOSTLY", 18, operation);
const MEMBERS: Column = name("MEMBERS", 8, |row| row.members.join(","));
const PORT: Column = name("PORT", 5, |row| row.port.map_or(NONE.to_owned(), |it| it.to_string()));
const CLIENT: Column = name("CLIENT", 18, |row| match row.clients {
    0 | 1 => row.client.clone(),
    all => format!("{} (+{})", row.client, all - 1),
});
const CALLS: Column = figure("CALLS/s", |row| row.calls_per_second, rate);
const CREATED: Column = Column { heading: "CREATED/s", ..CALLS };
const EVENTS: Column = figure("EVENTS/s", |row| row.events_per_second, rate);
const IN: Column = figure("IN/s", |row| row.in_bytes_per_second, bytes);
const OUT: Column = figure("OUT/s", |row| row.out_bytes_per_second, bytes);
const P99: Column = figure("p99", |row| row.p99_ms.unwrap_or(-1.0), latency);
pub(super) const WORK: Column = figure("WORK", |row| row.work_percent, percent);

/// The load of the cluster, and the member that has collected it.
#[derive(Serialize)]
pub(super) struct TopAnswer {
    #[serde(flatten)]
    pub(super) top: Top,
    pub(super) asked: PingResponse,
}

/// A column of the `top` table: its heading, its minimum width, and how it formats a row's cell.
pub(super) struct Column {
    pub(super) heading: &'static str,
    /// The minimum width that the column keeps, as long as another column can be dropped instead.
    width_min: usize,
    content: Content,
}

enum Content {
    Name(fn(&Row) -> String),
    Figure(fn(&Row) -> f64, fn(f64) -> String),
}

impl TopAnswer {
    /// Formats the table, followed by a line on which members the data comes from, and any
    /// warnings.
    pub(super) fn text(&self, width: Option<usize>) -> String {
        let table = table(self.top.by, &Vec::from_iter(&self.top.rows), &WORK, width);
        let notes = [self.source()].into_iter().chain(self.notes());
        table + &notes.map(|note| printable(&note).into_owned()).collect::<Vec<_>>().join("\n")
    }

    /// Returns a line that names the queried member, and the members included in or missing from
    /// the figures.
    pub(super) fn source(&self) -> String {
        let Top { seconds, members, missing, .. } = &self.top;
        let missing: String = missing.iter().map(|it| format!(", not {}", it.member)).collect();
        format!("Asked {}: the last {seconds:.0}s of {}{missing}", self.asked, members.join(", "))
    }

    /// Returns the warnings below the table: one for each member whose load is missing, and one if
    /// the figures are estimates.
    pub(super) fn notes(&self) -> Vec<String> {
        let estimate =
            "~  an estimate, which may be too low: there were too many rows to count all";
        let missing = self.top.missing.iter();
        let missing =
            missing.map(|it| format!("!  without the load of {}: {}", it.member, it.reason));
        missing.chain(self.top.estimate.then(|| estimate.to_owned())).collect()
    }
}

impl Column {
    pub(super) fn is_figure(&self) -> bool {
        matches!(self.content, Content::Figure(..))
    }

    /// Returns this column's numeric value in a row, for sorting; 0 for a column of names.
    pub(super) fn value(&self, row: &Row) -> f64 {
        if let Content::Figure(value, _) = self.content { value(row) } else { 0.0 }
    }

    /// The heading, and a cell for each row.
    fn cells(&self, rows: &[&Row]) -> Vec<String> {
        let is_rate = self.heading.ends_with("/s");
        let cell = |row: &&Row| match self.content {
            Content::Name(text) => printable(&text(row)).into_owned(),
            Content::Figure(value, text) => {
                format!("{}{}", if is_rate && row.estimate { "~" } else { "" }, text(value(row)))
            }
        };
        [self.heading.to_owned()].into_iter().chain(rows.iter().map(cell)).collect()
    }
}

/// Returns the table columns for the `top` view that groups the load by `by`.
pub(super) fn of(by: LoadGrouping) -> &'static [Column] {
    match by {
        LoadGrouping::Prefix => &[PREFIX, OP, CALLS, IN, OUT, P99, WORK, CLIENT],
        LoadGrouping::Key => &[KEY, OP, CALLS, IN, OUT, P99, WORK, CLIENT],
        LoadGrouping::Client => &[CLIENT, PORT, MEMBERS, CALLS, IN, OUT, P99, WORK, MOSTLY],
        LoadGrouping::Watch => &[WATCH, EVENTS, OUT, CREATED, WORK, CLIENT],
    }
}

/// Formats the `top` table to fit into `width` terminal columns. The first column and the sort
/// column (`order`) are never dropped.
pub(super) fn table(
    by: LoadGrouping,
    rows: &[&Row],
    order: &Column,
    width: Option<usize>,
) -> String {
    let mut columns: Vec<_> = of(by).iter().map(|column| (column, column.cells(rows))).collect();
    if let Some(width) = width {
        fit(&mut columns, [of(by)[0].heading, order.heading], width);
    }
    let line = |at: usize| columns.iter().map(|(_, cells)| cells[at].clone()).collect();
    table::align(&(0..=rows.len()).map(line).collect::<Vec<_>>())
}

fn fit(columns: &mut Vec<(&Column, Vec<String>)>, kept: [&str; 2], width: usize) {
    // The column widths if each column may exceed its minimum width by `more`.
    let widths = |columns: &[(&Column, Vec<String>)], more: usize| -> Vec<usize> {
        let widest = |cells: &[String]| cells.iter().map(|it| table::width(it)).max().unwrap_or(0);
        let most = |column: &Column| (column.width_min + more).min(WIDTH_MAX);
        columns.iter().map(|(column, cells)| widest(cells).min(most(column))).collect()
    };
    let excess = |widths: &[usize]| {
        (widths.iter().sum::<usize>() + GAP * (widths.len() - 1)).saturating_sub(width)
    };
    for heading in COLUMN_DROP_ORDER.into_iter().filter(|heading| !kept.contains(heading)) {
        if excess(&widths(columns, 0)) > 0 {
            columns.retain(|(column, _)| column.heading != heading);
        }
    }
    let fits = |more: &usize| excess(&widths(columns, *more)) == 0;
    let mut widths = widths(columns, Vec::from_iter(1..WIDTH_MAX).partition_point(fits));
    widths[0] = widths[0].saturating_sub(excess(&widths));
    for ((_, cells), width) in columns.iter_mut().zip(widths) {
        cells.iter_mut().for_each(|cell| *cell = shorten(cell, width));
    }
}

const fn name(heading: &'static str, width_min: usize, text: fn(&Row) -> String) -> Column {
    Column { heading, width_min, content: Content::Name(text) }
}

const fn figure(heading: &'static str, value: fn(&Row) -> f64, text: fn(f64) -> String) -> Column {
    Column { heading, width_min: WIDTH_MAX, content: Content::Figure(value, text) }
}

/// Returns the operation of a row, with its key.
pub(super) fn operation(row: &Row) -> String {
    if row.key.is_some() { format!("{} {}", row.op, key(row)) } else { row.op.clone() }
}

fn key(row: &Row) -> String {
    match row.key.as_deref() {
        None => NONE.to_owned(),
        Some("") => "(all keys)".to_owned(),
        Some(key) => format!("{key}{}", if row.range { "*" } else { "" }),
    }
}

fn latency(millis: f64) -> String {
    match millis {
        ..0.0 => NONE.to_owned(),
        ..10.0 => format!("{:.1}ms", millis.max(0.1)),
        ..1000.0 => format!("{millis:.0}ms"),
        _ => format!("{:.1}s", millis / 1000.0),
    }
}

fn percent(percent: f64) -> String {
    if percent < 1.0 { "<1%".to_owned() } else { format!("{percent:.0}%") }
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
