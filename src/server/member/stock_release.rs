//! Announces the release of the stock members to the kat members of a compatible cluster.
//!
//! Releases of etcd give some entries different results, and kat follows the release that runs
//! beside it (`store/stock/releases.rs`). The cluster version is not enough: it has no patch
//! number, and it is not raised while a kat member leads. Any kat member announces, because stock
//! etcd may lead.

use std::time::Duration;

use tokio::time::sleep;

use kat_core::replica::Replica;
use kat_wire::api::Transport;

/// How often the releases of the connected peers are checked. The check sends no request.
const PEER_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after an etcd release is announced through raft. It limits the proposals if two
/// members see different releases, as in a partition.
const PAUSE_AFTER_ANNOUNCEMENT: Duration = Duration::from_millis(500);

/// Proposes the oldest release among the stock etcd members through raft whenever kat would have to
/// apply entries differently to match that release. Returns when the migration is finished.
pub(super) async fn run_release_announcer(replica: Replica, peers: Transport) {
    while replica.reader().is_compatible() {
        let release = peers.oldest_stock_release();
        if (release.is_some() || peers.all_run_kat()) && !replica.reader().follows(release) {
            if replica.announce_release(release).await.is_ok() {
                let release = release.map_or_else(|| "newest".to_owned(), |it| it.to_string());
                let event = "migration_release";
                tracing::info!(event, release, "applying entries as this release of etcd does");
            }
            sleep(PAUSE_AFTER_ANNOUNCEMENT).await;
        }
        sleep(PEER_RELEASE_POLL_INTERVAL).await;
    }
}
