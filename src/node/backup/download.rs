//! Reads a snapshot through etcd's API, from any member of kat or of stock etcd.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::partial::cannot_write;
use super::progress::{Progress, interrupted};
use crate::admin::{Connection, Remote, cause, is_denied, report, status};
use kat_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kat_server::errors::{Kind, Report};

const METHOD: &str = "/etcdserverpb.Maintenance/Snapshot";
/// The silence after which the member is asked for its status, and its time for the answer.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Copies the store of one of the endpoints, and returns a warning if that member is not current.
pub(crate) async fn download(
    remote: &Remote,
    out: impl Write,
    path: &Path,
    progress: &Progress,
) -> Result<Option<String>, Report> {
    let work = async {
        let probe = Box::pin(remote.any("snapshot")).await?;
        copy(&probe.connection, out, path, progress).await?;
        Ok((!probe.asked.is_current).then(|| format!("the snapshot is from {}", probe.asked)))
    };
    tokio::select! {
        done = work => done,
        () = progress.stopped() => Err(interrupted()),
    }
}

/// Checks the hash on the way, because a pipe cannot be read back. The last piece is the hash.
async fn copy(
    connection: &Connection,
    mut out: impl Write,
    path: &Path,
    progress: &Progress,
) -> Result<(), Report> {
    let refused = |why: Status| match is_denied(&why) {
        true => report("snapshot", &vec![(connection.url.clone(), why)]),
        false => cut_off(cause(&why)),
    };
    let failed = |why| progress.or_interrupted(cannot_write(path, &why));
    let mut pieces = connection.stream(METHOD, SnapshotRequest {}).await.map_err(refused)?;
    let (mut hash, mut last) = (Sha256::new(), None);
    while let Some(SnapshotResponse { blob, remaining_bytes, .. }) =
        next(connection, &mut pieces).await.map_err(refused)?
    {
        let Some(before) = last.replace(blob.clone()) else {
            progress.begin("Saving", remaining_bytes.saturating_add(blob.len() as u64));
            continue;
        };
        hash.update(&before);
        out.write_all(&before).and_then(|()| progress.advance(before.len())).map_err(failed)?;
    }
    let hash = hash.finalize();
    if last.as_deref() != Some(&hash[..]) {
        return Err(cut_off("it does not end with its hash"));
    }
    out.write_all(&hash).and_then(|()| out.flush()).map_err(failed)
}

/// Waits for a piece for as long as the member answers: it measures a large store before the first.
async fn next(
    connection: &Connection,
    pieces: &mut Streaming<SnapshotResponse>,
) -> Result<Option<SnapshotResponse>, Status> {
    loop {
        if let Ok(piece) = timeout(SILENCE_MAX, pieces.message()).await {
            return piece;
        }
        status(connection, SILENCE_MAX).await?;
    }
}

/// Reports a snapshot that has not arrived whole.
pub(crate) fn cut_off(why: impl std::fmt::Display) -> Report {
    let fix = "read the log of the member, and try again";
    Kind::UNREACHABLE.report("the member has stopped sending the snapshot", fix).because(why)
}
