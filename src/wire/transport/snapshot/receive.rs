//! Receives a snapshot from the raft leader, when this member cannot catch up from the log.
//!
//! A thread imports the snapshot while it arrives. One snapshot is received at a time, and a newer
//! leader's snapshot cancels that of an older leader.
//!
//! In the compatible phase, a snapshot is an etcd database of unknown size. Reading it needs seeks,
//! so it is written to a file first.
//!
//! A snapshot is refused before anything is written if the disk has no room for it, or if the
//! sender is not the raft leader that this member knows. `failures.rs` limits the transfers of a
//! snapshot that cannot be used.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::{Buf as _, Bytes};
use http::{HeaderMap, StatusCode};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::room;
use crate::transport::codec::read_length_prefixed;
use crate::transport::identity::{DISK_BYTES_HEADER, STORE_BYTES_HEADER, header_text};
use crate::transport::input::BodyReader;
use crate::transport::local::LocalMember;
use crate::transport::refused::PeerError;
use crate::transport::transport::Transport;
use kat_core::replica::stock::SNAP_BYTES_MAX;
use kat_core::replica::{ReceivedSnapshot, Replica, Status};
use kat_core::tasks::spawn_blocking;
use kat_proto::ids::{MemberId, Term};
use kat_proto::kat::peer::{Message, MessageType};
use kat_proto::units;

/// The size limit of the raft message that precedes a snapshot in kat's format. The message before
/// an etcd database has a higher limit, because it also holds etcd's v2 store.
const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// The idle timeout of a snapshot transfer. It is long because the leader's disk may be slow.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most received chunks that may queue for the import; then reading the connection pauses.
const QUEUED_CHUNKS_MAX: usize = 8;

/// The bytes received between two checks of the free disk space, which other programs use too.
const SPACE_CHECK_EVERY_BYTES: u64 = 8 << 20;

/// The polling interval while waiting for the transport to be attached to a replica.
const REPLICA_ATTACH_POLL_EVERY: Duration = Duration::from_millis(200);

impl Transport {
    /// Waits until this learner stops retrying because several snapshots in a row have failed to
    /// import, and returns the last error.
    pub async fn gave_up_on_snapshots(&self) -> String {
        let failures = loop {
            if let Ok(local) = self.local_member() {
                break Arc::clone(&local.arrivals.failures);
            }
            sleep(REPLICA_ATTACH_POLL_EVERY).await;
        };
        failures.wait_until_given_up().await
    }

    /// Registers a callback that frees disk space when a snapshot does not fit. The callback gets
    /// the number of bytes that must be free, and may block. The transport must be attached.
    pub fn on_short_disk(&self, free_space: impl Fn(u64) + Send + Sync + 'static) {
        if let Ok(local) = self.local_member() {
            local.arrivals.room.free_space.lock().push(Arc::new(free_space));
        }
    }

    /// Waits until a snapshot is rejected for lack of disk space, and returns the missing bytes.
    pub async fn refused_snapshot(&self) -> u64 {
        loop {
            let lacking =
                self.local_member().ok().map(|local| local.arrivals.room.lacking.subscribe());
            if let Some(mut lacking) = lacking
                && lacking.changed().await.is_ok()
            {
                return *lacking.borrow();
            }
            sleep(REPLICA_ATTACH_POLL_EVERY).await;
        }
    }

    /// Whether a snapshot is being received, and so needs the disk's free space.
    pub fn is_receiving_snapshot(&self) -> bool {
        self.local_member().is_ok_and(|local| local.arrivals.room.is_claimed())
    }

    /// Returns the size, in bytes, of the largest snapshot that fits into `free` bytes of disk
    /// space.
    pub fn largest_snapshot(free: u64) -> u64 {
        room::largest_fitting_snapshot(free)
    }

    /// Returns the disk space that a snapshot of `bytes` needs, with its margin.
    pub fn space_for_snapshot(bytes: u64) -> u64 {
        room::space_needed(bytes)
    }
}

/// Serves `POST /raft/snapshot`: receives a snapshot, and responds once it is installed.
pub(crate) async fn serve_snapshot(
    State(transport): State<Transport>,
    request: Request,
) -> Result<Response, PeerError> {
    let local = transport.local_member()?;
    let (head, body) = request.into_parts();
    let log = |refused: &PeerError| local.refusals.log_rejection(refused, &head.headers);

    // In the compatible phase, a snapshot without a declared size is an etcd database.
    let is_etcd =
        local.replica.reader().is_compatible() && !head.headers.contains_key(STORE_BYTES_HEADER);
    let size = if is_etcd { 0 } else { declared_size(&head.headers).inspect_err(log)? };
    // `disk` is the space that the snapshot needs with its values compressed.
    let disk = header_text(&head.headers, &DISK_BYTES_HEADER)
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(size);

    // The message is checked before the transfer begins, because that cancels the running one:
    // only the leader may do so.
    let mut input = BodyReader::new(body, SNAPSHOT_IDLE_TIMEOUT);
    let message = read_snapshot_message(&local, &mut input, is_etcd).await.inspect_err(log)?;
    local.arrivals.failures.check_backoff(message.term, Instant::now()).inspect_err(log)?;

    let term = message.term;
    let sender = transport.metric_label(MemberId(message.from));
    let transfer = local.metrics.received_snapshots.begin_transfer(&sender);
    let busy = || {
        let text = "the member is stopping, or a newer snapshot is arriving";
        PeerError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    };
    let Some((turn, end)) = local.arrivals.begin_transfer(message.term).await else {
        return Err(busy());
    };

    // Check the space only now, after the previous snapshot has released its space.
    let room = &local.arrivals.room;
    // The claim shows other users of the disk that the free space is needed.
    let _claim = room.claim();
    // No bytes of the snapshot are written yet.
    let fits = room.ensure_fits(disk, 0, || local.replica.reader().free_bytes());
    end.run_until_cancelled(fits).await.ok_or_else(busy)?.inspect_err(log)?;

    let place = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    let index = place.map_or(0, |place| place.index);
    let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let download = SnapshotDownload {
        local: Arc::clone(&local),
        sender: sender.clone(),
        index,
        size,
        disk,
        is_etcd,
    };

    // Install in a separate task, so that a complete snapshot is used even if the connection ends.
    let installer = download.clone();
    let installing = transport.runtime().spawn(async move {
        let installed = installer
            .import_and_install(message, ChunkReader { pieces, piece: Bytes::new() })
            .await;
        drop(turn);
        installed
    });

    // A newer snapshot cancels the download. That closes the channel, and the import rejects
    // the incomplete stream.
    let received = end.run_until_cancelled(download.receive_chunks(input, out)).await;
    // Failures are counted to limit the transfers of a snapshot that cannot be used.
    let count = |why: &io::Error| {
        let reader = local.replica.reader();
        let is_voter = reader.voters().contains(&local.id());
        local.arrivals.failures.record_failure(term, &why.to_string(), is_voter, Instant::now());
    };
    received.ok_or_else(busy)?.map_err(|why| {
        // Count only etcd's databases: a declared size is rejected before the next transfer.
        if is_etcd && why.kind() == io::ErrorKind::StorageFull {
            count(&why);
        }
        log_internal_error("save KV snapshot", &why)
    })?;

    // The response is the leader's only report of the outcome, so it waits for the installation.
    let installed =
        installing.await.map_err(|why| log_internal_error("process raft message", &why))?;
    installed.inspect_err(count).map_err(|why| log_internal_error("process raft message", &why))?;
    local.arrivals.failures.clear();
    transfer.mark_succeeded();
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Returns the snapshot's estimated size in bytes, which the leader must declare in a header.
fn declared_size(headers: &HeaderMap) -> Result<u64, PeerError> {
    let size = headers.get(STORE_BYTES_HEADER).and_then(|size| size.to_str().ok()?.parse().ok());
    size.ok_or(PeerError::bad_request(
        "the sender does not declare the size of its store: upgrade the sender, or move leadership",
    ))
}

/// Reads the raft message that precedes the snapshot data, and checks that the leader sent it.
async fn read_snapshot_message(
    local: &LocalMember,
    input: &mut BodyReader,
    is_etcd: bool,
) -> Result<Message, PeerError> {
    let bytes_max = if is_etcd { SNAP_BYTES_MAX } else { RAFT_MESSAGE_BYTES_MAX };
    let read = read_length_prefixed::<Message>(input, bytes_max).await;
    let (message, _) = read.map_err(|why| {
        let text = format!("failed to decode raft message ({why})");
        PeerError(StatusCode::BAD_REQUEST, text.into())
    })?;

    if message.r#type() != MessageType::MsgSnapshot {
        return Err(PeerError::bad_request("wrong raft message type"));
    }
    let forbidden = |why| PeerError::new(StatusCode::FORBIDDEN, why);
    local.check_sender_and_recipient(&message).map_err(forbidden)?;

    // A member that has just started may not know the leader yet; the leader then retries.
    let Status { leader, term, .. } = local.replica.status();
    if (leader, term) != (Some(MemberId(message.from)), Term(message.term)) {
        return Err(forbidden("the sender is not the raft leader that this member knows"));
    }
    Ok(message)
}

fn log_internal_error(what: &str, why: &dyn std::fmt::Display) -> PeerError {
    tracing::warn!(error = %why, "failed to {what}");
    PeerError(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to {what} ({why})").into())
}

/// An incoming snapshot transfer: its sender, its log index, its declared sizes and its format.
#[derive(Clone)]
struct SnapshotDownload {
    local: Arc<LocalMember>,
    sender: String,
    index: u64,
    /// The snapshot's size in bytes, as the sender has declared it. It may be wrong.
    size: u64,
    /// The disk space that the snapshot needs, in bytes, as the sender has declared it.
    disk: u64,
    /// Whether the snapshot is an etcd database instead of kat's row stream.
    is_etcd: bool,
}

impl SnapshotDownload {
    /// Passes the snapshot's chunks to the import, until the body ends or the import fails.
    async fn receive_chunks(
        &self,
        mut input: BodyReader,
        out: mpsc::Sender<Bytes>,
    ) -> io::Result<()> {
        let SnapshotDownload { local, sender, index, size, .. } = self;
        tracing::info!(
            "remote-snapshot-sender-id" = sender,
            "incoming-snapshot-index" = index,
            "receiving database snapshot"
        );

        let mut bytes = 0;
        let mut checked = 0;
        while let Some(piece) = input.next_chunk().await? {
            bytes += piece.len() as u64;
            // Other programs use the disk too, and the declared size may be too low.
            if bytes - checked >= SPACE_CHECK_EVERY_BYTES {
                checked = bytes;
                let free = || local.replica.reader().free_bytes();
                // Assume the worst: the rows received so far may be the incompressible ones.
                let written = bytes.min(self.disk) + bytes.saturating_sub(*size);
                let fits = local.arrivals.room.ensure_fits(self.disk, written, free).await;
                fits.map_err(|PeerError(_, why)| io::Error::new(io::ErrorKind::StorageFull, why))?;
            }

            local.arrivals.set_progress(bytes, *size);
            if out.send(piece).await.is_err() {
                // The import has failed, and reports the error itself.
                return Ok(());
            }
        }

        local.arrivals.set_progress(bytes, bytes);
        local.metrics.received_bytes.with_label_values(&[sender]).inc_by(bytes);
        Ok(())
    }

    /// Imports the snapshot and hands it to the replica. Returns once it is installed, or discarded
    /// as unnecessary.
    async fn import_and_install(&self, message: Message, stream: ChunkReader) -> io::Result<()> {
        let SnapshotDownload { local, sender, index, .. } = self;
        let replica = local.replica.clone();
        let is_etcd = self.is_etcd;
        let import = move || {
            if is_etcd {
                import_etcd_database(&replica, message, stream)
            } else {
                replica.import(message, stream).map_err(io::Error::other)
            }
        };
        let received = spawn_blocking(import).await??;

        tracing::info!(
            "remote-snapshot-sender-id" = sender,
            "incoming-snapshot-index" = index,
            "incoming-snapshot-size-bytes" = local.arrivals.progress().0,
            "received and saved database snapshot"
        );

        // Raft decides only now, because the log may have caught up during the import.
        let decision = local.replica.install(received).await;
        let decision = decision.map_err(|_dropped| io::Error::other("the member is stopping"))?;
        // Raft returns a snapshot that it does not need, so that its data can be discarded.
        if let Err(refused) = decision {
            tracing::info!("the received snapshot is not needed: this member has its entries");
            let replica = local.replica.clone();
            spawn_blocking(move || replica.discard(*refused)).await?;
        }
        Ok(())
    }
}

/// Writes an etcd database to a file, and imports it if the disk has room for the import too.
fn import_etcd_database(
    replica: &Replica,
    message: Message,
    stream: ChunkReader,
) -> io::Result<ReceivedSnapshot> {
    replica.check_v2_keys(&message).map_err(io::Error::other)?;
    let free = || replica.reader().free_bytes();
    let file = save_etcd_database(stream, replica.scratch_file()?, free)?;
    replica.import_etcd(message, file).map_err(io::Error::other)
}

/// Copies an etcd database to `file`. Fails if `free`, which returns the disk's free bytes, then
/// leaves no room for the import.
fn save_etcd_database(
    mut stream: impl io::Read,
    file: File,
    free: impl Fn() -> u64,
) -> io::Result<File> {
    let mut file = io::BufWriter::with_capacity(1 << 20, file);
    let bytes = io::copy(&mut stream, &mut file)?;
    let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;

    // The import reads the file, so the disk must hold both.
    if bytes > room::largest_fitting_snapshot(free()) {
        let text = format!("a database of {} needs twice as much free space", units::size(bytes));
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    Ok(file)
}

/// A blocking `Read` over the chunks of a snapshot, which arrive through a channel.
pub(crate) struct ChunkReader {
    pub(crate) pieces: mpsc::Receiver<Bytes>,
    pub(crate) piece: Bytes,
}

impl io::Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.pieces.blocking_recv() else { return Ok(0) };
            self.piece = piece;
        }
        let bytes = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..bytes]);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn an_etcd_database_is_refused_if_the_disk_has_no_room_for_its_import() {
        const FREE_BYTES: u64 = 5 << 20;
        let save = |bytes| {
            let database = io::repeat(0).take(bytes);
            save_etcd_database(database, tempfile::tempfile().unwrap(), || FREE_BYTES)
        };
        let largest = room::largest_fitting_snapshot(FREE_BYTES);
        assert_eq!(save(largest).unwrap().metadata().unwrap().len(), largest);

        let why = save(largest + 1).unwrap_err();
        assert_eq!(why.kind(), io::ErrorKind::StorageFull);
        assert!(why.to_string().ends_with("needs twice as much free space"), "{why}");
    }
}
