//! `Layers`: a configuration that is being loaded, with the origins of its values and its errors.
//!
//! `load.rs` merges flags, environment and file into it. `document.rs` and `check.rs` add the
//! errors that they find.

use std::collections::{BTreeMap, BTreeSet};

use super::diagnose::{Problem, ProblemKind, SourceSpan};
use super::fields::{Field, Scope};
use super::inputs::{Inputs, Origin, Override, Purpose};
use super::spec::{Values, defaults};
use super::value::Value;

/// A configuration that is being loaded: the values merged so far, their origins, and the errors.
pub(super) struct Layers<'a> {
    pub(super) inputs: &'a Inputs,
    /// The file's name, as shown in notes.
    pub(super) file: &'a str,
    pub(super) values: Values,
    /// The values that the file, flags or variables give for fields that the stored configuration
    /// overrides.
    pub(super) written: Values,
    pub(super) origins: BTreeMap<&'static str, Origin>,
    /// The fields with an invalid value. Later checks skip them, so an error is reported once.
    pub(super) broken: BTreeSet<&'static str>,
    pub(super) problems: Vec<Problem>,
    pub(super) notes: Vec<String>,
}

impl<'a> Layers<'a> {
    /// Creates the layers with the default value of every field.
    pub(super) fn new(inputs: &'a Inputs, file: &'a str) -> Self {
        Self {
            inputs,
            file,
            values: defaults(),
            written: Values::new(),
            origins: BTreeMap::new(),
            broken: BTreeSet::new(),
            problems: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Returns whether the field's value comes from the cluster's stored configuration.
    pub(super) fn is_stored(&self, field: &Field) -> bool {
        field.scope == Scope::Cluster && self.inputs.stored.is_some()
    }

    /// Validates `value` and sets the field to it, unless the stored configuration overrides the
    /// field. An invalid value is added to `problems`.
    pub(super) fn apply_value(&mut self, field: &'static Field, value: &Value, origin: Origin) {
        match field.read(value) {
            Err(mut problem) => {
                if !matches!(origin, Origin::File(_)) {
                    let hint = problem.labels.pop().map(|(_, hint)| hint);
                    problem.why = hint.filter(|hint| !hint.is_empty());
                    origin.blame(&mut problem);
                }
                self.broken.insert(field.path);
                self.problems.push(problem);
            }
            // No error: a repeated `init` with the same flags continues with its cluster.
            Ok(json) if self.is_stored(field) => drop(self.written.insert(field.path, json)),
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
    fn note_flag_override(&mut self, field: &Field, origin: &Origin) {
        let is_start = self.inputs.purpose != Purpose::Look && field.scope == Scope::Node;
        if let (Some(Origin::File(place)), Origin::Flag(Override { flag, .. })) =
            (self.origins.get(field.path), origin)
            && is_start
        {
            let (place, path) = (*place, field.path);
            let what = format!("{path} applies again when the node starts without {flag}");
            self.note(Some(place), &format!("note: {what}"));
        }
    }

    /// Adds a note for the operator, prefixed with the file position `place` if there is one.
    pub(super) fn note(&mut self, place: Option<SourceSpan>, note: &str) {
        let file = self.file;
        self.notes.push(match place {
            Some(SourceSpan { line, column, .. }) => format!("{file}:{line}:{column}: {note}"),
            None => note.to_owned(),
        });
    }

    /// Reports a conflict between `fields`, of which the first is the primary one.
    pub(super) fn conflict(&mut self, fields: &[&str], what: String, hint: &str, fix: &str) {
        if fields.iter().any(|field| self.broken.contains(field)) {
            return;
        }
        let mut problem = Problem::new(ProblemKind::CONFLICT, what, fix);
        for origin in fields.iter().filter_map(|field| self.origins.get(field)) {
            origin.blame(&mut problem);
        }
        match problem.labels.first_mut() {
            Some((_, text)) => hint.clone_into(text),
            None => problem.why = Some(hint.to_owned()),
        }
        self.problems.push(problem);
    }
}
