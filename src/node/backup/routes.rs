//! The admin socket route that streams a snapshot to `kat-agent snapshot save`.
//!
//! A thread writes the database into a bounded channel, and blocks while the command is slow.
//! Nothing is written to disk, and writes to the store continue. The command appends the hash.

use std::io::{self, BufWriter, Write as _};

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::context::node::NodeContext;
use kat_ops::admin::ErrorResponse;
use kat_ops::saving::{ObservedWriter, SNAPSHOT_ROUTE, SNAPSHOT_SIZE_HEADER, spawn_low_priority};
use kat_server::errors::Kind;

/// The admin socket route that returns the store's revision.
pub(crate) const REVISION_ROUTE: &str = "/snapshot/revision";

/// The size of one chunk of a streamed snapshot, in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// The maximum number of chunks that are queued for the command before the writing thread blocks.
const QUEUED_CHUNKS_MAX: usize = 8;

/// Returns the admin socket routes for snapshots.
pub(crate) fn routes() -> Router<NodeContext> {
    let revision = async |State(local): State<NodeContext>| Json(local.replica.reader().revision());
    Router::new().route(SNAPSHOT_ROUTE, get(stream_snapshot)).route(REVISION_ROUTE, get(revision))
}

/// Responds with a snapshot of the store, which a low-priority thread writes while it is sent.
async fn stream_snapshot(State(local): State<NodeContext>) -> Result<Response, ErrorResponse> {
    let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let (size, begun) = oneshot::channel();
    let reader = local.replica.reader().clone();

    // The thread ends when the channel closes; there is no result to wait for.
    drop(spawn_low_priority("kat-snapshot", move || {
        let send = |bytes: &[u8]| {
            let sent = out.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
            sent.map_err(|_ended| io::ErrorKind::BrokenPipe.into())
        };
        // The store calls this with the snapshot's size, and writes to the returned writer.
        let begin = |bytes| {
            size.send(bytes).ok();
            BufWriter::with_capacity(SNAPSHOT_CHUNK_BYTES, ObservedWriter(io::sink(), send))
        };
        let written = reader.snapshot(begin).and_then(|mut out| out.flush());
        if let Err(why) = written {
            // The command gets the reason, unless it has ended.
            out.blocking_send(Err(why)).ok();
        }
    }));

    // The size is a header, so the response waits until the thread has measured the store.
    let bytes: u64 = begun.await.map_err(|_ended| {
        Kind::STORE.report("the node cannot read its store", "read the log of the node")
    })?;
    let head = [(SNAPSHOT_SIZE_HEADER, bytes.to_string())];
    Ok((head, Body::from_stream(ReceiverStream::new(pieces))).into_response())
}
