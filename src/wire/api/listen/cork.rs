//! [`Cork`]: keeps h2 away from the socket while a connection serves a batch of calls.
//!
//! h2 hands out one request at a time, and reads and writes the socket before each. Without the
//! cork, every response would be a system call of its own. With it, h2 only encodes the responses
//! into its buffer, while they are still in the processor's cache.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The switch that blocks the reads or the writes of a [`Corked`] connection.
///
/// - A blocked operation registers no waker. So the caller must poll again without the cork before
///   its task waits.
#[derive(Default)]
pub(super) struct Cork {
    blocks_reads: AtomicBool,
    blocks_writes: AtomicBool,
}

/// A connection whose operations a [`Cork`] can block.
pub(super) struct Corked<I> {
    io: I,
    cork: Arc<Cork>,
}

impl Cork {
    pub(super) fn wrap<I>(self: &Arc<Cork>, io: I) -> Corked<I> {
        Corked { io, cork: Arc::clone(self) }
    }

    pub(super) fn block_all(&self) {
        self.blocks_reads.store(true, Ordering::Relaxed);
        self.blocks_writes.store(true, Ordering::Relaxed);
    }

    pub(super) fn allow_writes(&self) {
        self.blocks_writes.store(false, Ordering::Relaxed);
    }

    pub(super) fn allow_reads(&self) {
        self.blocks_reads.store(false, Ordering::Relaxed);
    }
}

impl<I: Unpin> Corked<I> {
    fn poll_writer(&mut self) -> Poll<Pin<&mut I>> {
        if self.cork.blocks_writes.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        Poll::Ready(Pin::new(&mut self.io))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Corked<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.cork.blocks_reads.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Corked<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writer()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writer()).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_writer()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_writer()).poll_shutdown(cx)
    }
}
