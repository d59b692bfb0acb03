//! Disk space: the reserve file, the default quota, room for snapshots, and the alarm NOSPACE.
//!
//! - `disk.rs`: the file system that holds the store, and the reserve on it.
//! - `quota.rs`: the default quota, which leaves room for a snapshot.
//! - `room.rs`: frees space for a snapshot that arrives, and measures how large one could be.
//! - `guard.rs`: the task that releases the reserve, and raises and clears the alarm.
//!
//! Deliberately not here: enforcing the quota, which the store compares with each write.

mod disk;
mod guard;
mod quota;
mod room;

pub(super) use disk::{are_on_one_disk, make_room, measure, remove_reserve};
pub(super) use guard::{FULL_DISK_HINT, FULL_STORE_HINT, run};
pub(super) use quota::{SIZE_PERCENT_MAX, share};
pub(super) use room::yield_to_snapshots;
