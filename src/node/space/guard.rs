//! Keeps a store writable: releases the reserve of a full disk, and raises and clears the
//! alarm `NOSPACE` of this member.
//!
//! The member that receives a write raises the alarm when the write exceeds the quota. All
//! members then refuse what takes space. Stock etcd waits for an operator to disarm the alarm.
//! Here the agent of the member does it, once deletions and a compaction have brought the
//! store below 90% of the quota, and the disk has space again.
//!
//! - A nearly full disk raises the same alarm only if the other voters that have space are no
//!   quorum; the node asks them. Otherwise they go on, one of them takes over the raft
//!   leadership, and this node exits when the disk is full.
//! - The raft leader also clears the alarms of members that are not connected: a node that is
//!   down must not stop the writes of the others.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::disk::Disk;
use super::quota;
use super::room;
use crate::context::facts::{DiskSpace, NodeFacts};
use crate::context::node::NodeContext;
use kat_core::store::{Caller, Request, Sizes};
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::{AlarmRequest, AlarmType};
use kat_proto::ids::MemberId;
use kat_proto::units::size;
use kat_server::member::status::WARNING_PERCENT;

/// The remedy for a disk that is nearly full.
pub(in super::super) const FULL_DISK_HINT: &str =
    "remove other files on that disk, such as old logs, enlarge it, or delete keys and compact";
/// The part of the quota from which on an alarm stays, in percent.
const FULL_PERCENT: i64 = 90;

/// How often the alarm and a disk with much space are checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often a disk with less space than [`CLOSE`] is checked.
const CHECK_CLOSELY: Duration = Duration::from_millis(100);
/// More than a fast disk can write between two checks.
const CLOSE: u64 = 4 << 30;
/// The route on which other nodes report their disks, and how long they may take.
const FACTS: &str = "/kat/node";
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The pause between two hand-overs of the raft leadership: the next leader may lack space, too.
const HAND_OVER_EVERY: Duration = Duration::from_secs(30);

/// Watches the space of a node. It never returns.
pub(in super::super) async fn run(local: NodeContext) {
    let disk = match Disk::of(&local.paths.data_dir) {
        Ok(disk) => disk,
        Err(why) => {
            let hint = "watch the space of the data directory yourself";
            tracing::warn!(event = "no_disk_space", %why, hint, "cannot read the free disk space");
            keep_alarm(&local).await;
            return;
        }
    };
    tokio::join!(
        watch_disk(disk, &local),
        keep_alarm(&local),
        quota::keep(&local),
        room::watch(&local),
    );
}

async fn watch_disk(mut disk: Disk, local: &NodeContext) {
    let path = local.paths.data_dir.display().to_string();
    let mut was_short = false;
    loop {
        let may_reserve = !local.peers.is_receiving_snapshot();
        let look = move || {
            let space = disk.check(may_reserve);
            (disk, space)
        };
        let Ok((back, space)) = spawn_blocking(look).await else { return };
        disk = back;
        let mut pause = CHECK_EVERY;
        if let Ok(space) = space {
            local.memory.note(|findings| findings.disk = Some(space));
            log_change(was_short, space, &path);
            was_short = space.is_short;
            pause = if space.free_bytes < CLOSE { CHECK_CLOSELY } else { CHECK_EVERY };
        }
        sleep(pause).await;
    }
}

fn log_change(was_short: bool, space: DiskSpace, path: &str) {
    let available = size(space.free_bytes);
    if space.is_short && !was_short {
        let hint = FULL_DISK_HINT;
        tracing::error!(event = "disk_full", path, available, hint, "the disk is nearly full");
    }
    if was_short && !space.is_short {
        tracing::info!(event = "disk_space", path, available, "the disk has space again");
    }
}

async fn keep_alarm(local: &NodeContext) {
    let reader = local.replica.reader();
    // Up to where the space of a compaction was given back. The last process may have ended
    // before it did that.
    let mut settled = None;
    let mut handed_over: Option<Instant> = None;
    let mut short_others = BTreeSet::new();
    // The most that the store has held since its files were rewritten.
    let mut peak = 0;
    loop {
        sleep(CHECK_EVERY).await;
        let is_short = local.memory.findings().disk.is_some_and(|disk| disk.is_short);
        let sizes = reader.sizes();
        if has_shrunk(sizes) {
            // The size counts space that was needed once. Our files give it back.
            local.replica.settle().await;
        }
        let is_full = reaches(FULL_PERCENT, sizes.in_use, sizes.quota);
        let is_needed = is_short && !others_can_write(local, &mut short_others).await;
        update_alarms(local, is_full, is_needed).await;
        let may_hand_over = handed_over.is_none_or(|last| last.elapsed() >= HAND_OVER_EVERY);
        if is_short && !is_needed && may_hand_over && local.replica.status().is_leader {
            // An election after this node has exited would interrupt writes for longer.
            handed_over = Some(Instant::now());
            local.replica.hand_over().await;
        }
        let purged = Some(reader.purged_revision());
        peak = peak.max(sizes.in_use);
        let must_defragment = is_short || crowds_out_snapshots(local, peak);
        if purged != settled && (!must_defragment || local.replica.defragment().await) {
            settled = purged;
            peak = if must_defragment { 0 } else { peak };
        }
    }
}

/// Tells whether the files may hold many purged rows, on a disk that needs their space for a
/// snapshot. The engine alone would keep them until it rewrites those files.
fn crowds_out_snapshots(local: &NodeContext, peak: i64) -> bool {
    let Sizes { in_use, quota, .. } = local.replica.reader().sizes();
    let room = local.memory.findings().snapshot_room_bytes;
    peak - in_use >= quota / 4 && room.is_some_and(|room| room / 2 < quota.unsigned_abs())
}

/// Whether an alarm or a warning has no reason any more but the size that was needed once.
fn has_shrunk(sizes: Sizes) -> bool {
    let Sizes { total, in_use, quota } = sizes;
    let is_below = |limit| reaches(limit, total, quota) && !reaches(limit, in_use, quota);
    is_below(WARNING_PERCENT) || is_below(FULL_PERCENT)
}

/// Whether a size is at least so many percent of a quota, if there is one.
fn reaches(percent: i64, bytes: i64, quota: i64) -> bool {
    quota > 0 && bytes >= quota / 100 * percent
}

/// Returns the members that have the alarm `NOSPACE`.
fn raised(local: &NodeContext) -> Vec<MemberId> {
    let alarms = local.replica.reader().alarms().into_iter();
    let raised = alarms.filter(|raised| raised.alarm == AlarmType::Nospace as i32);
    raised.map(|raised| MemberId(raised.member_id)).collect()
}

/// Raises the alarm of this member if the quorum is short of disk space, or clears alarms that have
/// no reason any more.
async fn update_alarms(local: &NodeContext, is_full: bool, is_short: bool) {
    let (own, raised) = (local.replica.identity().member, raised(local));
    if is_short && !raised.contains(&own) {
        propose(local, AlarmAction::Activate, own).await;
    }
    if is_full || is_short {
        return;
    }
    let leads = local.replica.status().is_leader;
    for member in raised {
        if member == own || leads && is_gone(local, member) {
            propose(local, AlarmAction::Deactivate, member).await;
        }
    }
}

/// Asks whether the other voters that are connected and have disk space are a quorum. `short`
/// keeps their last answers, which count while they are slow to answer.
async fn others_can_write(local: &NodeContext, short: &mut BTreeSet<MemberId>) -> bool {
    let (voters, own) = (local.replica.reader().voters(), local.replica.identity().member);
    let is_connected = |id: &MemberId| *id != own && local.peers.active_since(*id).is_some();
    let others: Vec<_> = voters.iter().copied().filter(is_connected).collect();
    let answers = join_all(others.iter().map(|id| has_short_disk(local, *id))).await;
    let is_short = |(id, answer): (&MemberId, Option<bool>)| {
        answer.unwrap_or_else(|| short.contains(id)).then_some(*id)
    };
    *short = others.iter().zip(answers).filter_map(is_short).collect();
    others.len() - short.len() > voters.len() / 2
}

async fn has_short_disk(local: &NodeContext, member: MemberId) -> Option<bool> {
    let body = timeout(ANSWER_WITHIN, local.peers.page(member, FACTS)).await.ok()?.ok()??;
    Some(serde_json::from_slice::<NodeFacts>(&body).ok()?.disk?.is_short)
}

/// Whether a member was removed, or is not connected. An alarm of no member, which an operator
/// can raise, is not one of these.
fn is_gone(local: &NodeContext, member: MemberId) -> bool {
    let reader = local.replica.reader();
    let is_listed = reader.members().iter().any(|listed| listed.id == member.0);
    reader.was_removed(member) || is_listed && local.peers.active_since(member).is_none()
}

async fn propose(local: &NodeContext, action: AlarmAction, member: MemberId) {
    let (action, alarm) = (action as i32, AlarmType::Nospace as i32);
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
        let has_shrunk = |total, in_use| has_shrunk(Sizes { total, in_use, quota: 1000 });
        assert!(has_shrunk(850, 300), "the warning begins at 80%");
        assert!(has_shrunk(950, 850), "the alarm begins at 90%");
        assert!(!has_shrunk(850, 820) && !has_shrunk(950, 920), "the space is still in use");
        assert!(!has_shrunk(790, 300));
        assert!(!super::has_shrunk(Sizes { total: 9, in_use: 1, quota: 0 }), "there is no quota");
    }
}
