//! Computes the changes that `kat-agent config apply` makes to an existing cluster's configuration.
//!
//! The command reads the file, and sends its fields as [`DesiredFields`] to a running node. The
//! node compares them with the configuration in the store. Fields that the file does not have stay
//! as they are.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::diagnose::{InvalidConfig, Problem, ProblemKind};
use super::fields::{FIELDS, Field, FieldScope, LIVE, RESERVED, find_field};
use super::inputs::{Inputs, Purpose, StoredConfig, ValueOrigin};
use super::load::{Config, merge_config};
use super::spec::Spec;
use super::value::YamlValue;

/// The fields that a configuration file sets, as `config apply` sends them to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredFields {
    /// The cluster's name, from `metadata.name`.
    pub cluster: String,
    /// The values of all other fields, by dotted path.
    pub fields: Map<String, Json>,
}

/// The time at which a configuration change takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeTiming {
    /// The change takes effect at once, on all nodes.
    Now,
    /// The change takes effect on each node when that node restarts.
    Restart,
    /// The change has no effect yet: the field is reserved for a later version of KAT.
    Later,
}

/// A change to the value of one configuration field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The dotted path of the field.
    pub field: String,
    /// The field's value before the change.
    pub from: Json,
    /// The field's value after the change.
    pub to: Json,
    /// The time at which the change takes effect.
    pub effect: ChangeTiming,
}

/// A configuration change that was refused, so the field keeps its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedChange {
    /// The dotted path of the field.
    pub field: String,
    /// The reason for the refusal.
    pub why: String,
}

/// The outcome of comparing a configuration file with the stored configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The accepted changes.
    pub changed: Vec<Change>,
    /// The refused changes.
    pub refused: Vec<RefusedChange>,
}

impl Config {
    /// Returns the fields that the configuration file sets.
    pub fn wanted(&self) -> DesiredFields {
        let is_written = |field: &&Field| {
            field.path != "metadata.name"
                && matches!(self.origins.get(field.path), Some(ValueOrigin::File(_)))
        };
        let written = FIELDS.iter().filter(is_written);
        let fields = written.map(|it| (it.path.to_owned(), self.spec.values[it.path].clone()));
        DesiredFields { cluster: self.name.clone(), fields: fields.collect() }
    }

    /// Returns the paths of the file's fields that are reserved for later versions of KAT.
    pub fn reserved(&self) -> Vec<&'static str> {
        let written = self.wanted().fields;
        let reserved = FIELDS.iter().filter(|field| field.change == RESERVED);
        reserved.map(|field| field.path).filter(|path| written.contains_key(*path)).collect()
    }
}

impl DesiredFields {
    /// Compares the desired fields with the stored configuration `cluster_json`, and returns the
    /// changes and the new configuration.
    ///
    /// `node` is the local node's configuration, with which the per-node fields are compared.
    /// `refuse` gets a field's path and new value, and returns the reason to refuse the value, or
    /// `None` to accept it.
    ///
    /// # Errors
    /// Fails if the stored configuration cannot be read, if a desired field is unknown or invalid,
    /// or if fields of the new configuration conflict.
    pub fn compare(
        &self,
        cluster_json: &str,
        node: &Config,
        refuse: impl Fn(&str, &Json) -> Option<String>,
    ) -> Result<(Changes, Spec), InvalidConfig> {
        let mut spec = Spec::from_cluster_json(cluster_json)?;
        let mut changes = Changes::default();
        for (path, to) in &self.fields {
            let (field, to) = validate_desired_field(path, to)?;
            let held = if field.scope == FieldScope::Node { &node.spec } else { &spec };
            let from = held.values[field.path].clone();
            if from == to {
                continue;
            }

            let of_node = "it is a per-node field, which each node reads from its own file at \
                           startup: restart the node with this file";
            let why = if field.scope == FieldScope::Node {
                Some(of_node.to_owned())
            } else {
                refuse(field.path, &to)
            };
            if let Some(why) = why {
                changes.refused.push(RefusedChange { field: path.clone(), why });
                continue;
            }

            spec.values.insert(field.path, to.clone());
            changes.changed.push(Change {
                field: path.clone(),
                from,
                to,
                effect: change_timing(field),
            });
        }

        // The fields are valid one by one, but the new configuration may have conflicts between
        // them.
        let spec = Spec::new(spec.values);
        let stored = StoredConfig { name: self.cluster.clone(), cluster_json: spec.cluster_json() };
        // The merge runs only for its checks, so its result is dropped.
        let inputs = Inputs {
            purpose: Purpose::Look,
            stored: Some(stored),
            remembered: node.remembered(),
            remembered_node_name: Some(node.node_name.clone()),
            port_offset: node.port_offset,
            ..Inputs::default()
        };
        merge_config(&inputs, None)?;
        Ok((changes, spec))
    }
}

/// Returns the changes between two stored configurations, both in JSON. The list is empty if either
/// cannot be read.
pub fn differences(older: &str, newer: &str) -> Vec<Change> {
    let (Ok(older), Ok(newer)) = (Spec::from_cluster_json(older), Spec::from_cluster_json(newer))
    else {
        return Vec::new();
    };

    let changed =
        FIELDS.iter().filter(|field| older.values[field.path] != newer.values[field.path]);
    let change = |field: &Field| Change {
        field: field.path.to_owned(),
        from: older.values[field.path].clone(),
        to: newer.values[field.path].clone(),
        effect: change_timing(field),
    };
    changed.map(change).collect()
}

fn change_timing(field: &Field) -> ChangeTiming {
    match field.change {
        LIVE => ChangeTiming::Now,
        RESERVED => ChangeTiming::Later,
        _ => ChangeTiming::Restart,
    }
}

/// Validates one field of a `config apply` request, which another version of kat may have sent.
/// Returns the field's definition and its normalized value.
fn validate_desired_field(path: &str, value: &Json) -> Result<(&'static Field, Json), Problem> {
    let fix = "run the command with the same binary as the node";
    let unknown =
        || Problem::new(ProblemKind::UNKNOWN_FIELD, format!("unknown field \"{path}\""), fix);
    let field = find_field(path).ok_or_else(unknown)?;
    let read = field.validate_value(&YamlValue::from_json(value));
    Ok((field, read.map_err(|why| Problem::new(ProblemKind::BAD_VALUE, why.what, fix))?))
}

impl fmt::Display for ChangeTiming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ChangeTiming::Now => "in effect now",
            ChangeTiming::Restart => "when each node restarts",
            ChangeTiming::Later => "reserved: nothing reads it yet",
        })
    }
}
