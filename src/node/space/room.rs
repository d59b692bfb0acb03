//! Frees disk space for a snapshot from the raft leader, and computes the largest one that fits.
//!
//! The reserve file is deleted first, because it holds no data, and then old backups. Backups are
//! also deleted for a growing store, but not for other programs: a program that fills the disk
//! would cost all backups, and then use up the freed space.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::disk::{
    RESERVE_FILE_BYTES, remove_reserve_file, reserve_file_bytes, total_and_free_bytes,
};
use crate::backup::{reclaim_backup_space, reclaimable_backup_bytes};
use crate::context::node::NodeContext;
use crate::data_dir::paths::Paths;
use kat_core::tasks::spawn_blocking;
use kat_server::config::Config;
use kat_server::member::MEMBER;
use kat_wire::api::Transport;

const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the disk has plenty of space, the backups' sizes are read only once in this many checks.
const CHECKS_PER_BACKUP_SCAN: u32 = 10;
/// Old backups are deleted for a growing store when fewer than this many bytes are free.
const LOW_FREE_SPACE_BYTES: u64 = RESERVE_FILE_BYTES;
/// The minimum growth of the store, in bytes, for which old backups are deleted.
const STORE_GROWTH_BYTES_MIN: u64 = 8 << 20;

/// Registers a callback that deletes the reserve file and old backups when an incoming snapshot
/// needs their space.
pub(in super::super) fn register_snapshot_space_hook(local: &NodeContext) {
    // The transport owns the callback, so the callback must not hold the transport.
    let config = Arc::clone(&local.config);
    let paths = Arc::clone(&local.paths);
    let is_space_held = Mutex::new(false);
    local.peers.on_short_disk(move |needed| {
        // An earlier call may still wait for the disk of backups.
        let Some(mut is_space_held) = is_space_held.try_lock() else { return };
        if remove_reserve_file(&paths.data_dir).is_ok() {
            delete_backups(&config, &paths, needed, &mut is_space_held);
        }
    });
}

/// Deletes old backups, but only if that leaves `needed` bytes free.
fn delete_backups(config: &Config, paths: &Paths, needed: u64, is_space_held: &mut bool) {
    let missing =
        || Ok(needed.saturating_sub(total_and_free_bytes(&paths.data_dir.join(MEMBER))?.1));
    if let Err(why) = reclaim_backup_space(paths, &config.spec, missing, is_space_held) {
        tracing::debug!(%why, "cannot delete old backups");
    }
}

/// Publishes the size of the largest snapshot that fits, and makes room for a growing store. It
/// never returns.
pub(super) async fn monitor_snapshot_space(local: &NodeContext) {
    let in_use = || local.replica.reader().stored_bytes();
    // Growth counts from the store's smallest size since room was last made.
    let mut smallest = in_use();
    // This remembers between calls that deleting backups has freed too little.
    let mut is_space_held = false;
    let mut backups = 0;
    for check in 0_u32.. {
        let Ok((_, free)) = total_and_free_bytes(&local.paths.data_dir.join(MEMBER)) else {
            sleep(SPACE_CHECK_INTERVAL).await;
            continue;
        };
        let store = in_use();
        smallest = smallest.min(store);
        let growth = store - smallest;
        let needs_room = free < LOW_FREE_SPACE_BYTES && growth >= STORE_GROWTH_BYTES_MIN;

        // The reserve file and old backups are deleted for a snapshot, so they count as room.
        let room = |backups| free + reserve_file_bytes(&local.paths.data_dir) + backups;
        // The backups are measured at each check only while space is short.
        if check.is_multiple_of(CHECKS_PER_BACKUP_SCAN) || room(0) < 4 * store || needs_room {
            let config = Arc::clone(&local.config);
            let paths = Arc::clone(&local.paths);
            let look = move || {
                if needs_room {
                    let needed = free + growth.min(LOW_FREE_SPACE_BYTES);
                    delete_backups(&config, &paths, needed, &mut is_space_held);
                }
                (reclaimable_backup_bytes(&paths), is_space_held)
            };
            let Ok(found) = spawn_blocking(look).await else { return };
            (backups, is_space_held) = found;
        }

        if needs_room {
            smallest = store;
        } else if !local.peers.is_receiving_snapshot() {
            let bytes = Transport::largest_snapshot(room(backups));
            // This converts bytes on disk into the uncompressed size of a store.
            let bytes = local.replica.reader().fitting_into(bytes);
            local.memory.update(|findings| findings.snapshot_room_bytes = Some(bytes));
        }
        sleep(SPACE_CHECK_INTERVAL).await;
    }
}
