//! Backups of a node's store, and the commands `kat-agent snapshot save`, `list` and `restore`.
//!
//! ```text
//!   schedule ─┬─ write ─ partial          every voter saves its own store
//!   save ─────┤     └─── check
//!   pages     │                           the running node sends its store to `save`
//!   list ─────┴─ names                    restore ─ destination ─ swap
//!   retention ─ reclaim                   input ─ unpack ─ form
//! ```
//!
//! - A backup is a snapshot as etcd writes it, so that `etcdutl` reads it.
//! - Each voter saves the store that it has on disk. That needs no other member, no leader and no
//!   space in the quota.
//! - A file gets its name when it is complete, synced and read back. Whatever has another name is
//!   no backup.
//! - A restore writes a new data directory beside the old one, and exchanges the two.
//!
//! `names.rs` has the names of the files, `retention.rs` says which of them are deleted, and
//! `reclaim.rs` deletes more when space is needed. `input.rs` opens the snapshot that a command
//! reads, `revision.rs` finds the revision that a restore must exceed, and `progress.rs` is what a
//! command shows meanwhile.

mod check;
mod destination;
mod directory;
mod form;
mod input;
mod keys;
mod list;
mod names;
mod ownership;
mod pages;
mod partial;
mod progress;
mod reclaim;
mod restore;
mod retention;
mod revision;
mod save;
mod schedule;
mod swap;
mod unpack;
mod write;

pub use list::{ListedSnapshot, list as list_snapshots};
pub(super) use ownership::give_back;
pub(super) use pages::pages;
pub use progress::Progress;
pub(super) use reclaim::{reclaim, reclaimable};
pub use restore::{PlannedRestore, RestoreOptions, RestorePlan, Restored, plan as plan_restore};
pub use save::{Saved, Target, save as save_snapshot};
pub(super) use schedule::run;
pub(super) use swap::remove_unfinished;
