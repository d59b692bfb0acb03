//! From flags, environment, file and store to one valid configuration.
//!
//! Each is a layer over the one before it, and every layer is checked, also
//! where another one wins. Deliberately not here: finding and reading the file
//! (`file.rs`), and what fields say together (`check.rs`).

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value as Json, json};

use super::address::Address;
use super::diagnose::{Invalid, Kind, Place, Problem, did_you_mean};
use super::fields::{ARCHIVE, FIELDS, Field, Scope, find, is_removed};
use super::file::Text;
use super::inputs::{Inputs, Origin, Purpose};
use super::layers::Layers;
use super::member::{MemberSettings, PREFIX_QUOTAS, REPAIR};
use super::spec::{Spec, read};
use super::value::Value;
use super::{name, yaml};
use kat_core::store::unquoted;

/// A field on which the file and the store disagree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The field.
    pub field: &'static str,
    /// Its value in the file, as JSON.
    pub file: String,
    /// Its value in the store, as JSON.
    pub stored: String,
}

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// `metadata.name`; empty only where the cluster is still to tell it.
    pub name: String,
    /// The name of this node, a DNS label.
    pub node_name: String,
    /// All other fields.
    pub spec: Spec,
    /// The file that was read, `-` for standard input.
    pub source: Option<PathBuf>,
    /// What is worth a line, but no refusal.
    pub notes: Vec<String>,
    /// Where the file says other than the store, which wins.
    pub differences: Vec<Difference>,
    /// Where other nodes reach this one.
    pub address: Address,
    /// What is added to every port of this node.
    pub port_offset: u16,
    /// Where each value comes from that is not a default.
    pub(super) origins: BTreeMap<&'static str, Origin>,
}

/// Reads, checks and combines everything that was given.
///
/// The effects are these: the file is read, and `advertiseAddress` is resolved.
/// Nothing is created.
pub fn load(inputs: &Inputs) -> Result<Config, Invalid> {
    let text = Text::find(inputs.config.as_ref(), &inputs.environment)?;
    let mut config = parse(inputs, text.as_ref())?;
    let field = config.spec.advertise_address.as_str();
    let (address, found) = Address::find(field, inputs.last_address);
    config.address = address;
    if let Err(why) = found {
        let what = format!("advertiseAddress {field} does not resolve");
        // Only a new node needs the name. One that starts must not depend on a name server, nor
        // must the commands that find its data directory.
        if matches!(inputs.purpose, Purpose::Run | Purpose::Look) {
            config.notes.push(format!("warning: {what}: {why}"));
            return Ok(config);
        }
        let fix = "give an IP address, or auto for the source address of the default route";
        let mut problem = Problem::new(Kind::BAD_VALUE, what, fix).because(why);
        config.origins["advertiseAddress"].blame(&mut problem);
        let (name, text) = text.map(|text| (text.name, text.content)).unwrap_or_default();
        return Err(Invalid::new(vec![problem], &name, &text));
    }
    Ok(config)
}

/// Combines a file that was read with everything else, without any effect.
pub(super) fn parse(inputs: &Inputs, text: Option<&Text>) -> Result<Config, Invalid> {
    let (file, content) = text.map_or(("", ""), |text| (&text.name, &text.content));
    let mut layers = Layers::new(inputs, file);
    let root = text.map(|text| yaml::parse(&text.content)).transpose();
    let root = root.map_err(|problem| Invalid::new(vec![problem], file, content))?;
    layers.remembered();
    let metadata = root.and_then(|root| layers.document(&root));
    layers.environment();
    layers.flags();
    let differences = layers.store().unwrap_or_else(|problem| {
        layers.problems.push(problem);
        Vec::new()
    });
    ARCHIVE.into_iter().chain(["repair"]).for_each(|path| layers.own_variable(path));
    layers.need_name(metadata, text.is_some());
    let node_name = name::choose(inputs).unwrap_or_else(|problem| {
        layers.problems.push(problem);
        String::new()
    });
    let spec = Spec::new(layers.values.clone());
    layers.check(&spec);
    if !layers.problems.is_empty() {
        return Err(Invalid::new(layers.problems, file, content));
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
        origins: layers.origins,
    })
}

impl Layers<'_> {
    /// Lays what `init` or `join` was given; a value that became illegal is dropped.
    fn remembered(&mut self) {
        for (path, json) in &self.inputs.remembered {
            let field = find(path).filter(|field| field.scope == Scope::Node);
            match field.map(|field| (field, field.read(&Value::of_json(json)))) {
                Some((field, Ok(json))) => {
                    self.values.insert(field.path, json);
                    self.origins.insert(field.path, Origin::Remembered);
                }
                Some((_, Err(problem))) => {
                    self.notes.push(format!("note: kept from init: {}", problem.what));
                }
                None => {}
            }
        }
    }

    fn environment(&mut self) {
        for field in FIELDS {
            // The store wins over this variable too, but drop-in members obey it: a difference
            // is reported.
            let is_read = !self.is_stored(field) || field.variable == PREFIX_QUOTAS;
            if let Some((value, origin)) = self.variable(field).filter(|_| is_read) {
                self.lay(field, &value, origin);
            }
        }
        let misspelt = MemberSettings::misspelt(&self.inputs.environment);
        self.notes.extend(misspelt.iter().map(|text| format!("warning: {text}")));
    }

    /// Returns the variable of a field, unless it is empty. Those of every member are read as the
    /// drop-in reads them.
    fn variable(&self, field: &Field) -> Option<(Value, Origin)> {
        let given = self.inputs.environment.get(field.variable)?;
        let text = match field.variable {
            REPAIR => unquoted(given).to_ascii_lowercase(),
            name if MemberSettings::VARIABLES.contains(&name) => unquoted(given).to_owned(),
            _ => given.clone(),
        };
        let origin = Origin::Environment(field.variable, given.clone());
        (!text.is_empty()).then(|| (field.shape.typed(&text), origin))
    }

    fn flags(&mut self) {
        let is_refused = matches!(self.inputs.purpose, Purpose::Run | Purpose::Join);
        for given in &self.inputs.flags {
            let origin = Origin::Flag(given.clone());
            match find(&given.field) {
                Some(field) if field.scope == Scope::Node || !is_refused => {
                    self.lay(field, &field.shape.typed(&given.value), origin);
                }
                None if is_removed(&given.field) => {
                    self.notes.push(format!("note: {} has no effect any more", given.field));
                }
                found => {
                    let mut problem = found.map_or_else(|| unknown(&given.field), shared);
                    origin.blame(&mut problem);
                    self.problems.push(problem);
                }
            }
        }
    }

    /// Lays the store's fields over everything, and returns where the file differs.
    fn store(&mut self) -> Result<Vec<Difference>, Problem> {
        let Some(stored) = &self.inputs.stored else { return Ok(Vec::new()) };
        for path in read(&stored.cluster_json, &mut self.values)? {
            self.origins.insert(path, Origin::Store);
        }
        self.values.insert("metadata.name", json!(stored.name));
        self.origins.insert("metadata.name", Origin::Store);
        let written = self.written.iter().filter(|(field, file)| self.values[*field] != **file);
        let difference = |(field, file): (&&'static str, &Json)| Difference {
            field,
            file: file.to_string(),
            stored: self.values[*field].to_string(),
        };
        Ok(written.map(difference).collect())
    }

    /// Lays a variable over the store's field: a damaged node cannot change the store, and the
    /// files of the archive may differ between machines.
    fn own_variable(&mut self, path: &str) {
        let field = find(path).expect("it is in the table");
        let Some((value, origin)) = self.variable(field).filter(|_| self.is_stored(field)) else {
            return;
        };
        match field.read(&value) {
            Ok(json) => {
                self.values.insert(field.path, json);
                self.origins.insert(field.path, origin);
            }
            Err(_) => self.lay(field, &value, origin),
        }
    }

    fn need_name(&mut self, metadata: Option<Place>, has_file: bool) {
        let field = "metadata.name";
        let is_needed = match self.inputs.purpose {
            Purpose::Init => true,
            Purpose::Look => has_file,
            Purpose::Run | Purpose::Join => false,
        };
        if !is_needed || !self.values[field].is_null() || self.broken.contains(field) {
            return;
        }
        let what = "metadata.name, the name of the cluster, is missing";
        self.problems.push(if has_file {
            let problem = Problem::new(Kind::MISSING, what, "add   metadata: {name: home}");
            match metadata {
                Some(place) => problem.at(place, "it belongs here"),
                None => problem,
            }
        } else {
            let fix = "kat-agent config example > cluster.kat   writes a file to start from";
            let why = "no --config was given and no cluster.kat was found";
            Problem::new(Kind::NOTHING, what, fix).because(why)
        });
    }
}

fn shared(field: &Field) -> Problem {
    let what = format!("{} cannot be set here: the whole cluster shares it", field.path);
    let fix = "leave it out: kat-agent config print --show-origin   shows its value";
    Problem::new(Kind::USAGE, what, fix)
}

fn unknown(path: &str) -> Problem {
    let fix = "kat-agent config schema   lists every field";
    let problem = Problem::new(Kind::UNKNOWN_FIELD, format!("unknown field \"{path}\""), fix);
    let group = format!("{path}.");
    let inside = FIELDS.iter().find(|field| field.path.starts_with(&group));
    let hint = inside.map(|field| format!("it has fields of its own, such as {}", field.path));
    let why = did_you_mean(path, FIELDS.iter().map(|field| field.path)).or(hint);
    Problem { why, ..problem }
}

impl Config {
    /// Tells whether the operator set a field.
    pub fn is_set(&self, field: &str) -> bool {
        self.origins.contains_key(field)
    }

    /// Returns whether an existing node has contributed values.
    #[doc(hidden)]
    pub fn is_of_node(&self) -> bool {
        matches!(self.origins.get("metadata.name"), Some(Origin::Store))
    }

    /// Returns the node's fields that the operator set, for `kat-state.json`.
    pub fn remembered(&self) -> Map<String, Json> {
        let given =
            FIELDS.iter().filter(|field| field.scope == Scope::Node && self.is_set(field.path));
        // A join happens once.
        let given = given.filter(|field| !field.path.starts_with("join."));
        given.map(|field| (field.path.to_owned(), self.spec.values[field.path].clone())).collect()
    }
}
