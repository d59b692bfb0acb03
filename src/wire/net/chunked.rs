//! [`ChunkedWriter`]: a writer that splits its output into chunks, such as for a connection's
//! queue.

use std::io::{self, Write};

use bytes::{Bytes, BytesMut};

/// A writer that calls a function with each full chunk, and on flush with the remainder. Dropping
/// the writer does not flush.
pub struct ChunkedWriter<F> {
    /// The buffered bytes that have not been sent yet.
    pub(crate) chunk: BytesMut,
    chunk_bytes: usize,
    send: F,
}

impl<F: FnMut(Bytes) -> io::Result<()>> ChunkedWriter<F> {
    /// Creates a writer that passes chunks of up to `chunk_bytes` to `send`.
    pub fn new(chunk_bytes: usize, send: F) -> ChunkedWriter<F> {
        ChunkedWriter { chunk: BytesMut::new(), chunk_bytes, send }
    }
}

impl<F: FnMut(Bytes) -> io::Result<()>> Write for ChunkedWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() >= self.chunk_bytes {
            self.flush()?;
        }
        let room = self.chunk_bytes - self.chunk.len();
        let taken = bytes.len().min(room);
        self.chunk.reserve(room);
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() { Ok(()) } else { (self.send)(self.chunk.split().freeze()) }
    }
}
