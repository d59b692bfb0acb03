//! The quota of a store for which none is configured: the size at which its copies fit on the disk.
//!
//! A member that has fallen behind receives a whole store beside its old one, and needs room for
//! the raft log. A store that is too large for that quota keeps a higher one, because it would
//! refuse writes otherwise. Once it is small enough, a file records the lower quota, which stays.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;

use super::data_dir::MEMBER;
use super::status::WARNING_PERCENT;
use kat_core::engine::{Space, pinned};
use kat_core::replica::Replica;
use kat_core::tasks::spawn_blocking;

/// The file with the number of copies, in the directory of the member.
const COPIES: &str = "quota-copies";
/// The least quota that is chosen for a file system.
pub const QUOTA_MIN: u64 = 16 << 20;
/// Space for the raft log and for files that the engine rewrites. A small disk gives 3/8 of its
/// size instead, and a large one a fifth.
const HEADROOM_BYTES: u64 = 512 << 20;
pub const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Returns the quota on a disk that holds this many copies; `None` for a store that is too large.
pub fn of_disk(disk_bytes: u64, copies: Option<u64>) -> u64 {
    let headroom = (disk_bytes / 8 * 3).min(HEADROOM_BYTES).max(disk_bytes / 5);
    copies.map_or(disk_bytes / 5 * 4, |copies| (disk_bytes - headroom) / copies).max(QUOTA_MIN)
}

/// Returns the recorded number of copies.
pub fn recorded(data_dir: &Path) -> Option<u64> {
    let text = fs::read_to_string(data_dir.join(MEMBER).join(COPIES)).ok()?;
    text.trim().parse().ok().filter(|copies| *copies > 0)
}

/// Tells whether the store of the cluster is well below a quota. This member may be far behind.
pub async fn fits(replica: &Replica, quota: i64) -> bool {
    let fits = || replica.reader().sizes().in_use < quota / 100 * WARNING_PERCENT;
    fits() && replica.linearize().await.is_ok() && fits()
}

/// Records the number of copies, and prepares the store for their quota.
pub async fn record(replica: &Replica, data_dir: &Path, copies: u64, quota: i64) {
    // The quota counts space that was needed once, until the store has settled.
    if replica.reader().sizes().total >= quota / 100 * WARNING_PERCENT {
        replica.settle().await;
    }
    if let Err(why) = pinned::write(&data_dir.join(MEMBER).join(COPIES), format!("{copies}\n")) {
        tracing::debug!(%why, "cannot record the default quota");
    }
}

/// Keeps etcd's default quota of a pod within its volume, which may grow. It never returns.
pub(crate) async fn follow_volume(replica: Replica, data_dir: PathBuf) {
    let (reader, mut copies) = (replica.reader(), recorded(&data_dir));
    let (default, first_bytes) = (reader.sizes().quota, reader.sizes().total);
    loop {
        let member_dir = data_dir.join(MEMBER);
        // Until the end of a migration, the quota is that of the members with etcd.
        if !reader.is_compatible()
            && let Ok(Ok(Space { total, .. })) =
                spawn_blocking(move || Space::at(&member_dir)).await
        {
            let quota = |copies| i64::try_from(of_disk(total, copies)).unwrap_or(i64::MAX);
            if copies.is_none() && quota(Some(2)) < default && fits(&replica, quota(Some(2))).await
            {
                record(&replica, &data_dir, 2, quota(Some(2))).await;
                copies = Some(2);
            }
            let least = if copies.is_none() { first_bytes + first_bytes / 8 } else { 0 };
            reader.set_quota(quota(copies).max(least).min(default));
        }
        sleep(CHECK_EVERY).await;
    }
}
