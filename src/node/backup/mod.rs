//! Scheduled backups, and the building blocks of the `commands/snapshot_*.rs` commands.
//!
//! ```text
//!   save      schedule.rs, routes.rs ─ write.rs, download.rs ─ partial.rs ─ check.rs
//!   list      directory.rs ─ claims.rs ─ names.rs
//!   delete    retention.rs, reclaim.rs
//!   read      input.rs ─ unpack.rs ─ form.rs ─ tar_input.rs
//!   restore   keys.rs, revision.rs, destination.rs ─ swap.rs
//! ```
//!
//! - A backup is a snapshot in etcd's format, so `etcdutl` can read it.
//! - Each voter backs up its local store. This needs no other member, no leader and no free quota.
//! - A file gets its final name only after it is written, synced and verified. A file with any
//!   other name is not a backup.
//! - A restore writes a new data directory next to the old one, and swaps the two.
//!
//! `retention.rs` selects the backups to keep, and `reclaim.rs` deletes more when space is needed.
//! `routes.rs` streams a snapshot from the running node. `revision.rs` finds the revision that a
//! restore must exceed, `ownership.rs` sets the owner of new files, and `progress.rs` reports the
//! progress of a command.

pub(super) mod check;
mod claims;
pub(super) mod destination;
pub(super) mod directory;
pub(super) mod download;
mod form;
pub(super) mod input;
pub(super) mod keys;
pub(super) mod names;
pub(super) mod ownership;
pub(super) mod partial;
pub(super) mod progress;
pub(super) mod reclaim;
mod retention;
pub(super) mod revision;
pub(super) mod routes;
mod schedule;
pub(super) mod swap;
mod tar_input;
mod unpack;
pub(super) mod write;

pub(super) use self::routes::routes;
pub(super) use ownership::chown_node_files;
pub use progress::Progress;
pub(super) use reclaim::{reclaim_backup_space, reclaimable_backup_bytes};
pub(super) use schedule::run_scheduled_backups;
pub(super) use swap::remove_unfinished_restore;
