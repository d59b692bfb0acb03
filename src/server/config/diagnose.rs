//! The errors of an invalid configuration, and their display with source positions.
//!
//! An error in a file is marked with carets; an error in a flag or an environment variable names
//! the flag or variable. All errors of one load are reported together, up to twenty. Other modules
//! find the errors.

use std::collections::BTreeSet;
use std::fmt;

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};
use serde_json::json;

use kat_proto::report::{Report, quoted};

/// The maximum number of problems in a report. Further problems are only counted.
pub(super) const REPORTED_PROBLEMS_MAX: usize = 20;

/// The width to which a source line is cut around its carets.
const EXCERPT_COLUMNS_MAX: usize = 120;

/// A kind of configuration error: its stable error code, and the exit code that it causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProblemKind(pub(super) &'static (&'static str, u8));

impl ProblemKind {
    /// The configuration file cannot be read.
    pub const UNREADABLE: ProblemKind = ProblemKind(&("KAT-E0001", 6));
    /// The file is not valid YAML, or uses unsupported YAML features.
    pub const SYNTAX: ProblemKind = ProblemKind(&("KAT-E0002", 6));
    /// The configuration has an unknown field.
    pub const UNKNOWN_FIELD: ProblemKind = ProblemKind(&("KAT-E0003", 6));
    /// A field appears twice.
    pub const DUPLICATE_FIELD: ProblemKind = ProblemKind(&("KAT-E0004", 6));
    /// A value has the wrong type.
    pub const WRONG_TYPE: ProblemKind = ProblemKind(&("KAT-E0005", 6));
    /// `apiVersion` or `kind` has an unsupported value.
    pub const WRONG_KIND: ProblemKind = ProblemKind(&("KAT-E0006", 6));
    /// A value is invalid or out of range.
    pub const BAD_VALUE: ProblemKind = ProblemKind(&("KAT-E0007", 6));
    /// A required field is missing.
    pub const MISSING: ProblemKind = ProblemKind(&("KAT-E0008", 6));
    /// Two fields conflict.
    pub const CONFLICT: ProblemKind = ProblemKind(&("KAT-E0009", 6));
    /// No configuration file was given or found.
    pub const NOTHING: ProblemKind = ProblemKind(&("KAT-E0011", 6));
    /// A configured path cannot be used.
    pub const PATH: ProblemKind = ProblemKind(&("KAT-E0012", 4));
    /// Permission denied for the configuration file or its directory.
    pub const FORBIDDEN: ProblemKind = ProblemKind(&("KAT-E0013", 4));
    /// The command line is invalid.
    pub const USAGE: ProblemKind = ProblemKind(&("KAT-E0901", 2));
}

/// A span of characters within one line of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SourceSpan {
    /// The line number, counted from 1.
    pub line: usize,
    /// The column of the first character, from 1.
    pub column: usize,
    /// The length of the span in characters, at least 1.
    pub width: usize,
}

/// One configuration error, with its position, its reason and a fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of error, which determines the error code and the exit code.
    pub kind: ProblemKind,
    /// The error message.
    pub what: String,
    /// The spans in the file, the primary span first, each with the hint printed after its carets.
    pub labels: Vec<(SourceSpan, String)>,
    /// The flags and environment variables that gave the invalid value.
    pub given_by: Vec<String>,
    /// The reason for the error, if no hint at a caret gives it.
    pub why: Option<String>,
    /// The advice on how to fix the error.
    pub fix: Box<str>,
}

impl Problem {
    /// Creates a problem without a position in a file.
    pub fn new(kind: ProblemKind, what: impl Into<String>, fix: impl Into<String>) -> Self {
        let what = what.into();
        let fix = fix.into().into_boxed_str();
        Self { kind, what, labels: Vec::new(), given_by: Vec::new(), why: None, fix }
    }

    /// Sets the reason for the problem.
    #[must_use]
    pub fn because(self, why: impl Into<String>) -> Self {
        Self { why: Some(why.into()), ..self }
    }

    /// Adds a span in the file, and the hint printed after its carets.
    pub(super) fn with_label(mut self, place: SourceSpan, hint: &str) -> Self {
        self.labels.push((place, hint.to_owned()));
        self
    }
}

/// The error of an invalid configuration: a non-empty list of problems.
#[derive(Clone, Debug)]
pub struct InvalidConfig {
    /// The problems, in the order of the file.
    pub problems: Vec<Problem>,
    /// The number of problems that were dropped because of `REPORTED_PROBLEMS_MAX`.
    hidden: usize,
    /// The file's name, as shown in the report.
    pub(super) file: String,
    /// The text of the file.
    pub(super) text: String,
}

impl InvalidConfig {
    /// Sorts the problems: usage errors, then the file from top to bottom, then flags and
    /// variables. Keeps the first `REPORTED_PROBLEMS_MAX`.
    pub(super) fn new(mut problems: Vec<Problem>, file: &str, text: &str) -> Self {
        assert!(!problems.is_empty(), "a refusal has a reason");
        problems.sort_by_key(|problem| {
            let place = problem.labels.first().map(|(place, _)| (place.line, place.column));
            (problem.kind != ProblemKind::USAGE, place.unwrap_or((usize::MAX, 0)))
        });
        let hidden = problems.len().saturating_sub(REPORTED_PROBLEMS_MAX);
        problems.truncate(REPORTED_PROBLEMS_MAX);
        Self { problems, hidden, file: file.to_owned(), text: text.to_owned() }
    }

    /// Returns the exit code, which the first problem decides.
    pub fn exit(&self) -> u8 {
        self.problems[0].kind.0.1
    }

    /// Returns the first problem's code.
    pub fn code(&self) -> &'static str {
        self.problems[0].kind.0.0
    }

    /// Returns whether the only problem is that no configuration file was given or found.
    pub fn is_nothing(&self) -> bool {
        self.problems.iter().all(|problem| problem.kind == ProblemKind::NOTHING)
    }

    /// Summarizes the errors of a file, for a command that continues without that file.
    pub fn to_report(&self) -> Report {
        let Self { file, problems, .. } = self;
        let line = problems[0].labels.first().map(|(place, _)| format!(" in line {}", place.line));
        let command = format!("kat-agent config validate {}", quoted(file.as_ref()));
        Report {
            what: format!("{file} is invalid{}: {}", line.unwrap_or_default(), problems[0].what),
            why: None,
            fix: format!("correct the errors that this command shows: {command}"),
            code: self.code().into(),
            exit: self.exit(),
        }
    }

    /// Returns the error as `-o json` prints it: the first problem, then a list of all problems.
    pub fn to_json(&self) -> serde_json::Value {
        let one = |problem: &Problem| {
            // A label is a position in the file with its hint, and the first is the primary one.
            let (place, hint) = problem.labels.first().cloned().unzip();
            let hint = hint.filter(|hint: &String| !hint.is_empty());
            let ProblemKind((code, exit)) = problem.kind;
            json!({
                "code": code,
                "exit": exit,
                "what": problem.what,
                "why": problem.why.as_ref().or(hint.as_ref()).or(problem.given_by.first()),
                "fix": problem.fix,
                "line": place.map(|place: SourceSpan| place.line),
                "column": place.map(|place| place.column),
            })
        };

        let mut error = one(&self.problems[0]);
        error["file"] = json!(self.file);
        error["problems"] = self.problems.iter().map(one).collect();
        // `hidden` counts the problems that did not fit into the list.
        error["hidden"] = json!(self.hidden);
        json!({ "error": error })
    }
}

impl From<Problem> for InvalidConfig {
    fn from(problem: Problem) -> Self {
        Self::new(vec![problem], "", "")
    }
}

impl std::error::Error for InvalidConfig {}

impl fmt::Display for InvalidConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<&str> = self.text.lines().collect();
        for (at, problem) in self.problems.iter().enumerate() {
            let gap = if at > 0 { "\n\n" } else { "" };
            writeln!(f, "{gap}error: {}", replace_unprintable(&problem.what))?;
            if let Some((SourceSpan { line, column, .. }, _)) = problem.labels.first() {
                writeln!(f, "  --> {}:{line}:{column}", replace_unprintable(&self.file))?;
                write_labeled_excerpt(f, &problem.labels, &lines)?;
            }
            if !problem.given_by.is_empty() {
                writeln!(f, "  from: {}", replace_unprintable(&problem.given_by.join(", ")))?;
            }
            if let Some(why) = &problem.why {
                writeln!(f, "  why:  {}", replace_unprintable(why))?;
            }

            let ProblemKind((code, exit)) = problem.kind;
            // Only the advice for a machine without a node has several lines of its own.
            let is_break = |it| it == '\n' && problem.kind == ProblemKind::NOTHING;
            let fix = Vec::from_iter(problem.fix.split(is_break).map(replace_unprintable));
            write!(f, "  fix:  {}\n  code: {code} (exit {exit})", fix.join("\n        "))?;
        }

        match self.hidden {
            0 => Ok(()),
            1 => f.write_str("\n\nand 1 more problem"),
            hidden => write!(f, "\n\nand {hidden} more problems"),
        }
    }
}

/// Writes the labelled lines of the file, with marks and a hint under each label.
fn write_labeled_excerpt(
    f: &mut fmt::Formatter<'_>,
    labels: &[(SourceSpan, String)],
    lines: &[&str],
) -> fmt::Result {
    // One snippet for each line: the lines between two labels may hold a secret.
    let shown: BTreeSet<usize> = labels.iter().map(|(place, _)| place.line).collect();
    let snippets = shown.into_iter().map(|line| {
        let text = replace_unprintable(lines.get(line - 1).copied().unwrap_or(""));
        let offset = |column| text.char_indices().nth(column - 1).map_or(text.len(), |(at, _)| at);
        let here = labels.iter().filter(|(place, _)| place.line == line);
        let marks = Vec::from_iter(here.map(|(place, hint)| {
            let is_primary = *place == labels[0].0;
            let kind = if is_primary { AnnotationKind::Primary } else { AnnotationKind::Context };
            let mark = kind.span(offset(place.column)..offset(place.column + place.width));
            mark.label((!hint.is_empty()).then(|| replace_unprintable(hint)))
        }));
        Snippet::source(text).line_start(line).annotations(marks)
    });

    let group = Group::with_level(Level::ERROR).elements(snippets);
    let excerpt = Renderer::plain().term_width(EXCERPT_COLUMNS_MAX).render(&[group]);
    excerpt.lines().try_for_each(|line| writeln!(f, " {}", line.trim_end()))
}

/// Replaces each control or invisible character by one printable character, keeping the columns.
fn replace_unprintable(text: &str) -> String {
    let safe = |c: char| match c {
        '\t' => ' ',
        c if c.is_control() || is_invisible_char(c) => '\u{fffd}',
        c => c,
    };
    text.chars().map(safe).collect()
}

/// Returns whether a character is a Unicode mark that reorders or hides the text around it.
pub(crate) fn is_invisible_char(c: char) -> bool {
    let marks = ['\u{200b}'..='\u{200f}', '\u{2028}'..='\u{202e}', '\u{2060}'..='\u{2069}'];
    c == '\u{feff}' || marks.iter().any(|marks| marks.contains(&c))
}

/// Returns a "did you mean" hint with the nearest known name, if that name is within two edits of
/// `name` or differs only in case.
pub(super) fn did_you_mean<'a>(
    name: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<String> {
    // No known name is longer than 64 bytes, so a longer name needs no edit distance.
    let distance = |known: &str| {
        if known.eq_ignore_ascii_case(name) {
            0
        } else if name.len() > 64 {
            usize::MAX
        } else {
            strsim::levenshtein(known, name)
        }
    };
    let nearest = known.into_iter().min_by_key(|known| distance(known));
    nearest.filter(|known| distance(known) <= 2).map(|known| format!("did you mean \"{known}\"?"))
}
