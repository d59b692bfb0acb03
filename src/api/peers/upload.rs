//! Sends the store to a member that is too far behind for the log.
//!
//! A thread writes the file into a short queue, from which the request takes it: nothing is
//! written to disk, and writes to the store go on.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::codec::put;
use super::local::Local;
use super::urls::Urls;
use crate::ids::MemberId;
use crate::proto::kat::peer::Message;

/// The size of a piece of the file.
const PIECE_BYTES: usize = 256 << 10;

/// Pieces that wait for the connection; then the thread waits.
const PIECES_MAX: usize = 4;

/// How long raft waits before it tries again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The longest pause between two reads of the store for one member.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Keeps apart the reads of the whole store that tell its size to one member. They cannot be
/// cancelled. A member without room for the store refuses it again and again, and a log without
/// room ends each upload with a newer one.
#[derive(Clone, Default)]
pub(super) struct Pace(Arc<tokio::sync::Mutex<Option<Instant>>>);

/// A read of the store. The pause begins when it is dropped.
struct Reading {
    next: OwnedMutexGuard<Option<Instant>>,
    began: Instant,
}

impl Pace {
    /// Begins a read, or waits for the one before and for its pause, and returns `None`.
    async fn begin(&self) -> Option<Reading> {
        let next = Arc::clone(&self.0).lock_owned().await;
        let began = Instant::now();
        if let Some(next) = next.filter(|next| began < *next) {
            tokio::time::sleep_until(next.into()).await;
            return None;
        }
        Some(Reading { next, began })
    }

    /// Ends the pause: the member has taken the store.
    fn reset(&self) {
        if let Ok(mut next) = self.0.try_lock() {
            *next = None;
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        *self.next = Some(Instant::now() + pause_after(self.began.elapsed()));
    }
}

/// The newest upload to a member. raft knows of no other.
#[derive(Default)]
pub(super) struct Newest(Mutex<CancellationToken>);

impl Newest {
    /// Ends the upload before, and returns what ends the next one.
    pub(super) fn begin(&self) -> CancellationToken {
        let next = CancellationToken::new();
        std::mem::replace(&mut *self.0.lock(), next.clone()).cancel();
        next
    }
}

/// Tells raft what came of a snapshot, however the task ends. Of one that a newer one has ended
/// it tells nothing: raft would take it for the failure of the newer one, and send a third.
struct Outcome<R: Fn(bool)> {
    report: R,
    replaced: CancellationToken,
    has_arrived: bool,
}

impl<R: Fn(bool)> Outcome<R> {
    fn succeed(mut self) {
        self.has_arrived = true;
    }
}

impl<R: Fn(bool)> Drop for Outcome<R> {
    fn drop(&mut self) {
        if !self.replaced.is_cancelled() {
            (self.report)(self.has_arrived);
        }
    }
}

/// Sends the store, with the message of raft that it belongs to, until a newer upload to the
/// member begins.
pub(super) fn send(
    local: Arc<Local>,
    to: MemberId,
    urls: Arc<Urls>,
    message: Message,
    replaced: CancellationToken,
    pace: Pace,
) -> impl Future<Output = ()> + Send + 'static {
    let raft = Arc::clone(&local);
    let report = move |has_arrived| raft.replica.snapshot_sent(to, has_arrived);
    // Made before the task runs: it may be stopped before.
    let outcome = Outcome { report, replaced: replaced.clone(), has_arrived: false };
    let sending = async move {
        // After a pause raft asks again, for a newer place in the log.
        let Some(reading) = pace.begin().await else { return };
        let member = to.to_string();
        let transfer = local.metrics.sent_snapshots.begin(&member);
        let place = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = place.map_or(0, |place| place.index);
        let sent = match read(&local, reading).await {
            Ok(file) => upload(&local, &urls, &message, &member, file).await,
            Err(why) => Err(why),
        };
        match sent {
            Ok(bytes) => {
                pace.reset();
                outcome.succeed();
                transfer.succeed();
                local.metrics.sent_bytes.with_label_values(&[&member]).inc_by(bytes);
                tracing::info!(
                    "snapshot-index" = index,
                    "remote-peer-id" = member,
                    bytes,
                    "sent database snapshot"
                );
            }
            Err(error) => {
                local.lost(to);
                tracing::warn!(
                    "snapshot-index" = index,
                    "remote-peer-id" = member,
                    %error,
                    "failed to send database snapshot"
                );
                tokio::time::sleep(RETRY_AFTER).await;
                drop(outcome);
            }
        }
    };
    async move { replaced.run_until_cancelled(sending).await.unwrap_or(()) }
}

/// How long to wait after a read of the store that took so long.
fn pause_after(reading: Duration) -> Duration {
    (reading * 10).min(PAUSE_MAX)
}

/// The store as a file that is written while it is sent.
struct StoreFile {
    bytes: u64,
    pieces: mpsc::Receiver<Bytes>,
}

/// Begins to write the file. Its size is known once the whole store was read.
async fn read(local: &Local, reading: Reading) -> io::Result<StoreFile> {
    let (size, begin) = oneshot::channel();
    let (out, pieces) = mpsc::channel(PIECES_MAX);
    let reader = local.replica.reader().clone();
    tokio::task::spawn_blocking(move || {
        let begin = |bytes| {
            drop(reading);
            // The request may be over already: then the first piece finds out.
            size.send(bytes).ok();
            Splitter { out, piece: BytesMut::new() }
        };
        let written = reader.snapshot(begin).and_then(|mut file| file.flush());
        if let Err(why) = written {
            tracing::debug!(%why, "a snapshot ended early");
        }
    });
    let bytes = begin.await.map_err(|_dropped| io::Error::other("the store cannot be read"))?;
    Ok(StoreFile { bytes, pieces })
}

async fn upload(
    local: &Local,
    urls: &Urls,
    message: &Message,
    member: &str,
    StoreFile { bytes, pieces }: StoreFile,
) -> io::Result<u64> {
    let url = urls.used().ok_or_else(|| io::Error::other("the member has no peer URLs"))?;
    tracing::info!("remote-peer-id" = member, bytes, "sending database snapshot");
    let mut head = BytesMut::new();
    put(message, &mut head);
    let left = head.len() as u64 + bytes;
    let body = axum::body::Body::new(Upload { head: Some(head.freeze()), pieces, left });
    let request = local.post("application/octet-stream");
    // It answers when the store is in place. The kernel notices a member that is gone.
    let answer = local.client.ask(&url, "/raft/snapshot", request, body, Duration::MAX).await;
    let answer = answer.inspect_err(|_why| urls.failed(&url))?;
    if answer.status == StatusCode::NO_CONTENT {
        return Ok(bytes);
    }
    urls.failed(&url);
    let text = answer.text();
    local.check_refusal(&url, answer.status, &answer.headers, &text);
    Err(io::Error::other(format!("{url} refuses it: {}: {text}", answer.status.as_u16())))
}

/// A message and the file behind it, as the body of a request. Its size is known: a file
/// that ends early breaks the connection.
struct Upload {
    head: Option<Bytes>,
    pieces: mpsc::Receiver<Bytes>,
    left: u64,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let piece = match self.head.take() {
            Some(head) => Some(head),
            None => ready!(self.pieces.poll_recv(cx)),
        };
        let Some(piece) = piece else {
            let early = (self.left > 0).then(|| Err(io::ErrorKind::UnexpectedEof.into()));
            return Poll::Ready(early);
        };
        self.left = self.left.saturating_sub(piece.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

/// Splits the file into pieces.
struct Splitter {
    out: mpsc::Sender<Bytes>,
    piece: BytesMut,
}

impl Write for Splitter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = self.piece.split().freeze();
        self.out.blocking_send(piece).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_large_store_is_not_read_again_at_once() {
        let pause = |millis| pause_after(Duration::from_millis(millis)).as_secs();
        assert_eq!([5, 3_000, 600_000].map(pause), [0, 30, 60]);
    }

    #[tokio::test]
    async fn a_newer_upload_waits_for_the_read_before_and_for_its_pause() {
        let pace = Pace::default();
        let mut reading = pace.begin().await.unwrap();
        assert!(pace.begin().now_or_never().is_none());
        reading.began -= Duration::from_secs(5);
        drop(reading);
        assert!(pace.begin().now_or_never().is_none());
        pace.reset();
        assert!(pace.begin().await.is_some());
    }

    #[test]
    fn raft_hears_of_the_newest_upload_alone() {
        let (newest, reports) = (Newest::default(), Mutex::new(Vec::new()));
        let begin = |number| {
            let reports = &reports;
            let report = move |has_arrived| reports.lock().push((number, has_arrived));
            Outcome { report, replaced: newest.begin(), has_arrived: false }
        };
        let (first, second) = (begin(1), begin(2));
        assert!(first.replaced.is_cancelled() && !second.replaced.is_cancelled());
        drop(first);
        assert_eq!(*reports.lock(), []);
        drop(second);
        begin(3).succeed();
        assert_eq!(*reports.lock(), [(2, false), (3, true)]);
    }
}
