//! The call `Snapshot`: sends the store as a file, in chunks, and then the file's hash.
//!
//! A thread writes the file into a short queue, and waits there for the client. It ends
//! when the client disconnects. Nothing is written to disk, and writes to the store go on.
//!
//! The number of concurrent snapshots is limited. A client that reads too slowly loses its slot to
//! the next waiting client.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use ring::digest::{self, SHA256};
use tokio::sync::mpsc;
use tonic::Status;

use crate::api::member::Member;
use crate::api::memory::turns::FairSemaphore;
use crate::api::status;
use crate::net::chunked::ChunkedWriter;
use kat_core::budget;
use kat_core::replica::Meter;
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};

/// The size of a snapshot chunk, in bytes, as in etcd.
const SNAPSHOT_CHUNK_BYTES: usize = 32 << 10;

/// The maximum number of chunks queued for a client; beyond it, the snapshot's thread waits.
const QUEUED_CHUNKS_MAX: usize = 8;

/// The maximum number of concurrent snapshots. Each has a thread, and keeps the store from freeing
/// deleted rows. Further clients wait until a snapshot ends.
const CONCURRENT_SNAPSHOTS_MAX: usize = 8;

/// How long a client may read nothing while other clients wait for a snapshot slot.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The average time that a client may take to read one snapshot chunk, which makes 64 KiB per
/// second.
const READ_TIME_PER_CHUNK: Duration = Duration::from_millis(500);
/// How often a waiting client checks for a snapshot whose client reads too slowly.
const SLOW_CLIENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sends snapshots to clients: limits how many run at once, and ends those whose clients read too
/// slowly.
pub(crate) struct SnapshotSender {
    room: FairSemaphore,
    running: Mutex<Vec<Weak<Mutex<ChunkQueue>>>>,
}

type SnapshotChunk = Result<SnapshotResponse, Status>;

/// The queue of unsent chunks of one snapshot.
struct ChunkQueue {
    /// `None` once the client has lost its snapshot slot.
    pieces: Option<mpsc::Receiver<SnapshotChunk>>,
    /// The deadline after which the client counts as too slow.
    until: Instant,
}

/// The response stream of one snapshot.
pub(crate) struct SnapshotResponseStream(Arc<Mutex<ChunkQueue>>);

impl SnapshotSender {
    /// Creates the sender, with all snapshot slots free.
    pub(crate) fn new() -> SnapshotSender {
        SnapshotSender {
            room: FairSemaphore::new(
                budget::scaled(4 * CONCURRENT_SNAPSHOTS_MAX).clamp(2, CONCURRENT_SNAPSHOTS_MAX),
            ),
            running: Mutex::default(),
        }
    }

    /// Waits for a free slot, starts a snapshot, and returns its response stream. `version` is the
    /// storage version for the responses. `hold` creates a guard, such as a timer, that is dropped
    /// when the snapshot ends.
    pub(crate) async fn start_snapshot<H: Send + 'static>(
        &self,
        member: Arc<Member>,
        version: String,
        hold: impl FnOnce() -> H,
    ) -> Result<SnapshotResponseStream, Status> {
        let reclaim = || self.evict_slowest_client(Instant::now());
        let room = self.room.acquire_or_reclaim(1, SLOW_CLIENT_CHECK_INTERVAL, reclaim).await;
        let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let queue = ChunkQueue { pieces: Some(pieces), until: Instant::now() + READ_GRACE_PERIOD };
        let queue = Arc::new(Mutex::new(queue));
        self.running.lock().retain(|queue| queue.strong_count() > 0);
        self.running.lock().push(Arc::downgrade(&queue));
        let (held, meter) = (hold(), Meter::current());
        spawn_blocking(move || {
            meter.run(|| send_snapshot(&member, version, &out));
            drop((held, room));
        });
        Ok(SnapshotResponseStream(queue))
    }

    /// Ends the snapshot of the slowest client, if it is too slow.
    fn evict_slowest_client(&self, now: Instant) {
        let running = self.running.lock();
        let queues = running.iter().filter_map(Weak::upgrade);
        let slowest = queues.filter(|queue| queue.lock().is_client_too_slow(now));
        if let Some(slowest) = slowest.min_by_key(|queue| queue.lock().until) {
            slowest.lock().pieces = None;
        }
    }
}

impl ChunkQueue {
    /// Whether the client's deadline has passed while chunks wait for it.
    fn is_client_too_slow(&self, now: Instant) -> bool {
        self.until <= now && self.pieces.as_ref().is_some_and(|pieces| !pieces.is_empty())
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<SnapshotChunk>> {
        let Some(pieces) = &mut self.pieces else {
            // A closed channel ends the stream after this error.
            self.pieces = Some(mpsc::channel(1).1);
            return Poll::Ready(Some(Err(status::TOO_MANY_REQUESTS.into())));
        };
        let polled = pieces.poll_recv(cx);
        if polled.is_ready() {
            self.until = (self.until + READ_TIME_PER_CHUNK).min(Instant::now() + READ_GRACE_PERIOD);
        }
        polled
    }
}

impl Stream for SnapshotResponseStream {
    type Item = SnapshotChunk;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<SnapshotChunk>> {
        self.0.lock().poll_next(cx)
    }
}

fn send_snapshot(
    member: &Member,
    version: String,
    out: &mpsc::Sender<Result<SnapshotResponse, Status>>,
) {
    let mut splitter =
        SnapshotChunker { out: out.clone(), version, hash: digest::Context::new(&SHA256) };
    let written = member.replica.read_whole(|it| {
        it.snapshot_with_revision(|bytes, at| {
            splitter.file_writer(bytes, Some(member.response_header(at)))
        })?
        .flush()
    });
    if let Err(why) = written.flatten().and_then(|()| splitter.send_file_hash()) {
        tracing::debug!(%why, "a snapshot ended early");
        // The client gets the reason, unless it has disconnected.
        out.blocking_send(Err(Status::internal(why.to_string()))).ok();
    }
}

/// Splits the snapshot file into response messages, and hashes it.
struct SnapshotChunker {
    out: mpsc::Sender<Result<SnapshotResponse, Status>>,
    version: String,
    hash: digest::Context,
}

impl SnapshotChunker {
    /// Returns the writer for a file of `remaining` bytes. The first chunk gets the header.
    fn file_writer(
        &mut self,
        mut remaining: u64,
        mut header: Option<ResponseHeader>,
    ) -> impl Write {
        ChunkedWriter::new(SNAPSHOT_CHUNK_BYTES, move |piece| {
            self.hash.update(&piece);
            remaining -= piece.len() as u64;
            self.send_chunk(header.take(), piece, remaining)
        })
    }

    /// Sends the file's SHA-256 as the last message. The writer from `begin` must be flushed first.
    fn send_file_hash(self) -> io::Result<()> {
        self.send_chunk(None, Bytes::copy_from_slice(self.hash.clone().finish().as_ref()), 0)
    }

    fn send_chunk(
        &self,
        header: Option<ResponseHeader>,
        blob: Bytes,
        remaining_bytes: u64,
    ) -> io::Result<()> {
        Meter::settle();
        let version = self.version.clone();
        let piece = SnapshotResponse { header, remaining_bytes, blob, version };
        self.out.blocking_send(Ok(piece)).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[tokio::test]
    async fn only_the_slowest_client_loses_its_snapshot() {
        let snapshots = SnapshotSender::new();
        let begin = |until| {
            let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
            let queue = Arc::new(Mutex::new(ChunkQueue { pieces: Some(pieces), until }));
            snapshots.running.lock().push(Arc::downgrade(&queue));
            (out, SnapshotResponseStream(queue))
        };
        let now = Instant::now();
        let (slow, mut unread) = begin(now);
        let (quick, mut read) = begin(now + READ_GRACE_PERIOD);
        let (idle, _reader) = begin(now);
        for out in [&slow, &quick] {
            out.send(Ok(SnapshotResponse::default())).await.unwrap();
        }
        snapshots.evict_slowest_client(now);
        assert!(slow.is_closed() && !quick.is_closed() && !idle.is_closed());
        let lost = unread.next().await.unwrap().unwrap_err();
        assert_eq!(lost.message(), "etcdserver: too many requests");
        assert!(unread.next().await.is_none());
        assert!(read.next().await.unwrap().is_ok());
        snapshots.evict_slowest_client(now + READ_GRACE_PERIOD);
        assert!(!quick.is_closed(), "it has read all pieces");
    }

    /// Splits a file of this size.
    fn cut(bytes: usize) -> Vec<SnapshotResponse> {
        let (out, mut pieces) = mpsc::channel(64);
        let file: Vec<u8> = (0..=u8::MAX).cycle().take(bytes).collect();
        let mut splitter =
            SnapshotChunker { out, version: "3.7.0".into(), hash: digest::Context::new(&SHA256) };
        let mut writer = splitter.file_writer(bytes as u64, None);
        for part in file.chunks(1000) {
            writer.write_all(part).unwrap();
        }
        writer.flush().unwrap();
        drop(writer);
        splitter.send_file_hash().unwrap();
        let mut all = Vec::new();
        while let Some(piece) = pieces.blocking_recv() {
            all.push(piece.unwrap());
        }
        let hash = all.last().unwrap();
        assert!(hash.blob == Sha256::digest(&file)[..], "the last piece is the hash");
        let sent: Vec<u8> =
            all[..all.len() - 1].iter().flat_map(|piece| piece.blob.clone()).collect();
        assert!(sent == file, "the pieces make up the file");
        all
    }

    #[test]
    fn pieces_count_down_to_zero_and_the_hash_comes_last() {
        for (bytes, remaining) in [
            (4096, vec![0, 0]),
            (SNAPSHOT_CHUNK_BYTES, vec![0, 0]),
            (2 * SNAPSHOT_CHUNK_BYTES + 4096, vec![36_864, 4096, 0, 0]),
        ] {
            let pieces = cut(bytes);
            let sent: Vec<_> = pieces.iter().map(|piece| piece.remaining_bytes).collect();
            assert_eq!(sent, remaining);
            assert!(pieces.iter().all(|piece| piece.version == "3.7.0"));
        }
    }

    #[test]
    fn a_client_that_disconnects_ends_its_snapshot() {
        let (out, pieces) = mpsc::channel(1);
        drop(pieces);
        let version = String::new();
        let remaining = 2 * SNAPSHOT_CHUNK_BYTES as u64;
        let mut splitter = SnapshotChunker { out, version, hash: digest::Context::new(&SHA256) };
        let outcome =
            splitter.file_writer(remaining, None).write_all(&[0; SNAPSHOT_CHUNK_BYTES + 1]);
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
