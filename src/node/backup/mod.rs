//! A node's backups: it saves them on a schedule, lists them, and deletes old ones.
//!
//! - A backup is a snapshot in etcd's format, so `etcdutl` can read it.
//! - Each node backs up its local store. This needs no other member, no leader and no free quota.
//! - A file gets its final name only after it is written, synced and verified. A file with any
//!   other name is not a backup.
//!
//! `schedule.rs` saves them, and `routes.rs` streams a snapshot from the running node.
//! `directory.rs` and `claims.rs` find their directory. `retention.rs` selects the backups to keep,
//! and `reclaim.rs` deletes more for the space that `space.rs` asks for. For a restore, `keys.rs`
//! reads the node's own keys from a snapshot, and `revision.rs` finds the revision that it must
//! exceed.

mod claims;
pub(super) mod directory;
pub(super) mod keys;
pub(super) mod reclaim;
mod retention;
pub(super) mod revision;
pub(super) mod routes;
mod schedule;
mod space;

pub(super) use self::routes::routes;
pub(super) use reclaim::NodeBackups;
pub(super) use schedule::run_scheduled_backups;
