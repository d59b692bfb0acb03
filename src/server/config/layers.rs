//! `ConfigLayers`: a configuration that is being loaded, with the origins of its values and its
//! errors.
//!
//! `load.rs` merges flags, environment and file into it. `document.rs` and `check.rs` add the
//! errors that they find.

use std::collections::{BTreeMap, BTreeSet};

use super::diagnose::{Problem, ProblemKind, SourceSpan};
use super::fields::{Field, FieldScope};
use super::inputs::{Inputs, Override, Purpose, ValueOrigin};
use super::spec::{FieldValues, default_values};
use super::value::YamlValue;

/// A configuration that is being loaded: the values merged so far, their origins, and the errors.
pub(super) struct ConfigLayers<'a> {
    pub(super) inputs: &'a Inputs,
    /// The file's name, as shown in notes.
    pub(super) file: &'a str,
    pub(super) values: FieldValues,
    /// The values that the file, flags or variables give for fields that the stored configuration
    /// overrides.
    pub(super) written: FieldValues,
    pub(super) origins: BTreeMap<&'static str, ValueOrigin>,
    /// The fields with an invalid value. Later checks skip them, so an error is reported once.
    pub(super) broken: BTreeSet<&'static str>,
    pub(super) problems: Vec<Problem>,
    pub(super) notes: Vec<String>,
}

impl<'a> ConfigLayers<'a> {
    /// Creates the layers with the default value of every field.
    pub(super) fn new(inputs: &'a Inputs, file: &'a str) -> Self {
        Self {
            inputs,
            file,
            values: default_values(),
            written: FieldValues::new(),
            origins: BTreeMap::new(),
            broken: BTreeSet::new(),
            problems: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Returns whether the field's value comes from the cluster's stored configuration.
    pub(super) fn is_stored_field(&self, field: &Field) -> bool {
        field.scope == FieldScope::Cluster && self.inputs.stored.is_some()
    }

    /// Validates `value` and sets the field to it, unless the stored configuration overrides the
    /// field. An invalid value is added to `problems`.
    pub(super) fn apply_value(
        &mut self,
        field: &'static Field,
        value: &YamlValue,
        origin: ValueOrigin,
    ) {
        match field.validate_value(value) {
            Err(mut problem) => {
                // A value from outside the file has no position, so its hint becomes the reason.
                if !matches!(origin, ValueOrigin::File(_)) {
                    let hint = problem.labels.pop().map(|(_, hint)| hint);
                    problem.why = hint.filter(|hint| !hint.is_empty());
                    origin.add_to_problem(&mut problem);
                }
                self.broken.insert(field.path);
                self.problems.push(problem);
            }
            // No error: a repeated `init` with the same flags continues with its cluster.
            Ok(json) if self.is_stored_field(field) => drop(self.written.insert(field.path, json)),
            Ok(json) => {
                if self.values[field.path] != json {
                    self.note_flag_override(field, &origin);
                }
                self.values.insert(field.path, json);
                self.origins.insert(field.path, origin);
            }
        }
    }

    /// Adds a note if a flag overrides a per-node field of the file: the next start may lack the
    /// flag, and then the file's value applies again.
    fn note_flag_override(&mut self, field: &Field, origin: &ValueOrigin) {
        let is_start = self.inputs.purpose != Purpose::Look && field.scope == FieldScope::Node;
        if is_start
            && let Some(ValueOrigin::File(place)) = self.origins.get(field.path)
            && let ValueOrigin::Flag(Override { flag, .. }) = origin
        {
            let place = *place;
            let path = field.path;
            let what = format!("{path} applies again when the node starts without {flag}");
            self.add_note(Some(place), &format!("note: {what}"));
        }
    }

    /// Adds a note for the operator, prefixed with the file position `place` if there is one.
    pub(super) fn add_note(&mut self, place: Option<SourceSpan>, note: &str) {
        let file = self.file;
        self.notes.push(match place {
            Some(SourceSpan { line, column, .. }) => format!("{file}:{line}:{column}: {note}"),
            None => note.to_owned(),
        });
    }

    /// Reports a conflict between `fields`, of which the first is the primary one.
    pub(super) fn report_conflict(&mut self, fields: &[&str], what: String, hint: &str, fix: &str) {
        if fields.iter().any(|field| self.broken.contains(field)) {
            return;
        }

        let mut problem = Problem::new(ProblemKind::CONFLICT, what, fix);
        for origin in fields.iter().filter_map(|field| self.origins.get(field)) {
            origin.add_to_problem(&mut problem);
        }

        match problem.labels.first_mut() {
            Some((_, text)) => hint.clone_into(text),
            None => problem.why = Some(hint.to_owned()),
        }
        self.problems.push(problem);
    }
}
