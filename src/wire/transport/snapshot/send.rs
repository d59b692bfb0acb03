//! Sends a snapshot to a member that lags too far to catch up from the log.
//!
//! In the compatible phase, a snapshot is always sent as an etcd database, which both kat and etcd
//! read: the receiver may switch programs at any time.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures::StreamExt as _;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::source::{StoreStream, StoreTransferFormat, start_store_stream};
use crate::transport::identity::{DISK_BYTES_HEADER, STORE_BYTES_HEADER};
use crate::transport::local::LocalMember;
use crate::transport::urls::PeerUrls;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::Message;

/// The backoff after a failed snapshot upload. It doubles with each failure, up to
/// `UPLOAD_BACKOFF_MAX`.
const UPLOAD_BACKOFF_MIN: Duration = Duration::from_secs(1);
const UPLOAD_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// The backoff between failed snapshot uploads to one member. Without it, uploads would repeat at
/// once when the member lacks disk space, or when a full log makes each upload supersede the last.
#[derive(Clone, Default)]
pub(crate) struct UploadBackoff(Arc<tokio::sync::Mutex<Option<BackoffPeriod>>>);

#[derive(Clone, Copy)]
struct BackoffPeriod {
    length: Duration,
    end: Instant,
}

/// A running snapshot upload. Dropping it before `mark_succeeded` starts the backoff.
struct UploadAttempt {
    pause: OwnedMutexGuard<Option<BackoffPeriod>>,
    has_succeeded: bool,
}

impl UploadBackoff {
    /// Waits for the previous upload to end, and begins a new attempt. During a backoff, waits
    /// until the backoff ends and returns `None`.
    async fn begin_attempt(&self) -> Option<UploadAttempt> {
        let pause = Arc::clone(&self.0).lock_owned().await;
        if let Some(BackoffPeriod { end, .. }) = *pause
            && Instant::now() < end
        {
            tokio::time::sleep_until(end.into()).await;
            return None;
        }
        Some(UploadAttempt { pause, has_succeeded: false })
    }
}

impl UploadAttempt {
    fn mark_succeeded(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for UploadAttempt {
    fn drop(&mut self) {
        let length = match *self.pause {
            Some(before) => (before.length * 2).min(UPLOAD_BACKOFF_MAX),
            None => UPLOAD_BACKOFF_MIN,
        };
        *self.pause = if self.has_succeeded {
            None
        } else {
            Some(BackoffPeriod { length, end: Instant::now() + length })
        };
    }
}

/// The cancellation token of the newest snapshot upload to a member, the only one that raft tracks.
#[derive(Default)]
pub(crate) struct NewestUploadToken(Mutex<CancellationToken>);

impl NewestUploadToken {
    /// Cancels the previous upload, and returns the cancellation token for the new upload.
    pub(crate) fn supersede_previous(&self) -> CancellationToken {
        let next = CancellationToken::new();
        std::mem::replace(&mut *self.0.lock(), next.clone()).cancel();
        next
    }
}

/// Reports a snapshot's result to raft on drop, however the task ends. A superseded upload reports
/// nothing: raft would treat that as the newer upload's failure, and send a third snapshot.
struct UploadReportGuard<R: Fn(bool)> {
    report: R,
    replaced: CancellationToken,
    has_arrived: bool,
}

impl<R: Fn(bool)> UploadReportGuard<R> {
    fn mark_succeeded(mut self) {
        self.has_arrived = true;
    }
}

impl<R: Fn(bool)> Drop for UploadReportGuard<R> {
    fn drop(&mut self) {
        if !self.replaced.is_cancelled() {
            (self.report)(self.has_arrived);
        }
    }
}

/// Sends a snapshot with its raft message to member `to`, and reports the result to raft. A newer
/// upload to that member stops this one by cancelling `replaced`; `pace` delays retries.
pub(crate) fn send_snapshot(
    local: Arc<LocalMember>,
    to: MemberId,
    urls: Arc<PeerUrls>,
    message: Message,
    replaced: CancellationToken,
    pace: UploadBackoff,
) -> impl Future<Output = ()> + Send + 'static {
    let raft = Arc::clone(&local);
    let report = move |has_arrived| raft.replica.snapshot_sent(to, has_arrived);
    // Created outside the task, which may be cancelled before it first runs.
    let outcome = UploadReportGuard { report, replaced: replaced.clone(), has_arrived: false };

    let sending = async move {
        // After a backoff, give up: raft requests a new snapshot, at a newer log index.
        let Some(attempt) = pace.begin_attempt().await else { return };

        let member = to.to_string();
        let transfer = local.metrics.sent_snapshots.begin_transfer(&member);
        let place = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = place.map_or(0, |place| place.index);

        // Each of the three guards counts the upload as failed unless it is marked here, which
        // covers a cancellation too.
        match post_snapshot(&local, &urls, &message, &member).await {
            Ok(bytes) => {
                attempt.mark_succeeded();
                outcome.mark_succeeded();
                transfer.mark_succeeded();
                local.metrics.sent_bytes.with_label_values(&[&member]).inc_by(bytes);
                tracing::info!(
                    "snapshot-index" = index,
                    "remote-peer-id" = member,
                    bytes,
                    "sent database snapshot"
                );
            }
            Err(error) => {
                local.report_lost_messages(to);
                tracing::warn!(
                    "snapshot-index" = index,
                    "remote-peer-id" = member,
                    %error,
                    "failed to send database snapshot"
                );
            }
        }
    };

    async move { replaced.run_until_cancelled(sending).await.unwrap_or(()) }
}

/// POSTs the raft message followed by the store, and returns the number of bytes sent.
async fn post_snapshot(
    local: &LocalMember,
    urls: &PeerUrls,
    message: &Message,
    member: &str,
) -> io::Result<u64> {
    let url = urls.current_url().ok_or_else(|| io::Error::other("the member has no peer URLs"))?;

    let reader = local.replica.reader();
    let bytes = reader.stream_bytes();
    let is_compatible = reader.is_compatible();
    let form =
        if is_compatible { StoreTransferFormat::Etcd } else { StoreTransferFormat::Snapshot };
    let reading = start_store_stream(&local.replica, form(message.clone()));
    let StoreStream { mut pieces, thread } = reading.map_err(io::Error::other)?;
    tracing::info!("remote-peer-id" = member, bytes, "sending database snapshot");

    // Counting the pages of a database takes long, and etcd hangs up after 5 s of silence.
    let first = futures::stream::iter(pieces.recv().await);
    let body = Body::from_stream(first.chain(ReceiverStream::new(pieces)));

    // The receiver tells kat's format from an etcd database by the declared size.
    let mut request = local.peer_post_builder("application/octet-stream");
    if !is_compatible {
        request = request
            .header(STORE_BYTES_HEADER, bytes)
            .header(DISK_BYTES_HEADER, reader.stored_bytes());
    }

    // No timeout: the peer responds once the snapshot is installed, and TCP detects a dead peer.
    let answer = local
        .client
        .send_and_read_short(&url, "/raft/snapshot", request, body, Duration::MAX)
        .await;
    let answer = answer.inspect_err(|_why| urls.on_url_failed(&url))?;

    if answer.status == StatusCode::NO_CONTENT {
        // The thread that has read the store returns the number of bytes.
        return thread.await?;
    }

    urls.on_url_failed(&url);
    let text = answer.body_text();
    local.handle_error_response(&url, answer.status, &answer.headers, &text);
    Err(io::Error::other(format!("{url} refuses it: {}: {text}", answer.status.as_u16())))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_pause_behind_failed_uploads_grows_until_one_succeeds() {
        let pace = UploadBackoff::default();
        let mut pauses = Vec::new();
        for _ in 0..5 {
            let attempt = pace.begin_attempt().await.unwrap();
            assert!(pace.begin_attempt().now_or_never().is_none(), "a newer upload waits for it");
            drop(attempt);
            let mut pause = pace.0.lock().await;
            let pause = pause.as_mut().unwrap();
            pauses.push(pause.length.as_secs());
            pause.end = Instant::now();
        }
        assert_eq!(pauses, [1, 2, 4, 8, 8]);
        drop(pace.begin_attempt().await.unwrap());
        assert!(
            pace.begin_attempt().now_or_never().is_none(),
            "a newer upload waits for the pause"
        );
        pace.0.lock().await.as_mut().unwrap().end = Instant::now();
        pace.begin_attempt().await.unwrap().mark_succeeded();
        assert!(pace.0.lock().await.is_none());
    }

    #[test]
    fn raft_hears_of_the_newest_upload_alone() {
        let newest = NewestUploadToken::default();
        let reports = Mutex::new(Vec::new());
        let begin = |number| {
            let reports = &reports;
            let report = move |has_arrived| reports.lock().push((number, has_arrived));
            UploadReportGuard { report, replaced: newest.supersede_previous(), has_arrived: false }
        };
        let first = begin(1);
        let second = begin(2);
        assert!(first.replaced.is_cancelled() && !second.replaced.is_cancelled());
        drop(first);
        assert_eq!(*reports.lock(), []);
        drop(second);
        begin(3).mark_succeeded();
        assert_eq!(*reports.lock(), [(2, false), (3, true)]);
    }
}
