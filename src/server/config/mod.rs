//! Loads and validates `cluster.kat`, the cluster configuration, and its overrides.
//!
//! - `file.rs` reads the file; `yaml.rs` parses it into values with source positions (`value.rs`).
//! - `document.rs` maps that tree to the field table (`fields.rs`); `shape.rs` validates values.
//! - `layers.rs` and `load.rs` merge flags, environment, file, store and defaults (`inputs.rs`).
//! - `check.rs` finds conflicts between fields; `diagnose.rs` reports errors with their positions.
//! - `spec.rs` has the typed fields of the resulting [`Config`], and `name.rs` the node name.
//! - `address.rs`, `interfaces.rs` and `tracker.rs` determine and track the node's address.
//! - `listen.rs` derives the listener URLs; `print.rs` writes the configuration as YAML.
//! - `apply.rs` computes what a file changes in an existing cluster; `edits.rs` finds its edits.
//! - `salvage.rs` lets commands find a node whose file has errors.
//! - `member.rs` has the settings that drop-in and embedded members have too.
//! - `lenient.rs` parses etcd's YAML configuration file into the same tree.
//!
//! Validation precedes every side effect, and reports all errors in one pass. No input causes a
//! panic.

mod address;
mod apply;
mod check;
mod diagnose;
mod document;
mod edits;
mod fields;
mod file;
mod inputs;
mod interfaces;
mod layers;
mod lenient;
mod listen;
mod load;
mod member;
mod name;
mod print;
mod salvage;
mod shape;
mod spec;
mod tracker;
mod value;
mod yaml;

#[cfg(test)]
mod tests;

pub use self::listen::CLIENT_TLS;
pub use address::Address;
pub use apply::{Change, ChangeTiming, Changes, DesiredFields, RefusedChange, differences};
pub use check::are_nested;
pub(super) use diagnose::is_invisible_char;
pub use diagnose::{InvalidConfig, Problem, ProblemKind, SourceSpan};
pub use edits::Baseline;
pub use file::ConfigSource;
pub use inputs::{Inputs, Override, Purpose, StoredConfig};
pub(super) use lenient::{YamlDocument, parse_lenient_yaml};
pub use load::{Config, Difference, load};
pub use member::{MemberSettings, MemoryLimit, Repair};
pub(crate) use member::{RESTORE_VARIABLE, ROOT_PASSWORD_FILE_VARIABLE, STATEFULSET_VARIABLE};
#[cfg(any(test, feature = "testing"))]
pub use print::field_rows;
pub use print::{EXAMPLE, schema};
pub use salvage::load_despite_file_errors;
pub use spec::{LogFormat, Spec, StoreProfile};
pub use tracker::{AddressTracker, LostAddresses};
pub(super) use value::{TypedValue, YamlMapEntry, YamlValue};
