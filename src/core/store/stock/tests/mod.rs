//! Tests of etcd's entries, on a store in memory.
//!
//! - `applying.rs` has the differences from kat's own entries, and the store that all tests use.
//! - `decoding.rs` has the entries that prost refuses.
//! - `releases.rs` has those whose result depends on the release of etcd.

mod applying;
mod decoding;
mod releases;
