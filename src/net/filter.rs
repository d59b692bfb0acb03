//! [`Filtered`]: a connection with a [`Filter`], which may change the bytes that it receives, and
//! observe or refuse its other operations. The bytes that it sends are not changed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Hooks into the reads and writes of a connection. The default methods change nothing.
pub trait Filter {
    /// Reads from the connection, as [`AsyncRead::poll_read`] does.
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(io).poll_read(cx, buffer)
    }

    /// Runs before every operation on the connection. An error fails that operation.
    fn check(&self, _cx: &Context<'_>) -> io::Result<()> {
        Ok(())
    }

    /// Returns how many leading bytes of a non-vectored write of `_length` bytes are reported as
    /// written without being sent, because they were sent earlier.
    fn skip_sent(&mut self, _length: usize) -> usize {
        0
    }

    /// Runs after every attempt to write. `_is_ready` is false if the write returned `Pending`.
    fn on_write(&mut self, _is_ready: bool) {}

    /// Runs after a successful write, with the bytes that were written.
    fn on_sent(&mut self, _bytes: &[u8]) {}

    /// Runs after a successful flush.
    fn on_flushed(&mut self, _cx: &Context<'_>) {}

    /// Whether the connection may report that it supports vectored writes.
    fn allows_vectored(&self) -> bool {
        true
    }
}

/// A connection whose reads and writes pass through a filter.
pub struct Filtered<I, F> {
    /// The underlying connection.
    pub io: I,
    /// The hooks that run on the connection's reads and writes.
    pub filter: F,
}

impl<I: AsyncRead + Unpin, F: Filter + Unpin> AsyncRead for Filtered<I, F> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Filtered { io, filter } = self.get_mut();
        filter.check(cx)?;
        filter.poll_read(io, cx, buffer)
    }
}

impl<I: AsyncWrite + Unpin, F: Filter + Unpin> AsyncWrite for Filtered<I, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.filter.check(cx)?;
        if let skipped @ 1.. = self.filter.skip_sent(bytes.len()) {
            return Poll::Ready(Ok(skipped));
        }

        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.filter.on_write(written.is_ready());
        if let Poll::Ready(Ok(count)) = written {
            self.filter.on_sent(&bytes[..count]);
        }
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.filter.check(cx)?;
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.filter.on_write(written.is_ready());
        if let Poll::Ready(Ok(mut left)) = written {
            for slice in slices {
                let count = left.min(slice.len());
                self.filter.on_sent(&slice[..count]);
                left -= count;
            }
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.filter.allows_vectored() && self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.filter.check(cx)?;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.filter.on_flushed(cx);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.filter.check(cx)?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
