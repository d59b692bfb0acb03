//! The in-memory index of all keys.
//!
//! `keyspace.rs` is the index with its cache of values: a counted B-tree (`tree.rs`) with the
//! revisions of each key (`key.rs`). `load.rs` builds it from the rows when a store is opened.

pub(super) mod key;
pub(super) mod keyspace;
pub(super) mod load;
pub(super) mod tree;
