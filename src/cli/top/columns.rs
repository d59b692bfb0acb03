//! The columns of each view of `top`, and the table that fits them into a width.
//!
//! To fit, names are shortened first, then whole columns are dropped. Numbers are never shortened.

use serde::Serialize;

use crate::table::{self, COLUMN_GAP_SPACES, COLUMN_WIDTH_MAX, elide_middle};
use kat_proto::units::size;
use kat_server::log::printable;
use kat_server::member::status::PingResponse;
use kat_server::member::top::{LoadGrouping, Row, Top};

/// The table cell for a value that does not exist.
const NO_VALUE_CELL: &str = "-";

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

const PREFIX_COLUMN: Column = text_column("PREFIX", 18, format_key);
const KEY_COLUMN: Column = text_column("KEY", 18, format_key);
const WATCH_COLUMN: Column = text_column("WATCH", 18, format_key);
const OPERATION_COLUMN: Column = text_column("OP", 8, |row| row.op.clone());
const MAIN_OPERATION_COLUMN: Column = text_column("MOSTLY", 18, format_operation);
const MEMBERS_COLUMN: Column = text_column("MEMBERS", 8, |row| row.members.join(","));
const PORT_COLUMN: Column =
    text_column("PORT", 5, |row| row.port.map_or(NO_VALUE_CELL.to_owned(), |it| it.to_string()));
const CLIENT_COLUMN: Column = text_column("CLIENT", 18, |row| match row.clients {
    0 | 1 => row.client.clone(),
    all => format!("{} (+{})", row.client, all - 1),
});
const CALL_RATE_COLUMN: Column = numeric_column("CALLS/s", |row| row.calls_per_second, format_rate);
const WATCH_CREATION_RATE_COLUMN: Column = Column { heading: "CREATED/s", ..CALL_RATE_COLUMN };
const EVENT_RATE_COLUMN: Column =
    numeric_column("EVENTS/s", |row| row.events_per_second, format_rate);
const BYTES_IN_COLUMN: Column =
    numeric_column("IN/s", |row| row.in_bytes_per_second, format_byte_rate);
const BYTES_OUT_COLUMN: Column =
    numeric_column("OUT/s", |row| row.out_bytes_per_second, format_byte_rate);
const P99_LATENCY_COLUMN: Column =
    numeric_column("p99", |row| row.p99_ms.unwrap_or(-1.0), format_latency);
pub(super) const WORK_SHARE_COLUMN: Column =
    numeric_column("WORK", |row| row.work_percent, format_percent);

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
    content: ColumnContent,
}

enum ColumnContent {
    Name(fn(&Row) -> String),
    Figure(fn(&Row) -> f64, fn(f64) -> String),
}

impl TopAnswer {
    /// Formats the table, followed by a line on which members the data comes from, and any
    /// warnings.
    pub(super) fn format_text(&self, width: Option<usize>) -> String {
        let table = format_view_table(
            self.top.by,
            &Vec::from_iter(&self.top.rows),
            &WORK_SHARE_COLUMN,
            width,
        );
        let notes = [self.data_source_line()].into_iter().chain(self.footnotes());
        table + &notes.map(|note| printable(&note).into_owned()).collect::<Vec<_>>().join("\n")
    }

    /// Returns a line that names the queried member, and the members included in or missing from
    /// the figures.
    pub(super) fn data_source_line(&self) -> String {
        let Top { seconds, members, missing, .. } = &self.top;
        let missing: String = missing.iter().map(|it| format!(", not {}", it.member)).collect();
        format!("Asked {}: the last {seconds:.0}s of {}{missing}", self.asked, members.join(", "))
    }

    /// Returns the warnings below the table: one for each member whose load is missing, and one if
    /// the figures are estimates.
    pub(super) fn footnotes(&self) -> Vec<String> {
        let estimate =
            "~  an estimate, which may be too low: there were too many rows to count all";
        let missing = self.top.missing.iter();
        let missing =
            missing.map(|it| format!("!  without the load of {}: {}", it.member, it.reason));
        missing.chain(self.top.estimate.then(|| estimate.to_owned())).collect()
    }
}

impl Column {
    pub(super) fn is_numeric(&self) -> bool {
        matches!(self.content, ColumnContent::Figure(..))
    }

    /// Returns this column's numeric value in a row, for sorting; 0 for a column of names.
    pub(super) fn sort_value(&self, row: &Row) -> f64 {
        if let ColumnContent::Figure(value, _) = self.content { value(row) } else { 0.0 }
    }

    /// The heading, and a cell for each row.
    fn cells(&self, rows: &[&Row]) -> Vec<String> {
        let is_rate = self.heading.ends_with("/s");
        let cell = |row: &&Row| match self.content {
            ColumnContent::Name(text) => printable(&text(row)).into_owned(),
            ColumnContent::Figure(value, text) => {
                format!("{}{}", if is_rate && row.estimate { "~" } else { "" }, text(value(row)))
            }
        };
        [self.heading.to_owned()].into_iter().chain(rows.iter().map(cell)).collect()
    }
}

/// Returns the table columns for the `top` view that groups the load by `by`.
pub(super) fn columns_of_view(by: LoadGrouping) -> &'static [Column] {
    match by {
        LoadGrouping::Prefix => &[
            PREFIX_COLUMN,
            OPERATION_COLUMN,
            CALL_RATE_COLUMN,
            BYTES_IN_COLUMN,
            BYTES_OUT_COLUMN,
            P99_LATENCY_COLUMN,
            WORK_SHARE_COLUMN,
            CLIENT_COLUMN,
        ],
        LoadGrouping::Key => &[
            KEY_COLUMN,
            OPERATION_COLUMN,
            CALL_RATE_COLUMN,
            BYTES_IN_COLUMN,
            BYTES_OUT_COLUMN,
            P99_LATENCY_COLUMN,
            WORK_SHARE_COLUMN,
            CLIENT_COLUMN,
        ],
        LoadGrouping::Client => &[
            CLIENT_COLUMN,
            PORT_COLUMN,
            MEMBERS_COLUMN,
            CALL_RATE_COLUMN,
            BYTES_IN_COLUMN,
            BYTES_OUT_COLUMN,
            P99_LATENCY_COLUMN,
            WORK_SHARE_COLUMN,
            MAIN_OPERATION_COLUMN,
        ],
        LoadGrouping::Watch => &[
            WATCH_COLUMN,
            EVENT_RATE_COLUMN,
            BYTES_OUT_COLUMN,
            WATCH_CREATION_RATE_COLUMN,
            WORK_SHARE_COLUMN,
            CLIENT_COLUMN,
        ],
    }
}

/// Formats the `top` table to fit into `width` terminal columns. The first column and the sort
/// column (`order`) are never dropped.
pub(super) fn format_view_table(
    by: LoadGrouping,
    rows: &[&Row],
    order: &Column,
    width: Option<usize>,
) -> String {
    let mut columns: Vec<_> =
        columns_of_view(by).iter().map(|column| (column, column.cells(rows))).collect();
    if let Some(width) = width {
        fit_to_width(&mut columns, [columns_of_view(by)[0].heading, order.heading], width);
    }
    let line = |at: usize| columns.iter().map(|(_, cells)| cells[at].clone()).collect();
    table::align_columns(&(0..=rows.len()).map(line).collect::<Vec<_>>())
}

/// Drops columns and shortens cells until the table fits `width`. Columns with a heading in `kept`
/// are not dropped.
fn fit_to_width(columns: &mut Vec<(&Column, Vec<String>)>, kept: [&str; 2], width: usize) {
    // The column widths if each column may exceed its minimum width by `more`.
    let widths = |columns: &[(&Column, Vec<String>)], more: usize| -> Vec<usize> {
        let widest = |cells: &[String]| {
            cells.iter().map(|cell| table::display_width(cell)).max().unwrap_or(0)
        };
        let most = |column: &Column| (column.width_min + more).min(COLUMN_WIDTH_MAX);
        columns.iter().map(|(column, cells)| widest(cells).min(most(column))).collect()
    };
    let excess = |widths: &[usize]| {
        (widths.iter().sum::<usize>() + COLUMN_GAP_SPACES * (widths.len() - 1))
            .saturating_sub(width)
    };

    for heading in COLUMN_DROP_ORDER.into_iter().filter(|heading| !kept.contains(heading)) {
        if excess(&widths(columns, 0)) > 0 {
            columns.retain(|(column, _)| column.heading != heading);
        }
    }

    // All columns get the largest allowance that fits. If even the minimum does not, the first
    // column shrinks further.
    let fits = |more: &usize| excess(&widths(columns, *more)) == 0;
    let mut widths = widths(columns, Vec::from_iter(1..COLUMN_WIDTH_MAX).partition_point(fits));
    widths[0] = widths[0].saturating_sub(excess(&widths));
    for ((_, cells), width) in columns.iter_mut().zip(widths) {
        for cell in cells {
            *cell = elide_middle(cell, width);
        }
    }
}

const fn text_column(heading: &'static str, width_min: usize, text: fn(&Row) -> String) -> Column {
    Column { heading, width_min, content: ColumnContent::Name(text) }
}

const fn numeric_column(
    heading: &'static str,
    value: fn(&Row) -> f64,
    text: fn(f64) -> String,
) -> Column {
    Column { heading, width_min: COLUMN_WIDTH_MAX, content: ColumnContent::Figure(value, text) }
}

/// Returns the operation of a row, with its key.
pub(super) fn format_operation(row: &Row) -> String {
    if row.key.is_some() { format!("{} {}", row.op, format_key(row)) } else { row.op.clone() }
}

fn format_key(row: &Row) -> String {
    match row.key.as_deref() {
        None => NO_VALUE_CELL.to_owned(),
        Some("") => "(all keys)".to_owned(),
        Some(key) => format!("{key}{}", if row.range { "*" } else { "" }),
    }
}

fn format_latency(millis: f64) -> String {
    match millis {
        ..0.0 => NO_VALUE_CELL.to_owned(),
        ..10.0 => format!("{:.1}ms", millis.max(0.1)),
        ..1000.0 => format!("{millis:.0}ms"),
        _ => format!("{:.1}s", millis / 1000.0),
    }
}

fn format_percent(percent: f64) -> String {
    if percent < 1.0 { "<1%".to_owned() } else { format!("{percent:.0}%") }
}

fn format_rate(rate: f64) -> String {
    match rate {
        rate if rate <= 0.0 => "0".to_owned(),
        rate if rate < 0.1 => format!("{rate:.2}"),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => format!("{rate:.0}"),
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn format_byte_rate(rate: f64) -> String {
    size(rate.ceil() as u64)
}
