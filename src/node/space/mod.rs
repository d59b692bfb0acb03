//! Disk space: the reserve file, the default quota, space for snapshots, and the NOSPACE alarm.
//!
//! - `disk.rs`: the file system that holds the store, and its reserve file.
//! - `quota.rs`: the default quota, which leaves space for a snapshot.
//! - `room.rs`: the size of the largest snapshot that fits.
//! - `guard.rs`: the task that releases the reserve, and raises and clears the alarm.
//!
//! The store, not this module, enforces the quota on each write.

mod disk;
mod guard;
mod quota;
mod room;

pub(super) use disk::{
    are_on_one_disk, release_reserve_if_full, remove_reserve_file, total_and_free_bytes,
};
pub(super) use guard::monitor_disk_space;
pub(super) use quota::default_quota;
pub(super) use room::monitor_snapshot_space;
