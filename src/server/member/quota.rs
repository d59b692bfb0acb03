//! The default quota of a store: the size at which the needed copies of the store fit on the disk.
//!
//! A lagging member receives a snapshot beside its old store, and needs room for the raft log. A
//! store that is already too large for that quota keeps a higher quota, because it would otherwise
//! refuse writes. Once the store is small enough, a file records the lower quota, which stays.

use std::fs;
use std::time::Duration;

use super::status::WARNING_PERCENT;
use crate::data_dir::{DataDir, MemberFile};
use kat_core::engine::{Space, pinned};
use kat_core::replica::Replica;
use kat_core::tasks::{next_check, spawn_blocking};

/// The minimum quota, in bytes, that is derived from the size of a file system.
pub const QUOTA_MIN: u64 = 16 << 20;
/// The disk space reserved for the raft log and for files that the engine rewrites. A small disk
/// reserves 3/8 of its size instead, and a large disk a fifth.
const DISK_HEADROOM_BYTES: u64 = 512 << 20;
pub const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Returns the default store quota for a disk of `disk_bytes`, in bytes: the size at which `copies`
/// copies of the store fit on the disk. If `copies` is `None`, as for a store that is already too
/// large, the quota is four fifths of the disk.
pub fn of_disk(disk_bytes: u64, copies: Option<u64>) -> u64 {
    let headroom = (disk_bytes / 8 * 3).min(DISK_HEADROOM_BYTES).max(disk_bytes / 5);
    let quota = match copies {
        Some(copies) => (disk_bytes - headroom) / copies,
        None => disk_bytes / 5 * 4,
    };
    quota.max(QUOTA_MIN)
}

/// Returns the number of store copies that the default quota allows for, if it is recorded.
pub fn recorded(data_dir: &DataDir) -> Option<u64> {
    let text = fs::read_to_string(data_dir.member().file(MemberFile::QuotaCopies)).ok()?;
    text.trim().parse().ok().filter(|copies| *copies > 0)
}

/// Returns whether the store's bytes in use are below the warning threshold (80%) of `quota`.
/// Checks again after a ReadIndex, because this member may lag far behind the cluster.
pub async fn fits(replica: &Replica, quota: i64) -> bool {
    let fits = || replica.reader().sizes().in_use < quota / 100 * WARNING_PERCENT;
    fits() && replica.linearize().await.is_ok() && fits()
}

/// Writes `copies`, the number of store copies that the default quota allows for, to the member's
/// directory. First resets the store's peak size if that size is near the new `quota`.
pub async fn record(replica: &Replica, data_dir: &DataDir, copies: u64, quota: i64) {
    // The quota counts the store's peak size until `settle` resets that size.
    if replica.reader().sizes().total >= quota / 100 * WARNING_PERCENT {
        replica.settle().await;
    }
    if let Err(why) =
        pinned::write(&data_dir.member().file(MemberFile::QuotaCopies), format!("{copies}\n"))
    {
        tracing::debug!(%why, "cannot record the default quota");
    }
}

/// Lowers etcd's default quota of a pod to what fits on its volume, which may grow. Never returns.
pub(crate) async fn fit_quota_to_volume(replica: Replica, data_dir: DataDir) {
    let reader = replica.reader();
    // `copies` is the number of store copies that the quota allows for; `None` until it is
    // recorded.
    let mut copies = recorded(&data_dir);
    let default = reader.sizes().quota;
    let first_bytes = reader.sizes().total;

    loop {
        let member_dir = data_dir.member();
        // Until a migration is finished, the quota stays that of the stock etcd members.
        if !reader.is_compatible()
            && let Ok(Ok(Space { total, .. })) =
                spawn_blocking(move || Space::at(&member_dir)).await
        {
            let quota = |copies| i64::try_from(of_disk(total, copies)).unwrap_or(i64::MAX);
            let for_two = quota(Some(2));
            if copies.is_none() && for_two < default && fits(&replica, for_two).await {
                record(&replica, &data_dir, 2, for_two).await;
                copies = Some(2);
            }

            // A store that is too large for two copies keeps room to grow, or it would refuse
            // writes.
            let least = if copies.is_none() { first_bytes + first_bytes / 8 } else { 0 };
            reader.set_quota(quota(copies).max(least).min(default));
        }
        next_check(CHECK_EVERY).await;
    }
}
