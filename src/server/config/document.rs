//! Maps the YAML tree of a configuration file to fields and their source positions.
//!
//! This module knows the top-level keys (`apiVersion`, `kind`, `metadata`, `spec`) and the names of
//! all fields, but not the values that a field accepts.

use std::collections::BTreeMap;

use super::diagnose::{Problem, ProblemKind, SourceSpan, did_you_mean};
use super::fields::{FIELDS, REMOVED_FIELDS, find_field, is_spelling_of};
use super::inputs::ValueOrigin;
use super::layers::ConfigLayers;
use super::value::{TypedValue, YamlContent, YamlMapEntry, YamlValue};

/// The only accepted value of `apiVersion`.
pub(super) const DOCUMENT_API_VERSION: &str = "kat.dws.rip/v1alpha1";

/// The only accepted value of `kind`.
pub(super) const DOCUMENT_KIND: &str = "ClusterConfiguration";

const LIST_FIELDS_HINT: &str = "kat-agent config schema   lists every field";
const PRINT_EXAMPLE_HINT: &str = "kat-agent config example   prints a complete file";

impl ConfigLayers<'_> {
    /// Reads all fields of the file, and returns the position of the key `metadata`, if present.
    pub(super) fn read_document(&mut self, root: &YamlValue) -> Option<SourceSpan> {
        let known = ["apiVersion", "kind", "metadata", "spec"];
        // The empty name stands for the top level of the file.
        let entries = self.read_known_entries(root, "", &known)?;
        for (name, accepted) in [("apiVersion", DOCUMENT_API_VERSION), ("kind", DOCUMENT_KIND)] {
            let Some(YamlMapEntry { value, .. }) = entries.get(name) else {
                let fix = format!("add   {name}: {accepted}");
                let what = format!("{name} is missing");
                self.problems.push(Problem::new(ProblemKind::MISSING, what, fix));
                continue;
            };

            let found = match value.typed_value() {
                TypedValue::Text(text) if text == accepted => continue,
                TypedValue::Text(text) => format!("\"{text}\""),
                _ => value.type_name().to_owned(),
            };
            let what = format!("{name} must be {accepted}, and is {found}");
            let hint = format!("the accepted value is {accepted}");
            self.report_problem(
                ProblemKind::WRONG_KIND,
                what,
                value.place,
                &hint,
                PRINT_EXAMPLE_HINT,
            );
        }

        if let Some(entry) = entries.get("spec") {
            // The paths of the fields in `spec` have no prefix, unlike those in `metadata`.
            self.read_field_group(&entry.value, "spec", "");
        }
        let metadata = entries.get("metadata")?;
        self.read_field_group(&metadata.value, "metadata", "metadata.");
        Some(metadata.place)
    }

    /// Reads a mapping whose field paths begin with `prefix`. `place` names the mapping in errors.
    fn read_field_group(&mut self, value: &YamlValue, place: &str, prefix: &str) {
        let known: Vec<_> =
            FIELDS.iter().filter_map(|field| path_component_after(field.path, prefix)).collect();

        for (name, entry) in self.read_known_entries(value, place, &known).unwrap_or_default() {
            let path = format!("{prefix}{name}");
            match find_field(&path) {
                Some(field) => {
                    self.apply_value(field, &entry.value, ValueOrigin::File(entry.value.place));
                }
                None => self.read_field_group(
                    &entry.value,
                    &format!("spec.{path}"),
                    &format!("{path}."),
                ),
            }
        }
    }

    /// Returns the known entries of a mapping by canonical name, and reports unknown and duplicate
    /// keys. Returns `None` if the value is not a mapping.
    fn read_known_entries<'a>(
        &mut self,
        value: &'a YamlValue,
        place: &str,
        known: &[&'a str],
    ) -> Option<BTreeMap<&'a str, &'a YamlMapEntry>> {
        let map = match (&value.body, value.typed_value()) {
            (YamlContent::Map(map), _) => map.as_slice(),
            (_, TypedValue::Nothing) => &[],
            _ => {
                let place = if place.is_empty() { "the file" } else { place };
                let what = format!("{place} must be a mapping, and is {}", value.type_name());
                self.report_problem(
                    ProblemKind::WRONG_TYPE,
                    what,
                    value.place,
                    "",
                    PRINT_EXAMPLE_HINT,
                );
                return None;
            }
        };

        let inside = if place.is_empty() { "at the top level" } else { &format!("in {place}") };
        let mut entries = BTreeMap::<&str, &YamlMapEntry>::new();
        for entry in map {
            let proper = known.iter().copied().find(|proper| is_spelling_of(&entry.key, proper));
            let name = proper.unwrap_or(&entry.key);
            // Truncated for messages, because a key can be as long as the file.
            let key: String = name.chars().take(64).collect();

            if REMOVED_FIELDS.contains(&format!("{place}.{name}").trim_start_matches("spec.")) {
                self.add_note(Some(entry.place), &format!("note: {name} has no effect any more"));
            } else if let Some(first) = entries.insert(name, entry) {
                let one = first.place.line;
                let other = entry.place.line;
                let what =
                    format!("field \"{key}\" {inside} is given on line {one} and line {other}");
                let fix = "remove one of the two lines";
                let problem = Problem::new(ProblemKind::DUPLICATE_FIELD, what, fix)
                    .with_label(entry.place, "given again")
                    .with_label(first.place, "first given here");
                self.problems.push(problem);
            } else if !known.contains(&name) {
                let hint = did_you_mean(name, known.iter().copied())
                    .unwrap_or_else(|| misplaced_field_hint(name));
                let what = format!("unknown field \"{key}\" {inside}");
                self.report_problem(
                    ProblemKind::UNKNOWN_FIELD,
                    what,
                    entry.place,
                    &hint,
                    LIST_FIELDS_HINT,
                );
            } else if name != entry.key {
                let note = format!("note: {} is read as {name}", entry.key);
                self.add_note(Some(entry.place), &note);
            }
        }

        // Unknown keys were inserted only to find their duplicates.
        entries.retain(|name, _| known.contains(name));
        Some(entries)
    }

    fn report_problem(
        &mut self,
        kind: ProblemKind,
        what: String,
        place: SourceSpan,
        hint: &str,
        fix: &str,
    ) {
        self.problems.push(Problem::new(kind, what, fix).with_label(place, hint));
    }
}

/// Returns the component of a dotted path that follows `prefix`.
fn path_component_after<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    if path.starts_with("metadata.") && prefix != "metadata." {
        return None;
    }
    path.strip_prefix(prefix)?.split('.').next()
}

/// Returns a hint that names the mapping in which a misplaced field belongs.
fn misplaced_field_hint(key: &str) -> String {
    let mut homes = FIELDS.iter().filter_map(|field| match field.path.rsplit_once('.') {
        Some(("metadata", name)) => is_spelling_of(key, name).then(|| "metadata".to_owned()),
        Some((group, name)) => is_spelling_of(key, name).then(|| format!("spec.{group}")),
        None => is_spelling_of(key, field.path).then(|| "spec".to_owned()),
    });
    homes.next().map_or("no such field".to_owned(), |home| format!("it belongs in {home}"))
}
