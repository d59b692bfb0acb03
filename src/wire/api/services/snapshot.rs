//! The call `Snapshot`: sends the store as a file, in chunks, and then the file's hash.
//!
//! A thread encodes the chunks into a short queue, and waits there for the client. It queues them
//! in batches, because each handover costs two thread switches and a write to the socket. It
//! ends when the client disconnects. Nothing is written to disk, and writes to the store go on.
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
use prometheus::IntCounter;
use tokio::sync::mpsc;
use tonic::Status;

use crate::api::member::Member;
use crate::api::memory::chunks::append_grpc_message;
use crate::api::memory::turns::FairSemaphore;
use crate::api::status;
use crate::net::chunked::ChunkedWriter;
use kat_core::budget;
use kat_core::replica::Meter;
use kat_core::store::Sha256;
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};

/// The size of a snapshot chunk, in bytes, as in etcd.
const SNAPSHOT_CHUNK_BYTES: usize = 32 << 10;

/// The maximum number of chunks queued for a client; beyond it, the snapshot's thread waits.
const QUEUED_CHUNKS_MAX: usize = 8;

/// The number of chunks in a batch, unless there is a memory limit.
const BATCH_CHUNKS_MAX: u8 = 4;
/// The room in a batch for the prefixes and the small fields of its messages, in bytes.
const BATCH_OVERHEAD_BYTES: usize = 256;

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

/// Several encoded messages, or the error that ends the snapshot.
type EncodedBatch = Result<Bytes, Status>;

/// The way in which the messages of one snapshot are encoded.
pub(crate) struct SnapshotEncoding {
    /// The storage version, which each message has.
    pub(crate) version: String,
    pub(crate) is_compressed: bool,
}

fn chunks_per_batch() -> u8 {
    if budget::limit().is_some() { 1 } else { BATCH_CHUNKS_MAX }
}

/// Returns the size of the file's part in one batch, in bytes.
fn batch_bytes() -> usize {
    usize::from(chunks_per_batch()) * SNAPSHOT_CHUNK_BYTES
}

/// The queue of unsent chunks of one snapshot.
struct ChunkQueue {
    /// `None` once the client has lost its snapshot slot.
    batches: Option<mpsc::Receiver<EncodedBatch>>,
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

    /// Waits for a free slot, starts a snapshot, and returns its response stream. `hold` creates a
    /// guard, such as a timer, that is dropped when the snapshot ends.
    pub(crate) async fn start_snapshot<H: Send + 'static>(
        &self,
        member: Arc<Member>,
        encoding: SnapshotEncoding,
        hold: impl FnOnce() -> H,
    ) -> Result<SnapshotResponseStream, Status> {
        // A waiting client evicts a slow one, or clients that do not read would keep all slots.
        let reclaim = || self.evict_slowest_client(Instant::now());
        let room = self.room.acquire_or_reclaim(1, SLOW_CLIENT_CHECK_INTERVAL, reclaim).await;

        // `running` has only weak references, so that the queue closes if the client disconnects,
        // which ends the thread.
        let (out, batches) = mpsc::channel(QUEUED_CHUNKS_MAX / usize::from(chunks_per_batch()));
        let queue =
            ChunkQueue { batches: Some(batches), until: Instant::now() + READ_GRACE_PERIOD };
        let queue = Arc::new(Mutex::new(queue));
        self.running.lock().retain(|queue| queue.strong_count() > 0);
        self.running.lock().push(Arc::downgrade(&queue));

        // The thread holds the slot, not the response: the thread keeps the store from freeing
        // deleted rows.
        let held = hold();
        let meter = Meter::current();
        spawn_blocking(move || {
            meter.run(|| send_snapshot(&member, encoding, &out));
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
            slowest.lock().batches = None;
        }
    }
}

impl ChunkQueue {
    /// Whether the client's deadline has passed while chunks wait for it.
    fn is_client_too_slow(&self, now: Instant) -> bool {
        self.until <= now && self.batches.as_ref().is_some_and(|batches| !batches.is_empty())
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<EncodedBatch>> {
        let Some(batches) = &mut self.batches else {
            // A closed channel ends the stream after this error.
            self.batches = Some(mpsc::channel(1).1);
            return Poll::Ready(Some(Err(status::TOO_MANY_REQUESTS.into())));
        };

        let polled = batches.poll_recv(cx);
        if polled.is_ready() {
            // Each batch that the client reads extends its deadline, but never beyond the grace
            // period from now.
            let read_time = READ_TIME_PER_CHUNK * u32::from(chunks_per_batch());
            self.until = (self.until + read_time).min(Instant::now() + READ_GRACE_PERIOD);
        }
        polled
    }
}

impl Stream for SnapshotResponseStream {
    type Item = EncodedBatch;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<EncodedBatch>> {
        self.0.lock().poll_next(cx)
    }
}

/// Writes the snapshot file and then its hash to `out`, and blocks while that queue is full.
fn send_snapshot(member: &Member, encoding: SnapshotEncoding, out: &mpsc::Sender<EncodedBatch>) {
    let metrics = member.metrics.calls.get("/etcdserverpb.Maintenance/Snapshot");
    let mut splitter = SnapshotChunker::new(out.clone(), encoding, metrics.sent.clone());

    // `read_whole` turns damage into an error, so that a snapshot cannot crash the member.
    let written = member.replica.read_whole(|reader| {
        let mut file = reader.snapshot_with_revision(|bytes, revision| {
            splitter.file_writer(bytes, Some(member.response_header(revision)))
        })?;
        file.flush()
    });

    // Only a complete file gets its hash, so a client cannot take a truncated file for a valid one.
    if let Err(why) = written.flatten().and_then(|()| splitter.send_file_hash()) {
        tracing::debug!(%why, "a snapshot ended early");
        // The client gets the reason, unless it has disconnected.
        out.blocking_send(Err(Status::internal(why.to_string()))).ok();
    }
}

/// Splits the snapshot file into response messages, and hashes it.
struct SnapshotChunker {
    out: mpsc::Sender<EncodedBatch>,
    encoding: SnapshotEncoding,
    hash: Sha256,
    sent_messages: IntCounter,
}

impl SnapshotChunker {
    fn new(
        out: mpsc::Sender<EncodedBatch>,
        encoding: SnapshotEncoding,
        sent_messages: IntCounter,
    ) -> SnapshotChunker {
        SnapshotChunker { out, encoding, hash: Sha256::default(), sent_messages }
    }

    /// Returns the writer for a file of `remaining` bytes. The first chunk gets the header.
    fn file_writer(
        &mut self,
        mut remaining: u64,
        mut header: Option<ResponseHeader>,
    ) -> impl Write {
        ChunkedWriter::new(batch_bytes(), move |part| {
            self.hash.update(&part);
            remaining -= part.len() as u64;
            self.send_batch(header.take(), part, remaining)
        })
    }

    /// Sends the file's SHA-256 as the last message. The file's writer must be flushed first.
    fn send_file_hash(self) -> io::Result<()> {
        self.send_batch(None, Bytes::copy_from_slice(&self.hash.clone().finish()), 0)
    }

    /// Queues the messages for `part`, after which the file has `bytes_after` more bytes.
    fn send_batch(
        &self,
        mut header: Option<ResponseHeader>,
        mut part: Bytes,
        bytes_after: u64,
    ) -> io::Result<()> {
        let mut batch = Vec::with_capacity(part.len() + BATCH_OVERHEAD_BYTES);
        while !part.is_empty() {
            let blob = part.split_to(part.len().min(SNAPSHOT_CHUNK_BYTES));
            let message = SnapshotResponse {
                header: header.take(),
                remaining_bytes: bytes_after + part.len() as u64,
                blob,
                version: self.encoding.version.clone(),
            };
            append_grpc_message(&message, self.encoding.is_compressed, &mut batch)
                .map_err(io::Error::other)?;
            self.sent_messages.inc();
        }

        // The CPU time is charged for each batch, not only at the end of the snapshot.
        Meter::settle();
        self.out.blocking_send(Ok(batch.into())).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use futures::StreamExt as _;
    use prost::Message as _;
    use sha2::Digest as _;

    use super::*;

    #[tokio::test]
    async fn only_the_slowest_client_loses_its_snapshot() {
        let snapshots = SnapshotSender::new();
        let begin = |until| {
            let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
            let queue = Arc::new(Mutex::new(ChunkQueue { batches: Some(pieces), until }));
            snapshots.running.lock().push(Arc::downgrade(&queue));
            (out, SnapshotResponseStream(queue))
        };
        let now = Instant::now();
        let (slow, mut unread) = begin(now);
        let (quick, mut read) = begin(now + READ_GRACE_PERIOD);
        let (idle, _reader) = begin(now);
        for out in [&slow, &quick] {
            out.send(Ok(Bytes::new())).await.unwrap();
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

    fn chunker(out: mpsc::Sender<EncodedBatch>) -> SnapshotChunker {
        let encoding = SnapshotEncoding { version: "3.7.0".into(), is_compressed: false };
        SnapshotChunker::new(out, encoding, IntCounter::new("sent", "messages").unwrap())
    }

    /// Splits a file of this size.
    fn cut(bytes: usize) -> Vec<SnapshotResponse> {
        let (out, mut pieces) = mpsc::channel(64);
        let file: Vec<u8> = (0..=u8::MAX).cycle().take(bytes).collect();
        let mut splitter = chunker(out);
        let counted = splitter.sent_messages.clone();
        let mut writer = splitter.file_writer(bytes as u64, None);
        for part in file.chunks(1000) {
            writer.write_all(part).unwrap();
        }
        writer.flush().unwrap();
        drop(writer);
        splitter.send_file_hash().unwrap();
        let mut all = Vec::new();
        while let Some(batch) = pieces.blocking_recv() {
            let mut batch = batch.unwrap();
            while !batch.is_empty() {
                assert_eq!(batch.get_u8(), 0, "the message is not compressed");
                let length = batch.get_u32() as usize;
                all.push(SnapshotResponse::decode(batch.split_to(length)).unwrap());
            }
        }
        assert_eq!(counted.get(), all.len() as u64);
        let hash = all.last().unwrap();
        assert!(hash.blob == sha2::Sha256::digest(&file)[..], "the last piece is the hash");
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
            (5 * SNAPSHOT_CHUNK_BYTES, vec![131_072, 98_304, 65_536, 32_768, 0, 0]),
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
        let file = vec![0; batch_bytes() + 1];
        let outcome = chunker(out).file_writer(file.len() as u64, None).write_all(&file);
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
