//! [`BodyReader`]: reads the body of a request or response of another member, by size or in
//! chunks.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;

/// A buffered reader of an HTTP body. It allocates memory only for bytes that have arrived, however
/// many the caller requests.
pub(super) struct BodyReader {
    body: axum::body::BodyDataStream,
    /// The idle timeout: the longest wait for the next chunk.
    patience: Duration,
    received: BytesMut,
}

impl BodyReader {
    /// Creates a reader that fails if no chunk of the body arrives within the idle timeout
    /// `patience`.
    pub(super) fn new(body: axum::body::Body, patience: Duration) -> BodyReader {
        BodyReader { body: body.into_data_stream(), patience, received: BytesMut::new() }
    }

    /// Reads exactly `size` bytes.
    ///
    /// # Errors
    /// Fails if the body ends early, the connection breaks, or the idle timeout expires.
    pub(super) async fn read_exact(&mut self, size: usize) -> io::Result<Bytes> {
        while self.received.len() < size {
            let piece = self.receive_chunk().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.received.extend_from_slice(&piece);
        }
        Ok(self.received.split_to(size).freeze())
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
        Ok(Some(self.received.split().freeze()))
    }

    async fn receive_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let piece = tokio::time::timeout(self.patience, self.body.next()).await;
        let piece = piece.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))?;
        piece.transpose().map_err(io::Error::other)
    }
}
