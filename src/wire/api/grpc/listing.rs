//! [`Listing`]: the response with a long list, which is read from the store while it is
//! sent.
//!
//! The next chunk is read when the connection can send it, so a client that does not read
//! takes the memory of one chunk. If the store runs out of space in the meantime, the rest
//! of the list may be lost.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use prost::Message as _;
use tokio::task::{JoinError, JoinHandle};
use tonic::Status;

use crate::api::memory::chunks::PIECE_BYTES;
use crate::api::services::long_read::read_piece;
use kat_core::replica::Flow;
use kat_core::store::RangeRows;
use kat_proto::etcdserverpb::RangeResponse;

/// A range response that is read piece by piece.
pub(crate) struct Listing {
    state: State,
    /// The fields behind the keys.
    tail: RangeResponse,
    /// How many bytes are read at once.
    piece_bytes: usize,
    flow: Flow,
}

enum State {
    /// No piece is being read; the bytes go before the next keys.
    Idle(Box<RangeRows>, Vec<u8>),
    /// A piece is being read.
    Reading(JoinHandle<Step>),
    /// All pieces were read, or reading failed.
    Ended,
}

/// A piece, and the rest of the rows.
type Step = Result<(Vec<u8>, Option<Box<RangeRows>>), Status>;

impl Listing {
    /// A list that begins with the encoded `head`.
    pub(crate) fn new(rows: Box<RangeRows>, head: Vec<u8>, tail: RangeResponse) -> Listing {
        let (state, flow) = (State::Idle(rows, head), Flow::current());
        Listing { state, tail, piece_bytes: PIECE_BYTES, flow }
    }

    /// Sets how many bytes are read at once from now on.
    pub(crate) fn read_pieces_of(&mut self, bytes: usize) {
        self.piece_bytes = bytes;
    }

    /// Returns the next piece; `None` after the last.
    pub(crate) fn poll_piece(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match std::mem::replace(&mut self.state, State::Ended) {
                State::Ended => return Poll::Ready(None),
                State::Idle(rows, head) => {
                    self.state = State::Reading(read(self.flow, rows, head, self.piece_bytes));
                }
                State::Reading(mut reading) => match Pin::new(&mut reading).poll(cx) {
                    Poll::Pending => {
                        self.state = State::Reading(reading);
                        return Poll::Pending;
                    }
                    Poll::Ready(step) => return Poll::Ready(Some(self.take(step))),
                },
            }
        }
    }

    fn take(&mut self, step: Result<Step, JoinError>) -> Result<Bytes, Status> {
        let step = step
            .map_err(|error| Status::internal(format!("a range response was aborted: {error}")));
        let (mut piece, rest) = step??;
        match rest {
            Some(rows) => self.state = State::Idle(rows, Vec::new()),
            None => self.tail.encode(&mut piece).expect("a vector grows"),
        }
        Ok(piece.into())
    }
}

fn read(
    flow: Flow,
    mut rows: Box<RangeRows>,
    mut piece: Vec<u8>,
    bytes: usize,
) -> JoinHandle<Step> {
    read_piece(flow, move || {
        piece.reserve(bytes.min(rows.bytes()) + (4 << 10));
        let is_more = rows.read(&mut piece, bytes)?;
        Ok((piece, is_more.then_some(rows)))
    })
}
