//! `kat-agent snapshot save`, from any member.
//!
//! `save.rs` chooses the origin and the target, and `series.rs` runs `--keep`. `download.rs` reads
//! a snapshot from an endpoint, and `write.rs` writes one from a store.

mod download;
mod save;
mod series;
pub mod write;

pub use save::{
    LocalNode, LocalStore, SNAPSHOT_ROUTE, SNAPSHOT_SIZE_HEADER, SavedSnapshot, SnapshotNotes,
    SnapshotTarget, save_local, save_remote,
};
pub use series::save_to_series;
pub use write::{ObservedWriter, spawn_low_priority, write_backup};
