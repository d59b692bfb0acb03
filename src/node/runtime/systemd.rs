//! Reports a running node to the service manager (systemd).
//!
//! A node that cannot serve counts as started after a while, so that `systemctl start` returns: it
//! answers commands, and the service manager may start other services, or other nodes, only then.
//! `systemctl status` shows the summary of `kat-agent status` unless that is OK. The watchdog is
//! fed while the raft loop answers and the member is not stuck.

use std::time::{Duration, Instant};

use sd_notify::{NotifyState, watchdog_enabled};
use tokio::time::{sleep, timeout};

use crate::context::node::NodeContext;
use kat_core::replica::Replica;
use kat_core::tasks::next_check;
use kat_server::log::printable;
use kat_server::process::notify;

/// The maximum number of seconds before a node reports readiness to systemd, even if it still waits
/// for a quorum or a snapshot.
const READY_DELAY_SECONDS_MAX: u64 = 60;
/// The maximum number of seconds before a node that has a raft leader, and is not receiving a
/// snapshot, reports readiness to systemd.
const CATCH_UP_SECONDS_MAX: u64 = 10;
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the node's readiness and status to systemd, and feeds the watchdog. `lifecycle.rs`
/// reports readiness earlier if the node serves clients by then.
pub(crate) async fn report_to_systemd(local: NodeContext) {
    tokio::join!(report_readiness_and_status(&local), feed_watchdog(&local.replica));
}

/// Runs a wait that comes before [`report_to_systemd`]. After `delay` the node counts as started,
/// so that the boot continues. That starts the watchdog, which is fed until the wait ends.
pub(crate) async fn without_blocking_boot<T>(delay: Duration, wait: impl Future<Output = T>) -> T {
    let begin = Instant::now();
    let mut wait = Box::pin(wait);
    let mut is_started = false;

    loop {
        if let Ok(outcome) = timeout(STATUS_POLL_INTERVAL, &mut wait).await {
            return outcome;
        }
        if !is_started && delay <= begin.elapsed() {
            notify(&[NotifyState::Ready]);
            is_started = true;
        }
        if watchdog_enabled().is_some() {
            notify(&[NotifyState::Watchdog]);
        }
    }
}

/// Runs the catch-up of a joining node, which takes long for a large store.
pub(super) async fn while_joining<T>(catch_up: impl Future<Output = T>) -> T {
    without_blocking_boot(Duration::from_secs(READY_DELAY_SECONDS_MAX), catch_up).await
}

/// Reports readiness to systemd after a limited wait, and then each change of the node's status.
async fn report_readiness_and_status(local: &NodeContext) {
    let replica = &local.replica;
    let mut seconds_with_leader = 0;
    while local.memory.uptime_seconds() < READY_DELAY_SECONDS_MAX
        && seconds_with_leader < CATCH_UP_SECONDS_MAX
        // The service that brings the address may be waiting for the end of the boot.
        && local.location.lost_address().is_none()
    {
        sleep(STATUS_POLL_INTERVAL).await;
        let is_importing = replica.counters().imports.get() > 0;
        if replica.status().leader.is_some() && !is_importing {
            seconds_with_leader += 1;
        }
    }

    // If the node has reported this already, the repetition has no effect.
    notify(&[NotifyState::Ready]);

    let mut reported = None;
    loop {
        let awaited =
            local.location.lost_address().map(|ip| format!("waiting for the address {ip}"));
        // This status is repeated, because the end of the start replaces it with "serving".
        let is_waiting = awaited.is_some();
        let complaint = awaited.or(local.memory.findings().complaint);

        if is_waiting || reported.as_ref() != Some(&complaint) {
            notify(&[NotifyState::Status(&printable(complaint.as_deref().unwrap_or("serving")))]);
            reported = Some(complaint);
        }

        next_check(STATUS_POLL_INTERVAL).await;
    }
}

/// Feeds systemd's watchdog while the member makes progress. Does nothing without a watchdog.
async fn feed_watchdog(replica: &Replica) {
    let Some(limit) = watchdog_enabled().filter(|limit| !limit.is_zero()) else { return };
    loop {
        // The raft driver responds to this call between two iterations of its loop.
        if timeout(limit, replica.matched()).await.is_ok() && replica.stall().is_none() {
            notify(&[NotifyState::Watchdog]);
            sleep(limit / 3).await;
        } else {
            // Two short stalls at two checks must not add up to the limit.
            sleep(STATUS_POLL_INTERVAL.min(limit / 3)).await;
        }
    }
}
