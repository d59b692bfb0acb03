//! Everything a configuration is made from, as it was given.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde_json::{Map, Value as Json};

use super::diagnose::{Invalid, Kind, Place, Problem};
use super::file::ConfigSource;

/// What the configuration is for, which decides what it must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Purpose {
    /// A cluster is made: cluster fields count, the name is required.
    #[default]
    Init,
    /// A node starts: cluster fields come from the store, or its last copy.
    Run,
    /// A node joins: cluster fields come from the cluster.
    Join,
    /// The operator only looks: what is not there yet is noted, not refused.
    Look,
}

/// A field given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// The field, with dots.
    pub field: String,
    /// Its value, as typed.
    pub value: String,
    /// How it was given, such as `--data-dir`.
    pub flag: String,
}

impl Override {
    /// Reads the argument of `--set`.
    pub fn set(argument: &str) -> Result<Self, Invalid> {
        match argument.split_once('=') {
            Some((field, value)) if !field.is_empty() => {
                Ok(Self::of_flag("--set", field.strip_prefix("spec.").unwrap_or(field), value))
            }
            _ => {
                let what = format!("--set needs field=value, and has \"{argument}\"");
                Err(Problem::new(Kind::USAGE, what, "for example   --set agentPort=9116").into())
            }
        }
    }

    /// Makes an override of a flag that has a field of its own.
    pub fn of_flag(flag: &str, field: &str, value: &str) -> Self {
        Self { field: field.to_owned(), value: value.to_owned(), flag: flag.to_owned() }
    }
}

/// Where a value comes from that is not a default.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// It was given to `init` or `join`, and kept.
    Remembered,
    /// All agents share it.
    Store,
    /// The file.
    File(Place),
    /// This variable, with its value.
    Environment(&'static str, String),
    /// This flag.
    Flag(Override),
}

impl Origin {
    /// Adds to a problem where the value is that causes it.
    pub(super) fn blame(&self, problem: &mut Problem) {
        problem.given_by.push(match self {
            Origin::File(place) => return problem.labels.push((*place, String::new())),
            // A wrong value there may be a key or a password.
            Origin::Environment(variable, _) if variable.starts_with("KAT_ARCHIVE") => {
                (*variable).to_owned()
            }
            Origin::Environment(variable, value) => format!("{variable}={value}"),
            Origin::Flag(Override { field, value, flag }) if flag == "--set" => {
                format!("--set {field}={value}")
            }
            Origin::Flag(Override { value, flag, .. }) => format!("{flag} {value}"),
            Origin::Remembered | Origin::Store => return,
        });
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Remembered => f.write_str("kept from init or join"),
            Origin::Store => f.write_str("store"),
            Origin::File(Place { line, column, .. }) => write!(f, "file:{line}:{column}"),
            Origin::Environment(variable, _) => write!(f, "env {variable}"),
            Origin::Flag(given) => write!(f, "flag {}", given.flag),
        }
    }
}

/// The cluster's fields as the store, or the last copy of it, has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// `/kat/config/cluster_name`.
    pub name: String,
    /// `/kat/config/cluster_config`.
    pub cluster_json: String,
}

/// The variables that say where the file is.
const FIND_THE_FILE: [&str; 4] =
    ["KAT_CONFIG", "CONFIGURATION_DIRECTORY", "XDG_CONFIG_HOME", "HOME"];

/// Everything a configuration is made from.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// What it is for.
    pub purpose: Purpose,
    /// `--config`; without it `KAT_CONFIG` counts, then the usual places.
    pub config: Option<ConfigSource>,
    /// `--node-name`; without it `KAT_NODE_NAME` counts.
    pub node_name: Option<String>,
    /// `--set`, `--data-dir`, `--advertise-address`, `--log-level`, `--log-format`.
    pub flags: Vec<Override>,
    /// The whole environment of the process; an empty variable is none.
    pub environment: BTreeMap<String, String>,
    /// `--port-offset`.
    pub port_offset: u16,
    /// The cluster's fields, once there is a cluster.
    pub stored: Option<Stored>,
    /// [`remembered`](super::Config::remembered) of `init` or `join`, kept in `kat-state.json`.
    pub remembered: Map<String, Json>,
    /// The node name kept in `kat-state.json`, which outlives a new host name.
    pub remembered_node_name: Option<String>,
    /// The address of the last start, kept in `kat-state.json`. A node that joins for the first
    /// time has the one from which it reaches the cluster.
    pub last_address: Option<IpAddr>,
}

impl Inputs {
    /// Returns what is needed to look at the file alone, without the flags, the variables and
    /// the record of this node.
    pub fn of_file(&self, file: Option<ConfigSource>) -> Inputs {
        let mut environment = self.environment.clone();
        environment.retain(|name, _| FIND_THE_FILE.contains(&name.as_str()));
        Inputs {
            purpose: Purpose::Look,
            config: file.or_else(|| self.config.clone()),
            environment,
            ..Inputs::default()
        }
    }
}
