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

pub(super) mod check;
pub(super) mod destination;
pub(super) mod directory;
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
mod unpack;
pub(super) mod write;

pub(super) use self::routes::routes;
pub(super) use ownership::give_back;
pub use progress::Progress;
pub(super) use reclaim::{reclaim, reclaimable};
pub(super) use schedule::run;
pub(super) use swap::remove_unfinished;
