//! Publishes the size of the largest snapshot from the raft leader that fits on the disk.

use std::time::Duration;

use crate::context::node::NodeContext;
use kat_core::tasks::{next_check, spawn_blocking};
use kat_server::data_dir::{Need, Room};
use kat_wire::api::Transport;

const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the disk has plenty of space, the files are measured only once in this many checks.
const CHECKS_PER_SCAN: u32 = 10;

/// Publishes the size of the largest snapshot that fits. It never returns.
pub(crate) async fn monitor_snapshot_space(local: NodeContext, room: Room) {
    let mut spare = 0;
    for check in 0_u32.. {
        let free = room.free_bytes();
        if check.is_multiple_of(CHECKS_PER_SCAN) || free < 4 * local.replica.reader().stored_bytes()
        {
            let room = room.clone();
            let measured = spawn_blocking(move || room.available_bytes(Need::NewStore(&[])));
            let Ok(available) = measured.await else { return };
            spare = available.saturating_sub(free);
        }

        if !local.peers.is_receiving_snapshot() {
            let bytes = Transport::largest_snapshot(free.saturating_add(spare));
            // This converts bytes on disk into the uncompressed size of a store.
            let bytes = local.replica.reader().fitting_into(bytes);
            local.memory.update(|findings| findings.snapshot_room_bytes = Some(bytes));
        }
        next_check(SPACE_CHECK_INTERVAL).await;
    }
}
