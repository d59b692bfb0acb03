//! Snapshots: the store as a bbolt file for operators and etcd, or as a stream for a member.
//!
//! `export.rs` writes the file and `stream.rs` the stream. `import.rs` makes a store of either,
//! and `examine.rs` reads a file without making one.

pub(super) mod examine;
pub(super) mod export;
pub(super) mod import;
pub(super) mod stream;
