//! Fits the text of the status into the width of a terminal.

use unicode_width::UnicodeWidthStr as _;

const CONTINUATION_INDENT: &str = "   ";

/// Word-wraps a line to `width` columns. Trailing shell commands stay on one line, for copying.
pub(crate) fn wrap_line(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    // The commands begin at the parenthesis, two bytes after the colon.
    let commands = text.find(": (export ");
    let (words, commands) = text.split_at(commands.map_or(text.len(), |at| at + 2));

    let mut lines: Vec<String> = Vec::new();
    for word in words.split_inclusive(' ') {
        match lines.last_mut() {
            None => lines.push(word.to_owned()),
            Some(last) if word == " " || last.width() + word.trim_end().width() <= width => {
                last.push_str(word);
            }
            Some(_) => lines.push([CONTINUATION_INDENT, word].concat()),
        }
    }
    if !commands.is_empty() {
        lines.push([CONTINUATION_INDENT, commands].concat());
    }
    Vec::from_iter(lines.iter().map(|line| line.trim_end())).join("\n")
}
