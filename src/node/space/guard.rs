//! Keeps a store writable: releases the reserve of a full disk, and raises and clears the
//! alarm `NOSPACE` of this member.
//!
//! The member that receives a write raises the alarm when the write exceeds the quota. All members
//! then refuse writes that need space. Stock etcd waits for an operator to disarm the alarm. Here
//! the member's agent disarms it, once deletions and a compaction have brought the store below 90%
//! of the quota, and the disk has space again.
//!
//! - A nearly full disk raises the same alarm only if the other voters that have space are not a
//!   quorum; the node asks them. Otherwise they continue, one of them takes over the raft
//!   leadership, and this node exits when the disk is full.
//! - The raft leader also clears the alarms of members that are not connected: a node that is down
//!   must not stop the writes of the other nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::timeout;

use super::disk::StoreDisk;
use super::quota;
use crate::context::node::NodeContext;
use kat_core::store::{Caller, Request, Sizes};
use kat_core::tasks::{next_check, spawn_blocking};
use kat_ops::status::FULL_DISK_HINT;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::{AlarmRequest, AlarmType};
use kat_proto::ids::MemberId;
use kat_proto::units::size;
use kat_server::member::status::WARNING_PERCENT;
use kat_server::member::status::facts::{DiskSpace, NodeFacts};

/// The `NOSPACE` alarm is not cleared while the store uses at least this percentage of its quota.
const QUOTA_FULL_PERCENT: i64 = 90;

/// How often the `NOSPACE` alarm is checked, and a disk with plenty of free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a disk with less space than [`LOW_SPACE_BYTES`] is checked.
const LOW_SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The free space, in bytes, below which a disk is checked more often. It is more than a fast disk
/// can write between two regular checks.
const LOW_SPACE_BYTES: u64 = 4 << 30;
/// The peer port route on which a node reports its status, including its free disk space.
const NODE_FACTS_ROUTE: &str = "/kat/node";
const DISK_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between raft leadership transfers, because the next leader may lack space
/// too.
const LEADER_TRANSFER_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// Monitors the node's disk space, quota and `NOSPACE` alarm. Never returns.
pub(in super::super) async fn monitor_disk_space(local: NodeContext) {
    let disk = match StoreDisk::for_data_dir(&local.paths.data_dir) {
        Ok(disk) => disk,
        Err(why) => {
            let hint = "watch the space of the data directory yourself";
            tracing::warn!(event = "no_disk_space", %why, hint, "cannot read the free disk space");
            manage_nospace_alarm(&local).await;
            return;
        }
    };
    tokio::join!(
        poll_free_space(disk, &local),
        manage_nospace_alarm(&local),
        quota::maintain_default_quota(&local),
    );
}

/// Measures the store's disk periodically, adjusts the reserve file, and records the free space.
async fn poll_free_space(mut disk: StoreDisk, local: &NodeContext) {
    let path = local.paths.data_dir.display().to_string();
    let mut was_short = false;
    loop {
        // An incoming snapshot needs the space that the reserve would take.
        let may_reserve = !local.peers.is_receiving_snapshot();
        // The measurement blocks, so `disk` moves to another thread, and is handed back.
        let look = move || {
            let space = disk.measure_and_adjust_reserve(may_reserve);
            (disk, space)
        };
        let Ok((back, space)) = spawn_blocking(look).await else { return };
        disk = back;

        let mut pause = SPACE_CHECK_INTERVAL;
        if let Ok(space) = space {
            local.memory.update(|findings| findings.disk = Some(space));
            log_disk_full_change(was_short, space, &path);
            was_short = space.is_short;
            if space.free_bytes < LOW_SPACE_BYTES {
                pause = LOW_SPACE_CHECK_INTERVAL;
            }
        }
        next_check(pause).await;
    }
}

fn log_disk_full_change(was_short: bool, space: DiskSpace, path: &str) {
    let available = size(space.free_bytes);
    if space.is_short && !was_short {
        let hint = FULL_DISK_HINT;
        tracing::error!(event = "disk_full", path, available, hint, "the disk is nearly full");
    }
    if was_short && !space.is_short {
        tracing::info!(event = "disk_space", path, available, "the disk has space again");
    }
}

/// Raises and clears the `NOSPACE` alarm. If the disk is short of space, it also transfers the raft
/// leadership and defragments the store. Never returns.
async fn manage_nospace_alarm(local: &NodeContext) {
    let reader = local.replica.reader();
    // The purged revision up to which disk space was reclaimed. It starts unknown, because the last
    // process may have exited before it reclaimed the space.
    let mut settled = None;
    let mut handed_over: Option<Instant> = None;
    // These are the other voters that last reported a nearly full disk.
    let mut short_others = BTreeSet::new();
    // The store's peak size in bytes since its last defragmentation.
    let mut peak = 0;
    loop {
        next_check(SPACE_CHECK_INTERVAL).await;
        let is_short = local.memory.findings().disk.is_some_and(|disk| disk.is_short);
        let sizes = reader.sizes();
        if freed_space_trips_threshold(sizes) {
            // The total size still counts freed space, which kat's files give back.
            local.replica.settle().await;
        }

        let is_full = reaches_quota_percent(QUOTA_FULL_PERCENT, sizes.in_use, sizes.quota);
        // The alarm stops the writes of the whole cluster, so a nearly full disk needs it only if
        // the other voters cannot continue alone.
        let is_needed = is_short && !other_quorum_has_space(local, &mut short_others).await;
        update_alarms(local, is_full, is_needed).await;

        let may_hand_over =
            handed_over.is_none_or(|last| last.elapsed() >= LEADER_TRANSFER_INTERVAL_MIN);
        if is_short && !is_needed && may_hand_over && local.replica.status().is_leader {
            // An election after this node has exited would interrupt writes for longer.
            handed_over = Some(Instant::now());
            local.replica.hand_over().await;
        }

        let purged = Some(reader.purged_revision());
        peak = peak.max(sizes.in_use);
        let must_defragment = is_short || needs_defrag_for_snapshot(local, peak);
        // Each finished purge is handled once. `defragment` returns false if the disk has too
        // little space for it, and the next round then tries again.
        if purged != settled && (!must_defragment || local.replica.defragment().await) {
            settled = purged;
            if must_defragment {
                peak = 0;
            }
        }
    }
}

/// Returns whether the store's files may hold many purged rows, on a disk that needs their space
/// for a snapshot. `peak` is the store's largest size in bytes since its last defragmentation.
/// Without one, the engine keeps purged rows until it rewrites their files.
fn needs_defrag_for_snapshot(local: &NodeContext, peak: i64) -> bool {
    let Sizes { in_use, quota, .. } = local.replica.reader().sizes();
    let room = local.memory.findings().snapshot_room_bytes;
    peak - in_use >= quota / 4 && room.is_some_and(|room| room / 2 < quota.unsigned_abs())
}

/// Returns whether the store's total size reaches the warning or alarm threshold only because it
/// counts space that is no longer in use.
fn freed_space_trips_threshold(sizes: Sizes) -> bool {
    let Sizes { total, in_use, quota } = sizes;
    let is_below = |limit| {
        reaches_quota_percent(limit, total, quota) && !reaches_quota_percent(limit, in_use, quota)
    };
    is_below(WARNING_PERCENT) || is_below(QUOTA_FULL_PERCENT)
}

/// Returns whether `bytes` is at least `percent` percent of `quota`; false if there is no quota.
fn reaches_quota_percent(percent: i64, bytes: i64, quota: i64) -> bool {
    quota > 0 && bytes >= quota / 100 * percent
}

/// Returns the members that have the alarm `NOSPACE`.
fn members_with_nospace(local: &NodeContext) -> Vec<MemberId> {
    let alarms = local.replica.reader().alarms().into_iter();
    let raised = alarms.filter(|raised| raised.alarm == AlarmType::Nospace as i32);
    raised.map(|raised| MemberId(raised.member_id)).collect()
}

/// Raises this member's `NOSPACE` alarm if no quorum has disk space (`is_short`). Clears alarms
/// once that has ended and the store is no longer near its quota (`is_full`).
async fn update_alarms(local: &NodeContext, is_full: bool, is_short: bool) {
    let own = local.replica.identity().member;
    let raised = members_with_nospace(local);
    if is_short && !raised.contains(&own) {
        propose_nospace_action(local, AlarmAction::Activate, own).await;
    }
    if is_full || is_short {
        return;
    }

    let leads = local.replica.status().is_leader;
    for member in raised {
        if member == own || (leads && is_removed_or_disconnected(local, member)) {
            propose_nospace_action(local, AlarmAction::Deactivate, member).await;
        }
    }
}

/// Returns whether the other voters that are connected and have disk space are a quorum. `short`
/// remembers which voters last reported a nearly full disk, for when they are slow to respond.
async fn other_quorum_has_space(local: &NodeContext, short: &mut BTreeSet<MemberId>) -> bool {
    let voters = local.replica.reader().voters();
    let own = local.replica.identity().member;
    let is_connected = |id: &MemberId| *id != own && local.peers.active_since(*id).is_some();
    let others: Vec<_> = voters.iter().copied().filter(is_connected).collect();
    let answers = join_all(others.iter().map(|id| query_disk_nearly_full(local, *id))).await;

    let mut now_short = BTreeSet::new();
    for (id, answer) in others.iter().zip(answers) {
        if answer.unwrap_or_else(|| short.contains(id)) {
            now_short.insert(*id);
        }
    }
    *short = now_short;
    others.len() - short.len() > voters.len() / 2
}

async fn query_disk_nearly_full(local: &NodeContext, member: MemberId) -> Option<bool> {
    let body = timeout(DISK_QUERY_TIMEOUT, local.peers.page(member, NODE_FACTS_ROUTE))
        .await
        .ok()?
        .ok()??;
    Some(serde_json::from_slice::<NodeFacts>(&body).ok()?.disk?.is_short)
}

/// Returns whether a member was removed, or is not connected. Returns false for an id that never
/// was a member, for which an operator can raise an alarm.
fn is_removed_or_disconnected(local: &NodeContext, member: MemberId) -> bool {
    let reader = local.replica.reader();
    let is_listed = reader.members().iter().any(|listed| listed.id == member.0);
    reader.was_removed(member) || is_listed && local.peers.active_since(member).is_none()
}

async fn propose_nospace_action(local: &NodeContext, action: AlarmAction, member: MemberId) {
    let action = action as i32;
    let alarm = AlarmType::Nospace as i32;
    let request = AlarmRequest { action, member_id: member.0, alarm };
    if let Err(why) = local.replica.propose(&Caller::default(), Request::Alarm(request)).await {
        tracing::debug!(%why, "the alarm NOSPACE cannot be changed yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_that_was_needed_once_causes_neither_an_alarm_nor_a_warning() {
        let has_shrunk =
            |total, in_use| freed_space_trips_threshold(Sizes { total, in_use, quota: 1000 });
        assert!(has_shrunk(850, 300), "the warning begins at 80%");
        assert!(has_shrunk(950, 850), "the alarm begins at 90%");
        assert!(!has_shrunk(850, 820) && !has_shrunk(950, 920), "the space is still in use");
        assert!(!has_shrunk(790, 300));
        assert!(
            !freed_space_trips_threshold(Sizes { total: 9, in_use: 1, quota: 0 }),
            "there is no quota"
        );
    }
}
