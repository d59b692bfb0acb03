//! `cluster.kat`: one file that describes a cluster, and what may override it.
//!
//! The file (`file`) is parsed into a tree of values that know their place (`yaml`, `value`).
//! The tree is read field by field (`document`) through one table (`fields`), whose values have
//! a shape (`shape`). Flags, environment, file, store and defaults (`inputs`) are layers of that
//! table (`layers`, `load`). Contradictions are found last (`check`), and all mistakes are shown
//! at their places (`diagnose`).
//!
//! The result is a [`Config`] with the fields that the agent reads (`spec`), the name of the node
//! (`name`), its address (`address`, `interfaces`, `tracker`), and the URLs of its listeners
//! (`listen`). `print` writes it as a file again.
//!
//! `apply` tells what a file changes in a cluster that exists. `lenient` parses the YAML of etcd's
//! configuration file into the same tree.
//!
//! - A wrong configuration creates nothing: no effect precedes its check.
//! - All mistakes come in one pass.
//! - No bytes make it panic.

mod address;
mod apply;
mod check;
mod diagnose;
mod document;
mod fields;
mod file;
mod inputs;
mod interfaces;
mod layers;
mod lenient;
mod listen;
mod load;
mod name;
mod print;
mod shape;
mod spec;
mod tracker;
mod value;
mod yaml;

#[cfg(test)]
mod tests;

pub use address::Address;
pub use apply::{Change, Changes, Effect, Refused, Wanted, differences};
pub(crate) use check::are_nested;
pub(super) use diagnose::is_invisible;
pub use diagnose::{Invalid, Kind, Place, Problem};
pub use file::ConfigSource;
pub use inputs::{Inputs, Override, Purpose, Stored};
pub(super) use lenient::{Document, parse_lenient};
pub use load::{Config, Difference, load};
#[cfg(test)]
pub(crate) use print::field_rows;
pub use print::{EXAMPLE, schema};
pub use spec::{LogFormat, Spec, StoreProfile};
pub(super) use tracker::Tracker;
pub(super) use value::{Entry, Meaning, Value};
