//! The default quota of a node, by the rules of `kat_server::member::quota`.
//!
//! A node also keeps its newest backup. So the disk must hold two copies of the store, or three if
//! the backups are on it.

use std::io;

use super::disk::{are_on_one_disk, total_and_free_bytes};
use crate::context::node::NodeContext;
use kat_core::tasks::{next_check, spawn_blocking};
use kat_server::config::Spec;
use kat_server::data_dir::DataDir;
use kat_server::member::quota::{CHECK_EVERY, fits, of_disk as quota, record, recorded};

/// Returns the default quota in bytes, from the size of the data directory's file system;
/// `u64::MAX` if that size is unknown.
pub(in super::super) fn default_quota(data_dir: &DataDir) -> u64 {
    disk_size(data_dir).map_or(u64::MAX, |size| quota(size, recorded(data_dir)))
}

fn disk_size(data_dir: &DataDir) -> io::Result<u64> {
    let (size, _) = total_and_free_bytes(&data_dir.member())
        .or_else(|_missing| total_and_free_bytes(data_dir))?;
    Ok(size)
}

/// Adjusts the default quota to the number of store copies that the disk must hold. It lowers the
/// quota only once the store fits. Never returns.
pub(super) async fn maintain_default_quota(local: &NodeContext) {
    let paths = local.paths.clone();
    // The backup disk may hang.
    let look = move || are_on_one_disk(&paths.data_dir, &paths.backup_path);
    let Ok(has_backups) = spawn_blocking(look).await else { return };
    // The disk holds the store and an incoming snapshot, and possibly the newest backup.
    let copies = if has_backups && local.config.spec.backup_interval_minutes > 0 { 3 } else { 2 };

    let data_dir = &local.paths.data_dir;
    let reader = local.replica.reader();
    let Ok(size) = disk_size(data_dir) else { return };
    // `signed` returns the default quota for a number of copies; `None` if none is recorded.
    let signed = |copies| i64::try_from(quota(size, copies)).unwrap_or(i64::MAX);
    let defaults = [None, Some(2), Some(3)].map(signed);
    let mut current = recorded(data_dir);

    loop {
        // Fewer copies mean a higher quota, which can be applied without checking that the store
        // fits.
        let is_higher = current.is_some_and(|current| current > copies);
        let lower = signed(Some(copies));
        if current != Some(copies) && (is_higher || fits(&local.replica, lower).await) {
            record(&local.replica, data_dir, copies, lower).await;
            current = Some(copies);
        }

        // A non-default quota may have just been configured, and not be in the node record yet.
        let in_effect = reader.sizes().quota;
        if in_effect != signed(current)
            && defaults.contains(&in_effect)
            && uses_default_quota(local)
        {
            reader.set_quota(signed(current));
        }
        next_check(CHECK_EVERY).await;
    }
}

/// Returns whether `storeQuotaMiB` is 0, which selects the default quota, in the newest
/// configuration.
fn uses_default_quota(local: &NodeContext) -> bool {
    let Ok(record) = local.read_record() else { return false };
    Spec::from_cluster_json(record.newest_config()).is_ok_and(|spec| spec.store_quota_mib == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_server::member::quota::QUOTA_MIN;
    use kat_wire::api::Transport;

    #[test]
    fn a_store_at_its_quota_fits_beside_the_other_copies() {
        for disk in (8..30).map(|power| 1_u64 << (20 + power)).flat_map(|it| [it, it / 2 * 3]) {
            for copies in [2, 3] {
                let store = quota(disk, Some(copies));
                let free = disk - (copies - 1) * store;
                // The raft log keeps up to a quarter of the free space, and a write-ahead log.
                let log = (free / 5).min(256 << 20) + (32 << 20);
                assert!(Transport::largest_snapshot(free - log) >= store, "{disk} {copies}");
            }
        }
        assert_eq!([Some(2), Some(3), None].map(|it| quota(30 << 30, it) >> 30), [12, 8, 24]);
        assert_eq!(quota(1 << 20, Some(3)), QUOTA_MIN);
    }
}
