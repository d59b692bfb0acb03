//! Takes the status periodically, for the metrics, the log and the service manager.
//!
//! They report the same verdict as `kat-agent status`. Between two of these, the node tries reads,
//! so that a status can tell a member that is stuck from one that is late.

use std::time::Duration;

use tokio::time::sleep;

use super::tally::ELECTION_MAX;
use super::{checks, cluster};
use crate::context::facts::Health;
use crate::context::memory;
use crate::context::node::NodeContext;

/// The pause between two reads.
const READ_EVERY: Duration = Duration::from_secs(2);
/// The pause after a status that is OK, and after any other.
const STATUS_EVERY: Duration = Duration::from_secs(15);
const STATUS_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Monitors the cluster. It never returns.
pub(crate) async fn run(local: NodeContext) {
    tokio::join!(memory::run(&local), try_reads(&local), take_status(&local));
}

async fn take_status(local: &NodeContext) {
    loop {
        let is_ok = cluster::status(local).await.is_ok_and(|status| status.health == Health::Ok);
        sleep(if is_ok { STATUS_EVERY } else { STATUS_AGAIN_AFTER }).await;
    }
}

/// Tries reads, and logs when a member with a raft leader stops and resumes replicating.
async fn try_reads(local: &NodeContext) {
    let (mut is_logged, mut had_leader) = (false, false);
    loop {
        sleep(READ_EVERY).await;
        let is_current = checks::read(local).await;
        let raft = local.replica.status();
        let has_lasted = local.memory.stalled_seconds().is_some_and(|it| it >= ELECTION_MAX);
        if has_lasted && had_leader && raft.leader.is_some() && !is_logged {
            let (event, applied, hint) = ("not_replicating", raft.applied.0, "kat-agent status");
            let text = "this member has a raft leader, but has not caught up with its log";
            tracing::warn!(event, applied, hint, "{text}");
            is_logged = true;
        }
        if is_current && std::mem::take(&mut is_logged) {
            tracing::info!(event = "replicating", "this member has caught up");
        }
        had_leader = raft.leader.is_some();
    }
}
