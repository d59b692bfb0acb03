//! Parses a strict subset of YAML 1.2 into a tree of values with source positions.
//!
//! Anchors, aliases, merge keys, tags and further documents are refused, but not a closing `---`.
//! The tree is built without recursion, and its depth is limited.

use serde_saphyr::granit_parser::{Event, Marker, Parser, options};

use super::diagnose::{Problem, ProblemKind, SourceSpan};
use super::value::{YamlContent, YamlMapEntry, YamlValue};

/// The maximum nesting depth of YAML values. `cluster.kat` needs only four levels.
pub(super) const NESTING_DEPTH_MAX: usize = 16;

/// A list or mapping that is still being parsed, and the key whose value comes next.
type OpenCollection = (YamlValue, Option<(String, SourceSpan)>);

/// Parses a text that has exactly one YAML document.
pub(super) fn parse(text: &str) -> Result<YamlValue, Problem> {
    let lines: Vec<&str> = text.split('\n').collect();
    let mut parser = Parser::new_from_str_with_options(text, options! { emit_anchor_events: true });
    let mut open: Vec<OpenCollection> = Vec::new();
    let mut document = None;
    let mut document_start = SourceSpan::default();

    while let Some(event) = parser.next_event() {
        let (event, span) = event.map_err(|error| {
            let place = to_source_span(*error.marker(), *error.marker(), &lines);
            let problem = syntax_problem(place, "the file is not valid YAML", &error.info());
            Problem { why: guess_syntax_error_cause(text), ..problem }
        })?;
        if let Some(tag) = span.tag_start {
            return Err(unsupported_feature_problem(to_source_span(tag, span.end, &lines), "tags"));
        }
        let place = to_source_span(span.start, span.end, &lines);

        // `begun` is a list or a mapping that this event opens. All other events end the round.
        let begun = match event {
            Event::DocumentStart { .. } => {
                document_start = place;
                continue;
            }
            // An empty or null document does not count as a document.
            Event::Scalar { value, style, .. }
                if open.is_empty() && style.is_plain() && ["", "~"].contains(&&*value) =>
            {
                continue;
            }
            Event::Scalar { .. } | Event::SequenceStart { .. } | Event::MappingStart { .. }
                if document.is_some() =>
            {
                let what = "the file has more than one YAML document";
                return Err(syntax_problem(document_start, what, "only one is accepted"));
            }
            Event::Anchor { .. } => return Err(unsupported_feature_problem(place, "anchors")),
            Event::Alias { .. } => return Err(unsupported_feature_problem(place, "aliases")),
            Event::Scalar { value, style, .. } => {
                let quoted = !style.is_plain();
                let body = YamlContent::Scalar { text: value.into_owned(), quoted };
                let value = YamlValue { place, body };
                add_to_parent(&mut open, &mut document, value, style.is_omitted())?;
                continue;
            }
            Event::SequenceStart { .. } => YamlContent::List(Vec::new()),
            Event::MappingStart { .. } => YamlContent::Map(Vec::new()),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                if let Some((value, _)) = open.pop() {
                    add_to_parent(&mut open, &mut document, value, false)?;
                }
                continue;
            }
            _ => continue,
        };

        if open.len() == NESTING_DEPTH_MAX {
            let what = "the file nests too deeply";
            return Err(syntax_problem(place, what, "no field is this deep"));
        }
        open.push((YamlValue { place, body: begun }, None));
    }

    let empty =
        || syntax_problem(SourceSpan { line: 1, column: 1, width: 1 }, "the file is empty", "");
    document.ok_or_else(empty)
}

/// Returns the likely cause of a syntax error that the parser cannot name: a code fence, tab or
/// no-break space left by copying from a web page or a chat.
pub(super) fn guess_syntax_error_cause(text: &str) -> Option<String> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let content = line.trim_start();
        let indentation = &line[..line.len() - content.len()];
        let cause = match content {
            _ if content.is_empty() || content.starts_with('#') => return None,
            _ if content.starts_with("```") => "is a Markdown code fence: remove it",
            _ if indentation.contains('\t') => "is indented with a tab: use spaces",
            _ if line.contains('\u{a0}') => "has a no-break space (U+00A0): type a plain space",
            _ => return None,
        };
        Some(format!("line {number} {cause}"))
    })
}

/// Adds a complete value to the innermost open list or mapping, or makes it the document.
fn add_to_parent(
    open: &mut [OpenCollection],
    document: &mut Option<YamlValue>,
    mut value: YamlValue,
    is_absent: bool,
) -> Result<(), Problem> {
    let Some((parent, key)) = open.last_mut() else {
        *document = Some(value);
        return Ok(());
    };

    // In a mapping, values alternate: `key` holds the key that still waits for its value.
    match (&mut parent.body, key.take(), value.body) {
        (YamlContent::Map(map), Some((name, place)), body) => {
            // An absent value has no position, so errors point at its key.
            let shown = if is_absent { place } else { value.place };
            map.push(YamlMapEntry { key: name, place, value: YamlValue { place: shown, body } });
        }
        (YamlContent::Map(_), None, YamlContent::Scalar { text, quoted }) => {
            if text == "<<" && !quoted {
                return Err(unsupported_feature_problem(value.place, "merge keys"));
            }
            *key = Some((text, value.place));
        }
        (YamlContent::Map(_), None, _) => {
            let hint = "this is a list or a mapping";
            return Err(syntax_problem(value.place, "a key must be a word", hint));
        }
        (YamlContent::List(list), _, body) => {
            value.body = body;
            list.push(value);
        }
        (YamlContent::Scalar { .. }, ..) => {}
    }
    Ok(())
}

fn unsupported_feature_problem(place: SourceSpan, what: &str) -> Problem {
    syntax_problem(place, &format!("YAML {what} are not accepted"), "write the value out")
}

fn syntax_problem(place: SourceSpan, what: &str, hint: &str) -> Problem {
    let fix = "kat-agent config example   prints a complete file";
    Problem::new(ProblemKind::SYNTAX, what, fix).with_label(place, hint)
}

/// Converts a YAML parser span to a `SourceSpan`. A span of several lines is cut off at the end of
/// its first line.
fn to_source_span(start: Marker, end: Marker, lines: &[&str]) -> SourceSpan {
    let line = start.line().clamp(1, lines.len());
    let length = lines[line - 1].chars().count();
    let column = start.col().min(length) + 1;
    let end = if end.line() == start.line() { end.col() } else { length };
    SourceSpan { line, column, width: (end.min(length) + 1).saturating_sub(column).max(1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_makes_yaml_surprising_is_refused_at_its_place() {
        for (text, expected) in [
            ("a: &x 1\nb: *x\n", "1:4: YAML anchors are not accepted"),
            ("a: 1\n<<: {b: 2}\n", "2:1: YAML merge keys are not accepted"),
            ("a: !mine 1\n", "1:4: YAML tags are not accepted"),
            ("a: !!binary x\n", "1:4: YAML tags are not accepted"),
            ("a: 1\n---\nb: 2\n", "2:1: the file has more than one YAML document"),
            ("? [a]\n: 1\n", "1:3: a key must be a word"),
            ("", "1:1: the file is empty"),
            ("# only prose\n", "1:1: the file is empty"),
            ("a: [1\n", "1:4: the file is not valid YAML"),
            (&("[".repeat(50) + &"]".repeat(50)), "1:17: the file nests too deeply"),
            (&"- ".repeat(1000), "1:33: the file nests too deeply"),
        ] {
            let problem = parse(text).unwrap_err();
            let SourceSpan { line, column, .. } = problem.labels[0].0;
            let found = format!("{line}:{column}: {}", problem.what);
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn what_copying_leaves_in_a_file_is_named() {
        for (text, cause) in [
            ("```yaml\na: 1\n```\n", "line 1 is a Markdown code fence"),
            ("a: 1\nb:\u{a0}2\nc: 3\n", "line 2 has a no-break space"),
            ("a:\n\tb: 1\n", "line 2 is indented with a tab"),
        ] {
            assert!(parse(text).unwrap_err().why.unwrap().starts_with(cause), "{text}");
        }
    }

    #[test]
    fn a_tab_after_a_colon_and_a_closing_line_change_nothing() {
        let clean = parse("é: b\nc: {d: 'e:\tf', g: h}\n").unwrap();
        assert_eq!(parse("é:\tb\nc:\t{d:\t'e:\tf', g:\th}\n---\n# end\n").unwrap(), clean);
    }

    #[test]
    fn a_value_knows_its_line_and_column() {
        let value = parse("a:\n  b: héllo # prose\r\n  c: [1, 22]\n").unwrap();
        let YamlContent::Map(map) = value.body else { panic!("no mapping") };
        let YamlContent::Map(map) = &map[0].value.body else { panic!("no mapping") };
        assert_eq!(map[0].place, SourceSpan { line: 2, column: 3, width: 1 });
        assert_eq!(map[0].value.place, SourceSpan { line: 2, column: 6, width: 5 });
        let YamlContent::List(list) = &map[1].value.body else { panic!("no list") };
        assert_eq!(list[1].place, SourceSpan { line: 3, column: 10, width: 2 });
    }
}
