//! Snapshots: the store as a bbolt file for operators and etcd, or as a stream for a member.
//!
//! `export.rs` writes the file and `stream.rs` the stream. `import.rs` makes a store of either,
//! `examine.rs` reads a file without making one, and `verify.rs` checks its hash. `cut.rs` reads
//! the parts that the archive cannot get from the history.

pub(super) mod cut;
pub(super) mod examine;
pub(super) mod export;
pub(super) mod import;
pub(super) mod sha256;
pub(super) mod stream;
pub(super) mod verify;
