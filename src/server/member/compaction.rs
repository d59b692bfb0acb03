//! Automatic compaction: the history is kept for a period, or for a number of revisions.
//!
//! The intervals are those of etcd. In the mode `periodic` the revision is recorded ten
//! times in each period, and at least every six minutes; in the mode `revision` it is
//! checked every five minutes. Unlike in etcd, a restart delays neither: the records are
//! on disk (`samples.rs`), and the first check follows the start. The raft leader proposes
//! the compaction, which goes through the log like a client's. The store, not this module, frees
//! the space on disk.

use std::time::Duration;

use tokio::time::sleep;

use super::samples::RevisionSampleFile;
use crate::data_dir::DataDir;
use kat_core::replica::Replica;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::CompactionRequest;

/// The cap on the retention period when computing the sampling interval: longer periods are sampled
/// as often as this one.
const SAMPLING_PERIOD_MAX: Duration = Duration::from_secs(3600);
/// The number of revision samples per retention period.
const SAMPLES_PER_PERIOD: u32 = 10;
/// The interval between compactions in the mode `revision`.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);
/// How often a follower with a compaction due checks whether it has become the leader.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryRetention {
    /// All revisions: automatic compaction is off.
    All,
    /// The revisions that are younger than the given period.
    Period(Duration),
    /// The given number of most recent revisions.
    Revisions(i64),
}

/// Runs automatic compaction: while this member is the raft leader, periodically proposes to
/// compact the revisions that `history` does not keep. Never returns.
pub(crate) async fn run_auto_compaction(
    replica: Replica,
    history: HistoryRetention,
    data_dir: DataDir,
) {
    let (pace, mode) = match history {
        HistoryRetention::All => return std::future::pending().await,
        HistoryRetention::Period(period) => {
            (period.min(SAMPLING_PERIOD_MAX) / SAMPLES_PER_PERIOD, "periodic")
        }
        HistoryRetention::Revisions(_) => (REVISION_MODE_INTERVAL, "revision"),
    };
    let pace = pace.max(Duration::from_millis(1));
    let mut samples = None;
    loop {
        // The first check must not come before the first election: the process may not live to
        // see the second one.
        if replica.ready().await.is_err() {
            sleep(pace.min(LEADERSHIP_POLL_INTERVAL)).await;
            continue;
        }

        let revision = replica.reader().revision();
        let target = match history {
            HistoryRetention::All => None,
            HistoryRetention::Revisions(count) => Some(revision - count),
            HistoryRetention::Period(period) => {
                // The file of samples is opened once, when the member is first ready.
                let file = match samples.take() {
                    Some(file) => file,
                    None => RevisionSampleFile::open(&data_dir, &replica).await,
                };
                samples.insert(file).record_and_find_expired(revision, period, pace).await
            }
        };

        let target = target.filter(|target| *target > replica.reader().compact_revision().max(0));
        match target {
            Some(target) if replica.status().is_leader => {
                propose_compaction(&replica, target, mode).await;
                sleep(pace).await;
            }
            // Check again soon: this member may become the leader, and only briefly.
            Some(_) => sleep(pace.min(LEADERSHIP_POLL_INTERVAL)).await,
            None => sleep(pace).await,
        }
    }
}

async fn propose_compaction(replica: &Replica, revision: i64, mode: &str) {
    let request = CompactionRequest { revision, physical: false };
    match replica.propose(&Caller::default(), Request::Compact(request)).await {
        Ok(_) => {
            tracing::info!(event = "auto_compaction", revision, mode, "completed auto compaction");
        }
        Err(why) => tracing::warn!(event = "auto_compaction", %why, mode, "failed auto compaction"),
    }
}
