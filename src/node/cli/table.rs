//! Aligns rows of text in columns.

use kat_server::log::printable;

/// Returns the headings and the rows, one line each, with control characters escaped.
pub(super) fn table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let escaped = rows.iter().map(|row| row.each_ref().map(|cell| printable(cell).into_owned()));
    let lines: Vec<_> = std::iter::once(headings.map(str::to_owned)).chain(escaped).collect();
    let width = |at: usize| lines.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    lines.iter().map(line).collect()
}
