//! Reads the store for another member. All snapshots and repairs get their data from here.
//!
//! A thread writes the store into a short queue that the connection reads: nothing is written to
//! disk, and writes to the store continue. A store that may be damaged is not sent, and a transfer
//! ends if damage is found meanwhile. The receiver rejects an incomplete stream.
//!
//! While all stores are disputed, no member can catch up by a snapshot. A divergence that no scrub
//! has found yet can still be copied.

use std::io::{self, Write};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::net::chunked::ChunkedWriter;
use crate::transport::codec::write_length_prefixed;
use kat_core::replica::Replica;
use kat_core::store::Reader;
use kat_proto::kat::peer::Message;

/// The size, in bytes, of the chunks in which the store is sent.
const CHUNK_BYTES: usize = 256 << 10;

/// The most chunks that may queue for the connection; then the reading thread blocks.
const QUEUED_CHUNKS_MAX: usize = 4;

const UNTRUSTED_STORE_MESSAGE: &str =
    "the store of this member is damaged, disputed or being compared";

/// The form in which a store is sent.
pub(crate) enum StoreTransferFormat {
    /// Only the store's rows, for a repair.
    Rows,
    /// A raft snapshot message, followed by the store's rows.
    Snapshot(Message),
    /// A raft snapshot message, followed by the store as an etcd database.
    Etcd(Message),
}

/// The store as a stream of chunks for another member, with the thread that produces them.
pub(crate) struct StoreStream {
    /// The chunks of the store. Dropping the receiver ends the thread.
    pub(crate) pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// The thread that reads the store. It returns the number of bytes produced.
    pub(crate) thread: JoinHandle<io::Result<u64>>,
}

/// Starts a thread that streams the store in the format `form`. Fails if the store is damaged, or
/// if its comparison with the other members' stores is running or has found an unresolved mismatch.
pub(crate) fn start_store_stream(
    replica: &Replica,
    form: StoreTransferFormat,
) -> Result<StoreStream, &'static str> {
    if !replica.may_send_store() {
        return Err(UNTRUSTED_STORE_MESSAGE);
    }

    let replica = replica.clone();
    let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let thread = tokio::task::spawn_blocking(move || {
        let mut bytes = 0;
        let send = |piece: Bytes| {
            // Damage that is found during the transfer must not spread to the receiver.
            if replica.has_finding() {
                return Err(io::Error::other(UNTRUSTED_STORE_MESSAGE));
            }
            bytes += piece.len() as u64;
            out.blocking_send(Ok(piece)).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
        };

        // `read_whole` turns damage into an error, so that a transfer cannot crash the member.
        let written = replica.read_whole(|reader| write_store_chunks(reader, form, send)).flatten();
        if let Err(error) = &written
            && !out.is_closed()
        {
            tracing::error!(%error, "cannot read the store for a snapshot");
            // Send an error: etcd would accept a body that just ends as a complete database.
            out.blocking_send(Err(error.kind().into())).ok();
        }
        written.map(|()| bytes)
    });
    Ok(StoreStream { pieces, thread })
}

/// Encodes the store in the format `form`, and passes it to `send` in chunks.
fn write_store_chunks(
    reader: &Reader,
    form: StoreTransferFormat,
    send: impl FnMut(Bytes) -> io::Result<()>,
) -> io::Result<()> {
    let splitter = &mut ChunkedWriter::new(CHUNK_BYTES, send);
    match form {
        StoreTransferFormat::Rows => reader.write_stream(splitter),
        StoreTransferFormat::Snapshot(message) => {
            write_length_prefixed(&message, &mut splitter.chunk);
            reader.write_stream(splitter)
        }
        // etcd takes the position and the members from the message, and the rest from the database.
        StoreTransferFormat::Etcd(mut message) => {
            // The closure gets the state that is exported, so that the message describes the same
            // state, and returns the writer for the database.
            let written = reader.export_for_etcd(|view| {
                message.snapshot = Some(Box::new(view.raft_snapshot()));
                write_length_prefixed(&message, &mut splitter.chunk);
                splitter
            });
            let place = message.snapshot.and_then(|snapshot| snapshot.metadata);
            if place.is_some_and(|place| message.term < place.term) {
                // Stock etcd would install it, and its log would be ahead of its term.
                return Err(io::Error::other("the store has entries of a later leader"));
            }
            written?.flush()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kat_core::replica::stock::in_memory::begin_compatible;
    use kat_core::replica::{NoPeers, found_in_memory, start_in_memory};
    use kat_core::store::{Caller, Request};
    use kat_proto::etcdserverpb::{Member, PutRequest};
    use kat_proto::ids::MemberId;

    #[tokio::test]
    async fn stock_etcd_gets_no_store_of_a_later_term_than_its_message() {
        let engines = found_in_memory(MemberId(1), vec![Member { id: 1, ..Member::default() }]);
        begin_compatible(&engines);
        let running = start_in_memory(engines, Arc::new(NoPeers));
        let replica = running.replica();
        replica.ready().await.unwrap();
        let term = replica.status().term.0;
        let is_sent = |term| {
            let form = StoreTransferFormat::Etcd(Message { term, ..Message::default() });
            write_store_chunks(replica.reader(), form, |_| Ok(())).is_ok()
        };
        assert_eq!([term - 1, term].map(is_sent), [false, true]);
        running.stop();
    }

    #[tokio::test]
    async fn a_transfer_ends_with_an_error_if_damage_is_found_meanwhile() {
        let engines = found_in_memory(MemberId(1), vec![Member { id: 1, ..Member::default() }]);
        let running = start_in_memory(engines, Arc::new(NoPeers));
        let replica = running.replica();
        replica.ready().await.unwrap();
        // The store exceeds the queue, so the thread cannot finish before the test reads on.
        let value = vec![0; 2 * QUEUED_CHUNKS_MAX * CHUNK_BYTES].into();
        let put = PutRequest { key: "key".into(), value, ..PutRequest::default() };
        replica.propose(&Caller::default(), Request::Put(put)).await.unwrap();

        let transfer = async |damage: Option<String>| {
            let mut stream = start_store_stream(&replica, StoreTransferFormat::Rows).unwrap();
            let mut last = stream.pieces.recv().await.unwrap();
            replica.set_known_damage(replica.store_generation(), damage);
            while let Some(chunk) = stream.pieces.recv().await {
                last = chunk;
            }
            let outcome = stream.thread.await.unwrap();
            assert_eq!(last.is_ok(), outcome.is_ok(), "the receiver gets the failure too");
            outcome
        };
        transfer(None).await.unwrap();

        let why = transfer(Some("a table is damaged".to_owned())).await.unwrap_err();
        assert_eq!(why.to_string(), UNTRUSTED_STORE_MESSAGE);
        running.stop();
    }
}
