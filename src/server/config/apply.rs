//! What a file changes in a cluster that exists: `kat-agent config apply`.
//!
//! The command reads the file, and sends its fields as [`Wanted`] to a running node. The node
//! compares them with the configuration in the store. Fields that the file does not have stay
//! as they are.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::diagnose::{Invalid, Kind, Problem};
use super::fields::{FIELDS, Field, LATER, LIVE, Scope, find};
use super::inputs::{Inputs, Origin, Purpose, Stored};
use super::load::{Config, parse};
use super::spec::Spec;
use super::value::Value;

/// The fields of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// `metadata.name`.
    pub cluster: String,
    /// All other fields, with dots.
    pub fields: Map<String, Json>,
}

/// When a change takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Effect {
    /// At once, on all nodes.
    Now,
    /// On each node when it restarts.
    Restart,
    /// In a later phase of KAT.
    Later,
}

/// A field that gets another value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The field.
    pub field: String,
    /// The value that it had.
    pub from: Json,
    /// The new value.
    pub to: Json,
    /// When it takes effect.
    pub effect: Effect,
}

/// A field that keeps its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The field.
    pub field: String,
    /// Why.
    pub why: String,
}

/// What comes of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// What the file changes.
    pub changed: Vec<Change>,
    /// What it may not change.
    pub refused: Vec<Refused>,
}

impl Config {
    /// The fields that the file has.
    pub fn wanted(&self) -> Wanted {
        let is_written = |field: &&Field| {
            field.path != "metadata.name"
                && matches!(self.origins.get(field.path), Some(Origin::File(_)))
        };
        let written = FIELDS.iter().filter(is_written);
        let fields = written.map(|it| (it.path.to_owned(), self.spec.values[it.path].clone()));
        Wanted { cluster: self.name.clone(), fields: fields.collect() }
    }

    /// The fields of the file that are reserved for later phases of KAT.
    pub fn reserved(&self) -> Vec<&'static str> {
        let written = self.wanted().fields;
        let reserved = FIELDS.iter().filter(|field| field.change == LATER);
        reserved.map(|field| field.path).filter(|path| written.contains_key(*path)).collect()
    }
}

impl Wanted {
    /// Compares the fields with the configuration in the store, and returns the new one.
    /// `node` is the configuration of the node that compares. `refuse` returns why a field may
    /// not have its new value, if so.
    ///
    /// # Errors
    /// The stored configuration cannot be read, or the new one contradicts itself.
    pub fn compare(
        &self,
        cluster_json: &str,
        node: &Config,
        refuse: impl Fn(&str, &Json) -> Option<String>,
    ) -> Result<(Changes, Spec), Invalid> {
        let mut spec = Spec::from_cluster_json(cluster_json)?;
        let mut changes = Changes::default();
        for (path, to) in &self.fields {
            let (field, to) = read(path, to)?;
            let held = if field.scope == Scope::Node { &node.spec } else { &spec };
            let from = held.values[field.path].clone();
            if from == to {
                continue;
            }
            let of_node = "it is a per-node field, which each node reads from its own file at \
                           startup: restart the node with this file";
            let why = (field.scope == Scope::Node).then(|| of_node.to_owned());
            if let Some(why) = why.or_else(|| refuse(field.path, &to)) {
                changes.refused.push(Refused { field: path.clone(), why });
                continue;
            }
            spec.values.insert(field.path, to.clone());
            changes.changed.push(Change { field: path.clone(), from, to, effect: effect(field) });
        }
        let spec = Spec::new(spec.values);
        let stored = Stored { name: self.cluster.clone(), cluster_json: spec.cluster_json() };
        let inputs = Inputs {
            purpose: Purpose::Look,
            stored: Some(stored),
            remembered: node.remembered(),
            remembered_node_name: Some(node.node_name.clone()),
            port_offset: node.port_offset,
            ..Inputs::default()
        };
        parse(&inputs, None)?;
        Ok((changes, spec))
    }
}

/// Returns how one stored configuration differs from an older one; nothing if one of them
/// cannot be read.
pub fn differences(older: &str, newer: &str) -> Vec<Change> {
    let (Ok(older), Ok(newer)) = (Spec::from_cluster_json(older), Spec::from_cluster_json(newer))
    else {
        return Vec::new();
    };
    let changed = FIELDS.iter().filter(|it| older.values[it.path] != newer.values[it.path]);
    let change = |field: &Field| Change {
        field: field.path.to_owned(),
        from: older.values[field.path].clone(),
        to: newer.values[field.path].clone(),
        effect: effect(field),
    };
    changed.map(change).collect()
}

fn effect(field: &Field) -> Effect {
    match field.change {
        LIVE => Effect::Now,
        LATER => Effect::Later,
        _ => Effect::Restart,
    }
}

/// Reads a field that another version of the command may have sent.
fn read(path: &str, value: &Json) -> Result<(&'static Field, Json), Problem> {
    let fix = "run the command with the same binary as the node";
    let unknown = || Problem::new(Kind::UNKNOWN_FIELD, format!("unknown field \"{path}\""), fix);
    let field = find(path).ok_or_else(unknown)?;
    let read = field.read(&Value::of_json(value));
    Ok((field, read.map_err(|why| Problem::new(Kind::BAD_VALUE, why.what, fix))?))
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Effect::Now => "in effect now",
            Effect::Restart => "when each node restarts",
            Effect::Later => "reserved: nothing reads it yet",
        })
    }
}
