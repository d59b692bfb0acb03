//! Disk space: the reserve file, the default quota, space for snapshots, and the NOSPACE alarm.
//!
//! - `disk.rs`: the file system that holds the store, and its reserve file.
//! - `quota.rs`: the default quota, which leaves space for a snapshot.
//! - `room.rs`: frees space for an incoming snapshot, and computes the largest one that fits.
//! - `guard.rs`: the task that releases the reserve, and raises and clears the alarm.
//!
//! The store, not this module, enforces the quota on each write.

mod disk;
mod guard;
mod quota;
mod room;

pub(super) use disk::{are_on_one_disk, make_room, remove_reserve, total_and_free_bytes};
pub(super) use guard::{FULL_DISK_HINT, run};
pub(super) use quota::default_quota;
pub(super) use room::free_space_for_snapshots;
