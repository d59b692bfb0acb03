//! Reads a snapshot through etcd's API, from any member of kat or of stock etcd.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::admin::{
    Connection, RemoteCluster, cause, endpoints_error, fetch_etcd_status, is_denied,
};
use kat_core::store::Sha256;
use kat_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kat_server::errors::{Kind, Report};
use kat_server::member::status::PingResponse;
use kat_server::snapshot::{Progress, cannot_write, interrupted_error};

const SNAPSHOT_RPC_PATH: &str = "/etcdserverpb.Maintenance/Snapshot";
/// How long the snapshot stream may be idle before the member's status is checked; also the timeout
/// of that check.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes a snapshot from one of the endpoints to `out`. Returns the member that sent it.
pub(crate) async fn download_snapshot(
    remote: &RemoteCluster,
    out: impl Write,
    path: &Path,
    progress: &Progress,
) -> Result<PingResponse, Report> {
    let work = async {
        let probe = Box::pin(remote.choose_for_etcd_api("snapshot")).await?;
        copy_snapshot_stream(&probe.connection, out, path, progress).await?;
        Ok(probe.asked)
    };
    tokio::select! {
        done = work => done,
        () = progress.stopped() => Err(interrupted_error()),
    }
}

/// Streams a snapshot to `out`, and verifies the hash on the way, because a pipe cannot be read
/// back. The last chunk is the hash.
async fn copy_snapshot_stream(
    connection: &Connection,
    mut out: impl Write,
    path: &Path,
    progress: &Progress,
) -> Result<(), Report> {
    let refused = |why: Status| {
        if is_denied(&why) {
            endpoints_error("snapshot", &vec![(connection.url.clone(), why)])
        } else {
            truncated_stream_error(cause(&why))
        }
    };
    let failed = |why| progress.or_interrupted(cannot_write(path, &why));
    let mut pieces =
        connection.stream(SNAPSHOT_RPC_PATH, SnapshotRequest {}).await.map_err(refused)?;

    // Each chunk is written only when the next one arrives, because the last one is the hash.
    let mut hash = Sha256::default();
    let mut last = None;
    while let Some(SnapshotResponse { blob, remaining_bytes, .. }) =
        next_chunk(connection, &mut pieces).await.map_err(refused)?
    {
        let Some(before) = last.replace(blob.clone()) else {
            // Only the first chunk gets here; with the bytes that remain, it gives the total size.
            progress.begin("Saving", remaining_bytes.saturating_add(blob.len() as u64));
            continue;
        };
        hash.update(&before);
        out.write_all(&before).and_then(|()| progress.advance(before.len())).map_err(failed)?;
    }

    let hash = hash.finish();
    if last.as_deref() != Some(&hash[..]) {
        return Err(truncated_stream_error("it does not end with its hash"));
    }
    out.write_all(&hash).and_then(|()| out.flush()).map_err(failed)
}

/// Waits for the next chunk as long as the member responds to `Status`: measuring a large store
/// delays the first chunk.
async fn next_chunk(
    connection: &Connection,
    pieces: &mut Streaming<SnapshotResponse>,
) -> Result<Option<SnapshotResponse>, Status> {
    loop {
        if let Ok(piece) = timeout(STREAM_IDLE_TIMEOUT, pieces.message()).await {
            return piece;
        }
        fetch_etcd_status(connection, STREAM_IDLE_TIMEOUT).await?;
    }
}

/// Returns the error for a snapshot stream that ended early.
pub(crate) fn truncated_stream_error(why: impl std::fmt::Display) -> Report {
    let fix = "read the log of the member, and try again";
    Kind::UNREACHABLE.report("the member has stopped sending the snapshot", fix).because(why)
}

#[cfg(test)]
mod tests;
