//! Streams a long range, or the events of a large revision, from the store while it is sent.
//!
//! The next batch of rows (a piece) is read when the connection can send it, so a client that does
//! not read holds the memory of one piece. Under a memory limit, that memory is reclaimed when
//! other clients wait, and the piece is read again. If the store runs out of space in the meantime,
//! the remaining rows may be lost.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use tonic::Status;

use crate::api::member::Member;
use crate::api::memory::budget::{LargeResponse, NextChunk};
use crate::api::memory::chunks::{ENCODE_BATCH_BYTES, MEMORY_LIMITED_CHUNK_BYTES, take_chunk};
use crate::api::memory::unsent::UnsentBytes;
use crate::api::services::long_read::spawn_chunk_read;
use kat_core::store::Rejection;

/// A function that appends about the given number of bytes of encoded rows to a buffer, and returns
/// whether rows are left.
type ReadRowsFn<R> = fn(&mut R, &mut Vec<u8>, usize) -> Result<bool, Rejection>;

/// Rows that are read from the store while they are sent. A clone of `rows` reads the same bytes
/// from the same position.
pub(crate) struct RowStream<R> {
    pub(crate) rows: R,
    pub(crate) read: ReadRowsFn<R>,
    /// The encoded size of all rows, and of the longest row, in bytes.
    pub(crate) bytes: usize,
    pub(crate) longest: usize,
    pub(crate) member: Arc<Member>,
    pub(crate) unsent: Option<Arc<UnsentBytes>>,
}

/// A batch of encoded rows that is being sent.
struct RowBatch<R> {
    /// The number of bytes of this batch that were sent; `rest` holds the unsent bytes.
    sent: usize,
    rest: Option<LargeResponse>,
    /// The rows after this batch, if there are any.
    after: Option<R>,
}

impl<R: Clone + Send + Sync + 'static> RowStream<R> {
    /// Converts the rows to a stream of encoded chunks, which are read from the store on demand.
    pub(crate) fn into_chunks(self) -> impl Stream<Item = Result<Bytes, Status>> + Send {
        let first = RowBatch { sent: 0, rest: None, after: Some(self.rows.clone()) };
        stream::try_unfold((self, first), |(mut listing, piece)| async move {
            let next = listing.next_chunk(piece).await?;
            Ok(next.map(|(chunk, piece)| (chunk, (listing, piece))))
        })
        .try_filter(|chunk| std::future::ready(!chunk.is_empty()))
    }

    /// Returns the next chunk to send and the remainder of its batch; `None` after the last batch.
    async fn next_chunk(
        &mut self,
        piece: RowBatch<R>,
    ) -> Result<Option<(Bytes, RowBatch<R>)>, Status> {
        let next = match piece.rest.as_ref().map(LargeResponse::next_chunk) {
            Some(NextChunk::Piece(chunk)) => {
                let sent = piece.sent + chunk.len();
                (chunk, RowBatch { sent, ..piece })
            }
            Some(NextChunk::Last(chunk)) => (chunk, RowBatch { rest: None, ..piece }),
            // `self.rows` is still at the start of this batch, so the batch can be read again.
            Some(NextChunk::Reclaimed) => self.read_batch(Some(piece.sent)).await?,
            // The batch has been sent completely.
            None => {
                let Some(rows) = piece.after else { return Ok(None) };
                self.rows = rows;
                self.read_batch(None).await?
            }
        };
        Ok(Some(next))
    }

    /// Reads a batch of rows from the store, and returns a chunk to send and the batch's remainder.
    /// `again` is set to reread a batch whose memory was reclaimed, and is the number of its bytes
    /// already sent. A reread returns its next chunk at once, so that even the slowest client
    /// progresses; otherwise the chunk may be empty.
    async fn read_batch(&self, again: Option<usize>) -> Result<(Bytes, RowBatch<R>), Status> {
        let sent = again.unwrap_or(0);

        // A reread must reach beyond the bytes that are already sent.
        let is_short = self.unsent.as_ref().is_some_and(|unsent| unsent.wants_small_chunks());
        let batch_bytes = if is_short { MEMORY_LIMITED_CHUNK_BYTES } else { ENCODE_BATCH_BYTES };
        let target = batch_bytes.max(sent + 1);
        // `self.bytes` is the size of all rows. A batch may exceed its target by its last row.
        let capacity = self.bytes.min(target + self.longest + MEMORY_LIMITED_CHUNK_BYTES);

        // The engine has a copy of the rows while they are read.
        let memory = 2 * capacity.max(self.longest);
        let member = Arc::clone(&self.member);
        let share = async move {
            if member.pool.is_some() {
                Some(member.budget.reserve_chunk(memory).await)
            } else {
                None
            }
        };

        // The thread reads from a clone, so that `self.rows` stays at the start of the batch.
        let mut rows = self.rows.clone();
        let read = self.read;
        spawn_chunk_read(share, move |share| {
            let mut piece = Vec::with_capacity(capacity.min(target + MEMORY_LIMITED_CHUNK_BYTES));
            let has_more = read(&mut rows, &mut piece, target)?;
            let after = has_more.then_some(rows);
            // Without a memory limit, the whole batch is sent as one chunk.
            let Some(share) = share else {
                return Ok((piece.into(), RowBatch { sent, rest: None, after }));
            };

            // Under a memory limit, the unsent bytes stay with their reservation, where waiting
            // calls can reclaim them.
            piece.drain(..sent.min(piece.len()));
            let mut piece = Bytes::from(piece.into_boxed_slice());
            let chunk = if again.is_some() { take_chunk(&mut piece) } else { Bytes::new() };
            let sent = sent + chunk.len();
            let rest = if piece.is_empty() { None } else { Some(share.into_chunk_response(piece)) };
            Ok((chunk, RowBatch { sent, rest, after }))
        })
        .await
    }
}
