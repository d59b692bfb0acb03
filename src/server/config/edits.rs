//! Tells the operator's edits in a node's `cluster.kat` from values that are merely out of date.
//!
//! Each node has its own file, and the cluster's configuration may change through any of them. So a
//! value that differs from the store is an edit only if it also differs from the file's
//! [`Baseline`], as in a three-way merge.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::apply::DesiredFields;
use super::diagnose::InvalidConfig;
use super::fields::{FIELDS, FieldScope, LIVE};
use super::file::{ConfigSource, ConfigText};
use super::inputs::Inputs;
use super::load::{Config, Difference, merge_config};
use super::spec::Spec;

const NAME_FIELD: &str = "metadata.name";
/// The cluster's name in the file that the package installs.
const PACKAGED_NAME: &str = "home";

/// The value that each cluster field of a file had when it last agreed with the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Baseline(Map<String, Json>);

impl Default for Baseline {
    /// Returns the baseline of an unknown file: the example, which spells out the defaults.
    fn default() -> Baseline {
        let shared = FIELDS.iter().filter(|field| field.scope == FieldScope::Cluster);
        let mut values = Map::from_iter(shared.map(|it| (it.path.to_owned(), it.default_value())));
        values.insert(NAME_FIELD.to_owned(), json!(PACKAGED_NAME));
        Baseline(values)
    }
}

impl Baseline {
    /// Records the fields on which the file agrees with the store, and returns the paths of the
    /// edits that are not applied yet.
    pub fn advance(&mut self, file: &DesiredFields, stored: &Spec) -> Vec<&'static str> {
        // A field that the operator adds later is an edit, even with its default value.
        self.0.retain(|path, _| path == NAME_FIELD || file.fields.contains_key(path));
        let mut unapplied = Vec::new();
        for field in FIELDS.iter().filter(|field| field.scope == FieldScope::Cluster) {
            let Some(value) = file.fields.get(field.path) else { continue };
            if *value == stored.values[field.path] {
                self.0.insert(field.path.to_owned(), value.clone());
            } else if self.0.get(field.path) != Some(value) {
                unapplied.push(field.path);
            }
        }
        unapplied
    }

    /// Returns the file without its unedited cluster fields. `cluster` replaces an unedited name.
    pub fn edits(&self, file: &DesiredFields, cluster: &str) -> DesiredFields {
        let mut edits = file.in_cluster(cluster);
        edits.fields.retain(|path, value| self.0.get(path) != Some(value));
        edits
    }

    /// Returns whether an edit has caused this difference between the file and the store.
    pub fn is_edit(&self, difference: &Difference) -> bool {
        self.0.get(difference.field).map(Json::to_string).as_ref() != Some(&difference.file)
    }
}

impl DesiredFields {
    /// Reads the fields of a file of `node`. Unlike `load`, this resolves no address.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn read(path: &Path, node: &Config) -> Result<DesiredFields, InvalidConfig> {
        let mut inputs = Inputs::default().of_file(Some(ConfigSource::File(path.to_owned())));
        inputs.remembered_node_name = Some(node.node_name.clone());
        let text = ConfigText::find_and_read(inputs.config.as_ref(), &inputs.environment)?;
        Ok(merge_config(&inputs, text.as_ref())?.wanted())
    }

    /// Returns the file with `cluster` in place of the package's name, which a join leaves there.
    pub fn in_cluster(&self, cluster: &str) -> DesiredFields {
        let name = if self.cluster == PACKAGED_NAME { cluster } else { &self.cluster };
        DesiredFields { cluster: name.to_owned(), ..self.clone() }
    }

    /// Returns the stored values of the fields that have another value in this file.
    pub fn stored_differences(&self, stored: &Spec) -> Map<String, Json> {
        let values = stored.values.iter().map(|(path, value)| ((*path).to_owned(), value.clone()));
        values
            .filter(|(path, value)| self.fields.get(path).is_some_and(|own| own != value))
            .collect()
    }

    /// Returns the paths of the per-node fields that were edited since `at_start`, and that take
    /// effect when `node` restarts.
    pub fn node_edits(&self, at_start: &DesiredFields, node: &Config) -> Vec<&'static str> {
        let own =
            FIELDS.iter().filter(|field| field.scope == FieldScope::Node && field.change != LIVE);
        let is_edited = |path: &&str| {
            let Some(value) = self.fields.get(*path) else { return false };
            at_start.fields.get(*path) != Some(value) && node.spec.values[*path] != *value
        };
        // A node joins only once.
        own.map(|field| field.path)
            .filter(|path| !path.starts_with("join."))
            .filter(is_edited)
            .collect()
    }
}
