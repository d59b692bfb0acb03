//! [`BodyReader`]: reads the body of a request or response of another member, by size or in
//! chunks.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;

/// The most memory, in bytes, that is allocated for bytes that have not arrived yet.
const PREALLOCATED_BYTES_MAX: usize = 1 << 20;

/// A buffered reader of an HTTP body. A caller that requests very many bytes gets the memory for
/// them only as they arrive.
pub(super) struct BodyReader {
    body: axum::body::BodyDataStream,
    /// The idle timeout: the longest wait for the next chunk.
    patience: Duration,
    /// The unread rest of the last chunk.
    received: Bytes,
}

impl BodyReader {
    /// Creates a reader that fails if no chunk of the body arrives within the idle timeout
    /// `patience`.
    pub(super) fn new(body: axum::body::Body, patience: Duration) -> BodyReader {
        BodyReader { body: body.into_data_stream(), patience, received: Bytes::new() }
    }

    /// Reads exactly `size` bytes.
    ///
    /// # Errors
    /// Fails if the body ends early, the connection breaks, or the idle timeout expires.
    pub(super) async fn read_exact(&mut self, size: usize) -> io::Result<Bytes> {
        // The bytes are copied, or a small entry would keep the connection's whole buffer alive.
        let mut bytes = Vec::with_capacity(size.min(PREALLOCATED_BYTES_MAX));
        while bytes.len() < size {
            let mut chunk = self.next_chunk().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.received = chunk.split_off(chunk.len().min(size - bytes.len()));
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }

    /// Reads a big-endian `u64`.
    pub(super) async fn read_u64(&mut self) -> io::Result<u64> {
        let bytes = self.read_exact(size_of::<u64>()).await?;
        Ok(bytes.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
    }

    /// Returns the buffered bytes, or waits for the next chunk; `None` at the end of the body.
    pub(super) async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.received.is_empty() {
            return self.receive_chunk().await;
        }
        Ok(Some(std::mem::take(&mut self.received)))
    }

    async fn receive_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let piece = tokio::time::timeout(self.patience, self.body.next()).await;
        let piece = piece.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))?;
        piece.transpose().map_err(io::Error::other)
    }
}
