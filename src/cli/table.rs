//! Aligns rows of text in columns.
//!
//! One very long key must neither pad all other rows, as with the crate `tabwriter`, nor be wrapped
//! or cut, as with `comfy-table`: people copy keys from these tables.

use unicode_width::UnicodeWidthChar as _;

use kat_server::log::printable;

/// The maximum width of a table column, in terminal cells. A longer value does not widen its
/// column, and shifts only the rest of its own row.
pub(crate) const COLUMN_WIDTH_MAX: usize = 100;
/// The number of spaces between two columns.
pub(crate) const COLUMN_GAP_SPACES: usize = 2;

/// Returns the headings and the rows, one line each, with control characters escaped.
pub(crate) fn format_table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let escaped = rows.iter().map(|row| row.iter().map(|cell| printable(cell).into()).collect());
    align_columns(
        &[headings.map(str::to_owned).into()].into_iter().chain(escaped).collect::<Vec<_>>(),
    )
}

/// Formats rows of cells as lines with aligned columns. There must be at least one row, and all
/// rows must have the same number of cells, without control characters.
pub(crate) fn align_columns(lines: &[Vec<String>]) -> String {
    let widest = |at: usize| {
        let widths = lines.iter().map(|row| display_width(&row[at]));
        widths.filter(|width| *width <= COLUMN_WIDTH_MAX).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..lines[0].len()).map(widest).collect();
    let pad = |(cell, widest): (&String, &usize)| {
        format!(
            "{cell}{}",
            " ".repeat(widest.saturating_sub(display_width(cell)) + COLUMN_GAP_SPACES)
        )
    };
    let line = |row: &Vec<String>| row.iter().zip(&widths).map(pad).collect::<String>();
    lines.iter().map(|row| format!("{}\n", line(row).trim_end())).collect()
}

/// Returns the display width of a text, in terminal columns.
pub(crate) fn display_width(text: &str) -> usize {
    text.chars().map(|letter| letter.width().unwrap_or(0)).sum()
}

/// Shortens a text to `columns` by replacing its middle with dots. More of the end is kept, because
/// keys and addresses differ there.
pub(crate) fn elide_middle(text: &str, columns: usize) -> String {
    if display_width(text) <= columns {
        return text.to_owned();
    }
    let within = |room: usize| {
        let mut used = 0;
        move |letter: &char| {
            used += letter.width().unwrap_or(0);
            used <= room
        }
    };

    let room = columns.saturating_sub(2);
    let head: String = text.chars().take_while(within(room / 3)).collect();
    let tail = text.chars().rev().take_while(within(room - display_width(&head)));
    let tail = &text[text.len() - tail.map(char::len_utf8).sum::<usize>()..];
    format!("{head}{}{tail}", ".".repeat(columns - room))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_take_two_columns() {
        let rows = [["注文".to_owned(), "1".to_owned()]];
        assert_eq!(format_table(["KEY", "N"], &rows), "KEY   N\n注文  1\n");
        let short = [0, 1, 8, 11, 12].map(|columns| elide_middle("/a/注文注文/", columns));
        assert_eq!(short, ["", ".", "/a..文/", "/a/..注文/", "/a/注文注文/"]);
    }

    #[test]
    fn a_very_wide_cell_pads_no_other_row() {
        let long = "k".repeat(600);
        let rows = [[long.clone(), "1".to_owned()], ["a".to_owned(), "2".to_owned()]];
        assert_eq!(format_table(["KEY", "N"], &rows), format!("KEY  N\n{long}  1\na    2\n"));
    }
}
