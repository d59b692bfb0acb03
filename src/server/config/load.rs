//! Merges flags, environment, file and stored fields into one valid configuration.
//!
//! Each source is a layer that overrides the layers below it. Every layer is validated, even where
//! another layer wins. `file.rs` finds and reads the file, and `check.rs` finds conflicts between
//! fields.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value as Json, json};

use super::address::Address;
use super::diagnose::{InvalidConfig, Problem, ProblemKind, SourceSpan, did_you_mean};
use super::fields::{ARCHIVE_FIELDS, FIELDS, Field, FieldScope, find_field, is_removed_field};
use super::file::ConfigText;
use super::inputs::{Inputs, Purpose, ValueOrigin};
use super::layers::ConfigLayers;
use super::listen::{CLIENT_TLS, CLIENT_TLS_ALWAYS};
use super::member::{MemberSettings, PREFIX_QUOTAS_VARIABLE, REPAIR_VARIABLE};
use super::spec::{Spec, read_stored_fields};
use super::value::YamlValue;
use super::{name, yaml};
use kat_core::store::unquoted;

/// A field whose value in the configuration file differs from its value in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The dotted path of the field.
    pub field: &'static str,
    /// The field's value in the file, as JSON.
    pub file: String,
    /// The field's value in the store, as JSON.
    pub stored: String,
}

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's name, `metadata.name`. Empty only if the node has yet to learn the name.
    pub name: String,
    /// The name of this node, a DNS label.
    pub node_name: String,
    /// All fields other than the cluster's name.
    pub spec: Spec,
    /// The path of the configuration file that was read, or `-` for standard input.
    pub source: Option<PathBuf>,
    /// The warnings and notes for the operator, one line each. They are not errors.
    pub notes: Vec<String>,
    /// The fields on which the file differs from the store. The stored value wins.
    pub differences: Vec<Difference>,
    /// The advertised host and the listen address of this node.
    pub address: Address,
    /// The offset that is added to every port of this node.
    pub port_offset: u16,
    /// The errors of a file that a command has ignored. A node never starts with such a file.
    pub file_error: Option<InvalidConfig>,
    /// The origin of each value that is not a default, by field path.
    pub(super) origins: BTreeMap<&'static str, ValueOrigin>,
}

/// Loads and validates the configuration from all inputs.
///
/// The only side effects are reading the file and resolving `advertiseAddress`. Nothing is created.
pub fn load(inputs: &Inputs) -> Result<Config, InvalidConfig> {
    let text = ConfigText::find_and_read(inputs.config.as_ref(), &inputs.environment)?;
    load_text(inputs, text)
}

/// Loads the configuration from the text of its file, if there is one, and the other inputs.
pub(super) fn load_text(
    inputs: &Inputs,
    text: Option<ConfigText>,
) -> Result<Config, InvalidConfig> {
    let mut config = merge_config(inputs, text.as_ref())?;
    let field = config.spec.advertise_address.as_str();
    let (address, found) = Address::resolve_advertised(field, inputs.last_address);
    config.address = address;
    if let Err(why) = found {
        let what = format!("advertiseAddress {field} does not resolve");
        // Only a new node needs the name to resolve. A restart must not depend on a DNS server, nor
        // must the commands that find the node's data directory.
        if matches!(inputs.purpose, Purpose::Run | Purpose::Look) {
            config.notes.push(format!("warning: {what}: {why}"));
            return Ok(config);
        }

        let fix = "give an IP address, or auto for the source address of the default route";
        let mut problem = Problem::new(ProblemKind::BAD_VALUE, what, fix).because(why);
        config.origins["advertiseAddress"].add_to_problem(&mut problem);
        let (name, text) = text.map(|text| (text.name, text.content)).unwrap_or_default();
        return Err(InvalidConfig::new(vec![problem], &name, &text));
    }
    Ok(config)
}

/// Merges the text of the configuration file with the other inputs, without side effects.
pub(super) fn merge_config(
    inputs: &Inputs,
    text: Option<&ConfigText>,
) -> Result<Config, InvalidConfig> {
    let (file, content) = text.map_or(("", ""), |text| (&text.name, &text.content));
    let mut layers = ConfigLayers::new(inputs, file);

    let root = text.map(|text| yaml::parse(&text.content)).transpose();
    let root = root.map_err(|problem| InvalidConfig::new(vec![problem], file, content))?;

    // Each layer overrides the ones before it.
    layers.apply_remembered_fields();
    let metadata = root.and_then(|root| layers.read_document(&root));
    layers.apply_environment();
    layers.apply_flags();

    let differences = layers.apply_stored_fields().unwrap_or_else(|problem| {
        layers.problems.push(problem);
        Vec::new()
    });
    // For these fields, an environment variable overrides even the stored value.
    for path in ARCHIVE_FIELDS.into_iter().chain(["repair"]) {
        layers.apply_node_override(path);
    }

    layers.require_cluster_name(metadata, text.is_some());
    let node_name = name::choose_node_name(inputs).unwrap_or_else(|problem| {
        layers.problems.push(problem);
        String::new()
    });

    let spec = Spec::new(layers.values.clone());
    layers.check_conflicts(&spec);
    if !layers.problems.is_empty() {
        return Err(InvalidConfig::new(layers.problems, file, content));
    }

    Ok(Config {
        name: layers.values["metadata.name"].as_str().unwrap_or_default().to_owned(),
        node_name,
        spec,
        source: text.map(|text| text.path.clone()),
        notes: layers.notes,
        differences,
        address: Address::default(),
        port_offset: inputs.port_offset,
        file_error: None,
        origins: layers.origins,
    })
}

impl ConfigLayers<'_> {
    /// Applies the per-node fields kept from `init` or `join`. Drops a value that is invalid now.
    fn apply_remembered_fields(&mut self) {
        for (path, json) in &self.inputs.remembered {
            let Some(field) = find_field(path) else { continue };
            if field.path == CLIENT_TLS && self.is_stored_field(field) {
                self.written.insert(field.path, json.clone());
            }
            if field.scope != FieldScope::Node {
                continue;
            }

            match field.validate_value(&YamlValue::from_json(json)) {
                Ok(json) => {
                    self.values.insert(field.path, json);
                    self.origins.insert(field.path, ValueOrigin::Remembered);
                }
                Err(problem) => self.notes.push(format!("note: kept from init: {}", problem.what)),
            }
        }
    }

    fn apply_environment(&mut self) {
        for field in FIELDS {
            // The store also wins over `KAT_PREFIX_QUOTAS`, but drop-in members obey that variable,
            // so it is read in order to report a difference.
            let is_read = !self.is_stored_field(field)
                || field.variable == PREFIX_QUOTAS_VARIABLE
                || field.path == CLIENT_TLS;
            if is_read && let Some((value, origin)) = self.environment_value(field) {
                self.apply_value(field, &value, origin);
            }
        }

        let misspelt = MemberSettings::misspelling_warnings(&self.inputs.environment);
        self.notes.extend(misspelt.iter().map(|text| format!("warning: {text}")));
    }

    /// Returns the value of a field's environment variable, unless it is unset or empty. The
    /// variables of `MemberSettings` are unquoted, as a drop-in member does.
    fn environment_value(&self, field: &Field) -> Option<(YamlValue, ValueOrigin)> {
        let given = self.inputs.environment.get(field.variable)?;
        let text = match field.variable {
            REPAIR_VARIABLE => unquoted(given).to_ascii_lowercase(),
            name if MemberSettings::VARIABLES.contains(&name) => unquoted(given).to_owned(),
            _ => given.clone(),
        };
        let origin = ValueOrigin::Environment(field.variable, given.clone());
        (!text.is_empty()).then(|| (field.shape.value_from_text(&text), origin))
    }

    fn apply_flags(&mut self) {
        let is_refused = matches!(self.inputs.purpose, Purpose::Run | Purpose::Join);
        for given in &self.inputs.flags {
            let origin = ValueOrigin::Flag(given.clone());
            match find_field(&given.field) {
                Some(field) if field.scope == FieldScope::Node || !is_refused => {
                    self.apply_value(field, &field.shape.value_from_text(&given.value), origin);
                }
                None if is_removed_field(&given.field) => {
                    self.notes.push(format!("note: {} has no effect any more", given.field));
                }
                Some(field) => self.refuse_flag(cluster_field_flag_problem(field), &origin),
                None => self.refuse_flag(unknown_field_problem(&given.field), &origin),
            }
        }
    }

    fn refuse_flag(&mut self, mut problem: Problem, origin: &ValueOrigin) {
        origin.add_to_problem(&mut problem);
        self.problems.push(problem);
    }

    /// Applies the cluster's stored fields over all other layers, and returns the fields for which
    /// the configuration file has a different value.
    fn apply_stored_fields(&mut self) -> Result<Vec<Difference>, Problem> {
        let Some(stored) = &self.inputs.stored else { return Ok(Vec::new()) };
        for path in read_stored_fields(&stored.cluster_json, &mut self.values)? {
            self.origins.insert(path, ValueOrigin::Store);
        }
        self.values.insert("metadata.name", json!(stored.name));
        self.origins.insert("metadata.name", ValueOrigin::Store);

        // Where the node's own setting and the store differ on who gets in, the stricter one wins.
        let always = json!(CLIENT_TLS_ALWAYS);
        if self.written.get(CLIENT_TLS) == Some(&always) && self.values[CLIENT_TLS] != always {
            self.values.insert(CLIENT_TLS, always);
            self.origins.insert(CLIENT_TLS, ValueOrigin::Stricter);
        }

        let written = self.written.iter().filter(|(field, file)| self.values[*field] != **file);
        let difference = |(field, file): (&&'static str, &Json)| Difference {
            field,
            file: file.to_string(),
            stored: self.values[*field].to_string(),
        };
        Ok(written.map(difference).collect())
    }

    /// Lets an environment variable override a stored field on this node: a damaged node cannot
    /// change the store, and the archive's file paths may differ between machines.
    fn apply_node_override(&mut self, path: &str) {
        let field = find_field(path).expect("it is in the table");
        if !self.is_stored_field(field) {
            return;
        }
        let Some((value, origin)) = self.environment_value(field) else { return };

        match field.validate_value(&value) {
            Ok(json) => {
                self.values.insert(field.path, json);
                self.origins.insert(field.path, origin);
            }
            Err(_) => self.apply_value(field, &value, origin),
        }
    }

    /// Reports a missing cluster name, if the purpose of the load needs one.
    fn require_cluster_name(&mut self, metadata: Option<SourceSpan>, has_file: bool) {
        let field = "metadata.name";
        let is_needed = match self.inputs.purpose {
            Purpose::Init => true,
            Purpose::Look => has_file,
            Purpose::Run | Purpose::Join => false,
        };
        // A broken field has an invalid value, which is reported already.
        if !is_needed || !self.values[field].is_null() || self.broken.contains(field) {
            return;
        }

        let what = "metadata.name, the name of the cluster, is missing";
        self.problems.push(if has_file {
            let problem = Problem::new(ProblemKind::MISSING, what, "add   metadata: {name: home}");
            match metadata {
                Some(place) => problem.with_label(place, "it belongs here"),
                None => problem,
            }
        } else {
            let fix = "kat-agent config example > cluster.kat   writes a file to start from";
            let why = "no --config was given and no cluster.kat was found";
            Problem::new(ProblemKind::NOTHING, what, fix).because(why)
        });
    }
}

fn cluster_field_flag_problem(field: &Field) -> Problem {
    let what = format!("{} cannot be set here: the whole cluster shares it", field.path);
    let fix = "leave it out: kat-agent config print --show-origin   shows its value";
    Problem::new(ProblemKind::USAGE, what, fix)
}

fn unknown_field_problem(path: &str) -> Problem {
    let fix = "kat-agent config schema   lists every field";
    let problem =
        Problem::new(ProblemKind::UNKNOWN_FIELD, format!("unknown field \"{path}\""), fix);
    let group = format!("{path}.");
    let inside = FIELDS.iter().find(|field| field.path.starts_with(&group));
    let hint = inside.map(|field| format!("it has fields of its own, such as {}", field.path));
    let why = did_you_mean(path, FIELDS.iter().map(|field| field.path)).or(hint);
    Problem { why, ..problem }
}

impl Config {
    /// Returns whether a field's value was set or stored, instead of being the default.
    pub fn is_set(&self, field: &str) -> bool {
        self.origins.contains_key(field)
    }

    /// Returns whether the configuration includes the stored fields of an existing node.
    pub fn is_of_node(&self) -> bool {
        matches!(self.origins.get("metadata.name"), Some(ValueOrigin::Store))
    }

    /// Returns the per-node fields that the operator set, which are kept in `kat-state.json`.
    pub fn remembered(&self) -> Map<String, Json> {
        let given = FIELDS.iter().filter(|field| match self.origins.get(field.path) {
            Some(ValueOrigin::Stricter) => true,
            origin => origin.is_some() && field.scope == FieldScope::Node,
        });
        // A node joins only once, so the `join` fields are not kept.
        let given = given.filter(|field| !field.path.starts_with("join."));
        given.map(|field| (field.path.to_owned(), self.spec.values[field.path].clone())).collect()
    }
}
