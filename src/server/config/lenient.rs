//! Parses YAML as etcd does for its configuration file: with anchors, aliases, merge keys and
//! tags. The last of duplicate keys wins, and only the first document is read.
//!
//! The tree is built without recursion. Its depth and the expansion of aliases are limited.

use std::collections::{BTreeMap, BTreeSet};

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use super::diagnose::SourceSpan;
use super::value::{TypedValue, YamlContent, YamlMapEntry, YamlValue};
use super::yaml::{NESTING_DEPTH_MAX, guess_syntax_error_cause, replace_tabs_after_colons};

/// The maximum total size, in bytes, to which the aliases of a file may expand.
const ALIAS_EXPANSION_BYTES_MAX: usize = 4 << 20;

/// The bytes that each value counts against `ALIAS_EXPANSION_BYTES_MAX`, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 64;

/// The maximum number of indentation errors that are repaired in a file. Each costs a parser pass.
const INDENT_REPAIRS_MAX: usize = 64;

/// The first YAML document of a file.
pub(crate) struct YamlDocument {
    pub(crate) root: YamlValue,
    /// Warnings about the parts of the file that are ignored.
    pub(crate) warnings: Vec<String>,
}

/// A YAML list or mapping whose end the parser has not reached yet.
struct OpenCollection {
    anchor: usize,
    is_map: bool,
    /// The items; keys and values alternate in a mapping.
    items: Vec<YamlValue>,
}

#[derive(Default)]
struct YamlTreeBuilder {
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, YamlValue>,
    aliased_bytes: usize,
    root: Option<YamlValue>,
    warnings: Vec<String>,
}

/// Parses YAML as etcd does. An error message begins with the line number.
pub(crate) fn parse_lenient_yaml(text: &str) -> Result<YamlDocument, String> {
    // YAML 1.1 has three more line breaks, which also end a comment.
    let text = replace_tabs_after_colons(&text.replace(['\u{85}', '\u{2028}', '\u{2029}'], "\n"));
    let text = indent_continuation_lines(text);

    let mut parser = Parser::new_from_str(&text);
    let mut builder = YamlTreeBuilder::default();
    while let Some(event) = parser.next_event() {
        let line = match &event {
            Ok((_, span)) => span.start.line(),
            Err(why) => why.marker().line(),
        };
        let at_line = |why: String| format!("line {line}: {why}");
        let event = event.map(|(event, _)| event);

        let Some(root) = &builder.root else {
            let invalid = |info: &str| {
                let cause = guess_syntax_error_cause(&text)
                    .map(|cause| format!("; {cause}"))
                    .unwrap_or_default();
                at_line(format!("the file is not valid YAML: {info}{cause}"))
            };
            builder.on_event(event.map_err(|why| invalid(why.info()))?).map_err(at_line)?;
            continue;
        };

        // The first document is complete. Only empty documents may follow without a message.
        match event {
            Ok(Event::DocumentStart(_) | Event::DocumentEnd | Event::StreamEnd) => {}
            Ok(Event::Scalar(text, ..)) if ["", "~"].contains(&&*text) => {}
            // etcd would start a member with default settings, and without TLS.
            _ if root.typed_value() == TypedValue::Nothing => {
                return Err(at_line("settings follow an empty YAML document".to_owned()));
            }
            _ => {
                builder.warnings.push(format!(
                    "only the first YAML document counts: line {line} and all after it have no \
                     effect"
                ));
                break;
            }
        }
    }

    let root = builder.root.unwrap_or_else(|| YamlValue::scalar("", false));
    Ok(YamlDocument { root, warnings: builder.warnings })
}

/// Indents the continuation lines of quoted scalars and flow collections. Their indentation has no
/// meaning: etcd's parser needs none, but YAML 1.2 does.
fn indent_continuation_lines(mut text: String) -> String {
    for _ in 0..INDENT_REPAIRS_MAX {
        let Some(error) = Parser::new_from_str(&text).find_map(Result::err) else { break };
        let mut lines: Vec<_> = text.split('\n').map(str::to_owned).collect();
        let at = error.marker().line().saturating_sub(1);
        let column = error.marker().col();
        // The lines to indent are the `count` lines after the first `skipped` ones.
        let (skipped, count) = match error.info() {
            "invalid indentation" | "invalid indentation in flow construct" => (at, 1),
            "invalid indentation in quoted scalar" => {
                let rest = lines.get(at..).unwrap_or_default().join("\n");
                (at + 1, count_quoted_line_breaks(rest.chars().skip(column)))
            }
            _ => break,
        };

        for line in lines.iter_mut().skip(skipped).take(count.min(INDENT_REPAIRS_MAX)) {
            line.insert_str(0, &" ".repeat(4 * NESTING_DEPTH_MAX));
        }
        text = lines.join("\n");
    }
    text
}

/// Counts the line breaks from an opening quote to the closing one.
fn count_quoted_line_breaks(text: impl Iterator<Item = char>) -> usize {
    let mut text = text.peekable();
    let quote = text.next();
    let mut count = 0;
    while let Some(next) = text.next() {
        if next == '\\' && quote == Some('"') {
            text.next_if(|escaped| *escaped != '\n');
        } else if Some(next) == quote && (next == '"' || text.next_if_eq(&'\'').is_none()) {
            break;
        }
        count += usize::from(next == '\n');
    }
    count
}

impl YamlTreeBuilder {
    /// Adds one event of the parser to the tree, and sets `root` when the document is complete.
    fn on_event(&mut self, event: Event<'_>) -> Result<(), String> {
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (build_scalar(&text, style, tag.as_deref())?, anchor)
            }
            Event::Alias(anchor) => (self.expand_alias(anchor)?, 0),
            Event::SequenceStart(anchor, _) => return self.begin_collection(anchor, false),
            Event::MappingStart(anchor, _) => return self.begin_collection(anchor, true),
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(OpenCollection { anchor, is_map, items }) = self.open.pop() else {
                    return Ok(());
                };
                let body = if is_map {
                    YamlContent::Map(self.build_map_entries(items)?)
                } else {
                    YamlContent::List(items)
                };
                (body.into(), anchor)
            }
            _ => return Ok(()),
        };

        // The anchor ID 0 means that the value has no anchor.
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            Some(parent) => parent.items.push(value),
            None => self.root = Some(value),
        }
        Ok(())
    }

    fn begin_collection(&mut self, anchor: usize, is_map: bool) -> Result<(), String> {
        if self.open.len() == NESTING_DEPTH_MAX {
            return Err("the file nests too deeply".to_owned());
        }
        self.open.push(OpenCollection { anchor, is_map, items: Vec::new() });
        Ok(())
    }

    fn expand_alias(&mut self, anchor: usize) -> Result<YamlValue, String> {
        let value = self.anchors.get(&anchor).ok_or("an anchor contains itself")?;
        let (bytes, depth) = size_and_depth(value);
        self.aliased_bytes += bytes;
        if self.aliased_bytes > ALIAS_EXPANSION_BYTES_MAX
            || self.open.len() + depth > NESTING_DEPTH_MAX
        {
            return Err("the aliases make the file too large, or nest too deeply".to_owned());
        }
        Ok(value.clone())
    }

    /// Pairs the alternating keys and values of a YAML mapping, and expands merge keys (`<<`). As
    /// in etcd, merged entries override the keys before the merge key, and the first mapping of a
    /// merged list wins.
    fn build_map_entries(&mut self, items: Vec<YamlValue>) -> Result<Vec<YamlMapEntry>, String> {
        let mut entries = BTreeMap::new();
        // Only keys that are written out count as repeated, and merged ones do not.
        let mut written = BTreeSet::new();
        let mut items = items.into_iter();
        while let (Some(key), Some(value)) = (items.next(), items.next()) {
            let YamlContent::Scalar { text: key, quoted } = key.body else {
                return Err("a key is a list or a mapping: is it a template?".to_owned());
            };

            if key != "<<" || quoted {
                if !written.insert(key.clone()) {
                    self.warnings.push(format!("the key {key:?} is repeated: the last one counts"));
                }
                entries.insert(key, value);
                continue;
            }

            let merged = match value.body {
                YamlContent::List(list) => list,
                body => vec![body.into()],
            };
            for map in merged.into_iter().rev() {
                let YamlContent::Map(map) = map.body else {
                    return Err("a merge key needs a mapping or a list of mappings".to_owned());
                };
                entries.extend(map.into_iter().map(|entry| (entry.key, entry.value)));
            }
        }

        let entry = |(key, value)| YamlMapEntry { key, place: SourceSpan::default(), value };
        Ok(entries.into_iter().map(entry).collect())
    }
}

/// Creates a scalar. Its YAML tag, if any, decides whether the scalar is a string.
fn build_scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<YamlValue, String> {
    let is_text = match tag.filter(|tag| tag.is_yaml_core_schema()).map(|tag| tag.suffix.as_str()) {
        Some("binary") => return Err("the tag !!binary is not supported".to_owned()),
        Some("int" | "float" | "bool" | "null") => false,
        _ => tag.is_some() || style != ScalarStyle::Plain,
    };
    Ok(YamlValue::scalar(text, is_text))
}

/// Returns the bytes that a value counts against `ALIAS_EXPANSION_BYTES_MAX`, and its nesting
/// depth.
fn size_and_depth(value: &YamlValue) -> (usize, usize) {
    let mut bytes = VALUE_OVERHEAD_BYTES;
    let mut depth: usize = 1;
    let mut add = |key: &str, child: &YamlValue| {
        let (child_bytes, child_depth) = size_and_depth(child);
        bytes += key.len() + child_bytes;
        depth = depth.max(child_depth + 1);
    };

    match &value.body {
        YamlContent::Scalar { text, .. } => return (VALUE_OVERHEAD_BYTES + text.len(), 0),
        YamlContent::List(list) => {
            for item in list {
                add("", item);
            }
        }
        YamlContent::Map(map) => {
            for entry in map {
                add(&entry.key, &entry.value);
            }
        }
    }
    (bytes, depth)
}
