//! Reads the store for another member: the only way in which a snapshot or a repair gets it.
//!
//! A thread writes the store into a short queue, from which the connection takes it: nothing is
//! written to disk, and writes to the store go on. A suspect store is not sent, and a finding ends
//! a transfer. The receiver refuses an incomplete stream.
//!
//! While all stores are disputed, no member can catch up by a snapshot. A divergence that no scrub
//! has found yet can still be copied.

use std::io::{self, Write};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::net::chunked::Chunked;
use crate::transport::codec::put;
use kat_core::replica::Replica;
use kat_core::store::Reader;
use kat_proto::kat::peer::Message;

/// The size of a piece of the store.
const PIECE_BYTES: usize = 256 << 10;

/// Pieces that wait for the connection; then the thread waits.
const PIECES_MAX: usize = 4;

const SUSPECT: &str = "the store of this member is damaged, disputed or being compared";

/// The form in which a store is sent.
pub(crate) enum Form {
    /// Its rows, for a repair.
    Rows,
    /// A message of raft, and its rows.
    Snapshot(Message),
    /// A message of raft, and a database of etcd.
    Etcd(Message),
}

/// A store that is being read.
pub(crate) struct Reading {
    /// Dropping it ends the thread.
    pub(crate) pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// Returns the number of bytes.
    pub(crate) thread: JoinHandle<io::Result<u64>>,
}

/// Begins to read the store, unless it is suspect.
pub(crate) fn read_store(replica: &Replica, form: Form) -> Result<Reading, &'static str> {
    if !replica.may_send_store() {
        return Err(SUSPECT);
    }
    let (replica, (out, pieces)) = (replica.clone(), mpsc::channel(PIECES_MAX));
    let thread = tokio::task::spawn_blocking(move || {
        let mut bytes = 0;
        let send = |piece: Bytes| {
            if replica.has_finding() {
                return Err(io::Error::other(SUSPECT));
            }
            bytes += piece.len() as u64;
            out.blocking_send(Ok(piece)).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
        };
        let written = replica.read_whole(|reader| write(reader, form, send)).flatten();
        if let Some(error) = written.as_ref().err().filter(|_| !out.is_closed()) {
            tracing::error!(%error, "cannot read the store for a snapshot");
            // etcd would take a body that just ends for a whole database.
            out.blocking_send(Err(error.kind().into())).ok();
        }
        written.map(|()| bytes)
    });
    Ok(Reading { pieces, thread })
}

fn write(reader: &Reader, form: Form, send: impl FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
    let splitter = &mut Chunked::new(PIECE_BYTES, send);
    match form {
        Form::Rows => reader.write_stream(splitter),
        Form::Snapshot(message) => {
            put(&message, &mut splitter.chunk);
            reader.write_stream(splitter)
        }
        // etcd takes the position and the members from the message, and the rest from the database.
        Form::Etcd(mut message) => {
            let written = reader.export_for_etcd(|view| {
                message.snapshot = Some(view.raft_snapshot());
                put(&message, &mut splitter.chunk);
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
    use kat_proto::etcdserverpb::Member;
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
            let form = Form::Etcd(Message { term, ..Message::default() });
            write(replica.reader(), form, |_| Ok(())).is_ok()
        };
        assert_eq!([term - 1, term].map(is_sent), [false, true]);
        running.stop();
    }
}
