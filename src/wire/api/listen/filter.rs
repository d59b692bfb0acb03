//! [`Filtered`]: a connection whose received bytes pass through a [`Filter`]. What is sent is
//! not changed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Changes the bytes that a connection receives.
pub(crate) trait Filter {
    /// Reads from the connection, as [`AsyncRead::poll_read`] does.
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;
}

/// A connection with its filter.
pub(crate) struct Filtered<I, F> {
    io: I,
    filter: F,
}

impl<I, F: Default> Filtered<I, F> {
    /// Wraps a new connection.
    pub(crate) fn new(io: I) -> Filtered<I, F> {
        Filtered { io, filter: F::default() }
    }
}

impl<I: AsyncRead + Unpin, F: Filter + Unpin> AsyncRead for Filtered<I, F> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Filtered { io, filter } = self.get_mut();
        filter.poll_read(io, cx, buffer)
    }
}

impl<I: AsyncWrite + Unpin, F: Unpin> AsyncWrite for Filtered<I, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
