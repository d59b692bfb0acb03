//! [`Screen`]: the state of the interactive view, its keys, and its lines for a terminal's size.

use termina::event::{KeyCode, KeyEvent, Modifiers};

use super::columns::{self, Column, TopAnswer, WORK_SHARE_COLUMN};
use super::terminal::ScreenLine;
use crate::status::wrap;
use crate::table::elide_middle;
use kat_server::log::printable;
use kat_server::member::top::{LoadGrouping, Row};

pub(super) const KEY_BINDINGS_HELP: &str = "Keys:
  q, F10, Ctrl-C         quit
  1 to 4, Tab, Right     change the view; back with Shift-Tab, Left
  /, F3, F4              filter by words; !WORD excludes; Esc clears
  s, >, F6               sort by the next figure; back with <
  Down, j, PgDn, End, G  select a later row
  Up, k, PgUp, Home, g   select an earlier row
  p, Space               pause, or continue
  ?, h, F1               show the keys";

const FOOTER_KEY_HINTS: &str = "q quit  Tab view  / filter  s sort  p pause  ? help";

/// The views of `top`: each grouping of the load, with its name for `--by`.
pub(super) const VIEWS: [(LoadGrouping, &str); 4] = [
    (LoadGrouping::Prefix, "prefix"),
    (LoadGrouping::Client, "client"),
    (LoadGrouping::Key, "key"),
    (LoadGrouping::Watch, "watch"),
];

/// The state of the interactive view.
#[derive(Default)]
pub(super) struct Screen {
    /// The current view, as an index into [`VIEWS`].
    pub(super) view: usize,
    /// The last answer for this view, or its error.
    pub(super) answer: Option<Result<TopAnswer, String>>,
    /// Whether the next answer is overdue.
    pub(super) is_late: bool,
    pub(super) is_paused: bool,
    pub(super) mode: InputMode,
    filter: String,
    /// The sort column, as an offset among the view's numeric columns; 0 is the column
    /// `WORK_SHARE_COLUMN`.
    sort: isize,
    selected: usize,
    /// The index of the first visible row; `page` is the number of rows that fit on the screen.
    first: usize,
    page: usize,
}

/// The input mode, which decides how the next key press is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InputMode {
    #[default]
    Table,
    Filter,
    Help,
    Quit,
}

impl Screen {
    pub(super) fn new(view: usize, answer: TopAnswer) -> Screen {
        Screen { view, answer: Some(Ok(answer)), ..Screen::default() }
    }

    /// Applies a key press to the mode, the view, the filter, the order or the selection.
    pub(super) fn on_key(&mut self, key: KeyEvent) {
        use KeyCode::{Char, Function};
        let code = match (key.code, key.modifiers.contains(Modifiers::CONTROL)) {
            (Char('h'), true) => KeyCode::Backspace,
            (Char('j'), true) => KeyCode::Enter,
            (Char('f'), true) => KeyCode::PageDown,
            (Char('b'), true) => KeyCode::PageUp,
            (Char('u'), true) => return self.filter.clear(),
            (_, true) => return,
            (code, false) => code,
        };

        let is_typing = self.mode == InputMode::Filter;
        match code {
            Char(letter) if is_typing => self.filter.push(letter),
            KeyCode::Backspace if is_typing => drop(self.filter.pop()),
            Char('q' | 'Q') | Function(10) => self.mode = InputMode::Quit,
            _ if self.mode == InputMode::Help || code == KeyCode::Enter => {
                self.mode = InputMode::Table;
            }
            KeyCode::Escape => {
                self.mode = InputMode::Table;
                self.filter = String::new();
            }
            Char('/' | '\\') | Function(3 | 4) => {
                self.mode = InputMode::Filter;
                self.selected = 0;
            }
            Char('?' | 'h') | Function(1) => self.mode = InputMode::Help,
            Char('p' | ' ' | 'Z') => self.is_paused = !self.is_paused,
            Char(digit @ '1'..='4') => self.switch_view(digit as usize - '1' as usize),
            KeyCode::Tab | KeyCode::Right => self.switch_view((self.view + 1) % VIEWS.len()),
            KeyCode::BackTab | KeyCode::Left => {
                self.switch_view((self.view + VIEWS.len() - 1) % VIEWS.len());
            }
            Char('s' | '>') | Function(6) => {
                self.sort += 1;
                self.selected = 0;
            }
            Char('<') => {
                self.sort -= 1;
                self.selected = 0;
            }
            Char('j') | KeyCode::Down => self.selected = self.selected.saturating_add(1),
            Char('k') | KeyCode::Up => self.selected = self.selected.saturating_sub(1),
            KeyCode::PageDown => self.selected = self.selected.saturating_add(self.page),
            KeyCode::PageUp => self.selected = self.selected.saturating_sub(self.page),
            Char('g') | KeyCode::Home => self.selected = 0,
            // `render_table` limits the selection to the last row.
            Char('G') | KeyCode::End => self.selected = usize::MAX,
            _ => {}
        }
    }

    /// Renders `height` lines of at most `width` columns. In a short terminal, table rows have
    /// priority over headers and notes.
    pub(super) fn render_lines(&mut self, width: usize, height: usize) -> Vec<ScreenLine> {
        let has_footer = height > 4 || self.mode == InputMode::Filter;
        let room = height - usize::from(has_footer);
        // `false` means that a line is not highlighted.
        let text = |text: &str| {
            text.lines()
                .flat_map(|line| escape_and_wrap(line, width))
                .map(|line| (line, false))
                .collect()
        };

        // The answer is taken out and put back, because `render_table` borrows `self` mutably.
        let answer = self.answer.take();
        let mut lines = match &answer {
            _ if self.mode == InputMode::Help => text(KEY_BINDINGS_HELP),
            None => text("Waiting for an answer"),
            Some(Err(failure)) => text(failure),
            Some(Ok(answer)) => self.render_table(answer, width, room),
        };
        self.answer = answer;

        lines.resize(room, ScreenLine::default());
        if has_footer {
            lines.push((self.render_footer(width), false));
        }
        lines
            .into_iter()
            .map(|(text, mark)| (elide_middle(&printable(&text), width), mark))
            .collect()
    }

    fn switch_view(&mut self, view: usize) {
        if view != self.view {
            let filter = std::mem::take(&mut self.filter);
            *self = Screen { view, filter, ..Screen::default() };
        }
    }

    /// Renders the table with its headers and notes in `height` lines, and scrolls to the selected
    /// row.
    fn render_table(&mut self, answer: &TopAnswer, width: usize, height: usize) -> Vec<ScreenLine> {
        let order = self.sort_column();
        let mut rows: Vec<_> =
            answer.top.rows.iter().filter(|row| self.matches_filter(row)).collect();
        rows.sort_by(|first, second| order.sort_value(second).total_cmp(&order.sort_value(first)));
        self.selected = self.selected.min(rows.len().saturating_sub(1));

        let mut above = escape_and_wrap(&answer.data_source_line(), width);
        // A wrapped header may take a sixth of the height. Otherwise it gets one line, or none.
        if height < 6 * above.len() {
            above = Vec::from_iter((height > 3).then(|| answer.data_source_line()));
        }
        if height > 6 {
            above.push(self.render_tab_bar(rows.len(), width));
        }

        let mut below = answer.footnotes();
        below.truncate(height.saturating_sub(4) / 3);
        if height > 15
            && let Some(row) = rows.get(self.selected)
        {
            below.push(format!("> {}", columns::format_operation(row)));
            below.push(format!("> by {} at {}", row.client, row.members.join(", ")));
        }

        // Scroll only as far as the selected row requires.
        self.page = (height - above.len() - below.len()).saturating_sub(1).max(1);
        let first = self.first.min(self.selected).min(rows.len().saturating_sub(self.page));
        self.first = first.max((self.selected + 1).saturating_sub(self.page));

        let visible = &rows[self.first..rows.len().min(self.first + self.page)];
        let table = columns::format_view_table(VIEWS[self.view].0, visible, order, Some(width));
        // Line 0 of the table is its heading, which a height of one line omits.
        let marked =
            |(at, line): (usize, &str)| (line.into(), self.first + at == self.selected + 1);
        let mut lines: Vec<_> = above.into_iter().map(|line| (line, false)).collect();
        lines.extend(table.lines().enumerate().map(marked).skip(usize::from(height < 2)));
        lines.resize(height - below.len(), ScreenLine::default());
        lines.extend(below.into_iter().map(|line| (line, false)));
        lines
    }

    fn sort_column(&self) -> &'static Column {
        let figures =
            || columns::columns_of_view(VIEWS[self.view].0).iter().filter(|it| it.is_numeric());
        // WORK is the last numeric column of every view.
        let at = (self.sort - 1).rem_euclid(figures().count().cast_signed());
        figures().nth(at.cast_unsigned()).unwrap_or(&WORK_SHARE_COLUMN)
    }

    fn matches_filter(&self, row: &Row) -> bool {
        let names = || [columns::format_operation(row), row.client.clone(), row.members.join(",")];
        let has = |word: &str| names().iter().any(|name| name.to_lowercase().contains(word));
        self.filter.to_lowercase().split_whitespace().all(|word| match word.strip_prefix('!') {
            Some(word) => word.is_empty() || !has(word),
            None => has(word),
        })
    }

    fn render_tab_bar(&self, rows: usize, width: usize) -> String {
        let tab = |at: usize| match at == self.view {
            true => format!("[{} {}]", at + 1, VIEWS[at].1),
            false if width < 64 => String::new(),
            false => format!(" {} {} ", at + 1, VIEWS[at].1),
        };
        let tabs = String::from_iter((0..VIEWS.len()).map(tab));
        let row = rows.min(self.selected + 1);
        format!("{tabs}  by {}, row {row} of {rows}", self.sort_column().heading)
    }

    /// Renders the last line: the state, the filter, and the key hints that fit.
    fn render_footer(&self, width: usize) -> String {
        let filter = &self.filter;
        let is_typing = self.mode == InputMode::Filter;

        let mut line = String::new();
        if self.is_paused {
            line += "PAUSED  ";
        }
        if self.is_late {
            line += "NO ANSWER YET  ";
        }
        if is_typing {
            line += &format!("Filter: {filter}_  ");
        } else if !filter.is_empty() {
            line += &format!("Filter: {filter}  ");
        }

        let hints = if is_typing { "Enter keep  Esc clear" } else { FOOTER_KEY_HINTS };
        for hint in hints.split_inclusive("  ") {
            if line.len() + hint.trim_end().len() <= width {
                line += hint;
            }
        }
        line.trim_end().to_owned()
    }
}

fn escape_and_wrap(line: &str, width: usize) -> Vec<String> {
    wrap::wrap_line(&printable(line), width).lines().map(str::to_owned).collect()
}
