//! Snapshot files: their names, and how they are read, verified and written.
//!
//! - `input.rs` opens a file, a pipe or standard input. `form.rs` detects its format, and
//!   `unpack.rs` and `tar_input.rs` take the snapshot out of gzip, tar and zip.
//! - `check.rs` verifies a snapshot.
//! - `partial.rs` gives a file its final name only when it is complete.
//! - `names.rs` has the names of a node's backups, and `series.rs` those of `snapshot save --keep`.
//! - `progress.rs` reports the progress of a command, and cancels it.

mod check;
mod form;
mod input;
mod names;
mod partial;
mod progress;
mod series;
mod tar_input;
mod unpack;

pub use check::{HashPolicy, check_snapshot_file, evict_from_page_cache};
pub use input::SnapshotInput;
pub use names::{BackupFile, BackupOwner, list_all_backups, parse_backup_path};
pub use partial::{PartialFile, cannot_write, remove_abandoned};
pub use progress::{Progress, interrupted_error};
pub use series::SeriesFile;
pub(crate) use series::newest_in_series;
