//! [`Input`]: reads the body of a request or response of another member, by size or in
//! chunks.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;

/// A body that is being received. It takes as much memory as the reader asks for, once that
/// has arrived.
pub(super) struct Input {
    body: axum::body::BodyDataStream,
    /// How long it may be silent.
    patience: Duration,
    received: BytesMut,
}

impl Input {
    /// Reads this body, which may be silent for as long as `patience`.
    pub(super) fn new(body: axum::body::Body, patience: Duration) -> Input {
        Input { body: body.into_data_stream(), patience, received: BytesMut::new() }
    }

    /// The next bytes, as many as `size`.
    ///
    /// # Errors
    /// The body ends or the connection breaks before that, or nothing comes for too long.
    pub(super) async fn take(&mut self, size: usize) -> io::Result<Bytes> {
        while self.received.len() < size {
            let piece = self.receive().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.received.extend_from_slice(&piece);
        }
        Ok(self.received.split_to(size).freeze())
    }

    /// The next number: eight bytes, the highest first.
    pub(super) async fn take_number(&mut self) -> io::Result<u64> {
        let bytes = self.take(size_of::<u64>()).await?;
        Ok(bytes.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
    }

    /// The next bytes, as many as have arrived; `None` at the end of the body.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.received.is_empty() {
            return self.receive().await;
        }
        Ok(Some(self.received.split().freeze()))
    }

    async fn receive(&mut self) -> io::Result<Option<Bytes>> {
        let piece = tokio::time::timeout(self.patience, self.body.next()).await;
        let piece = piece.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))?;
        piece.transpose().map_err(io::Error::other)
    }
}
