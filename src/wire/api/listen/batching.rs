//! [`BatchedWriter`]: sends the frames of a long HTTP/2 response with fewer system calls.
//!
//! etcd's clients accept frames of 16 KiB, and h2 flushes after each one. With TLS, the frame's
//! header also pushes its last bytes into a second record. So the writer collects large frames, and
//! postpones the flush that follows each of them. h2 flushes once more when it has no frame left.
//!
//! Small frames pass through without a copy, and an idle connection has no buffer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of a batch, in bytes: the most that rustls encrypts for one system call. A small
/// response waits behind at most one batch, which is far less than a socket buffers.
const BATCH_BYTES: usize = 64 << 10;
/// The smallest write that begins a batch, in bytes.
const BATCHED_WRITE_BYTES_MIN: usize = 8 << 10;

/// An HTTP/2 connection whose large writes are collected. Only h2 is known to flush again.
pub(super) struct BatchedWriter<I> {
    io: I,
    is_enabled: bool,
    batch: BytesMut,
    /// Whether the last operation wrote part of a large frame, so that another may follow at once.
    expects_more: bool,
}

impl<I: AsyncWrite + Unpin> BatchedWriter<I> {
    /// Wraps a connection. Unless `is_enabled`, nothing is collected.
    pub(super) fn new(io: I, is_enabled: bool) -> BatchedWriter<I> {
        BatchedWriter { io, is_enabled, batch: BytesMut::new(), expects_more: false }
    }

    /// Whether a write of `slices` bypasses the batch.
    fn passes_through(&self, slices: &[IoSlice<'_>]) -> bool {
        !self.is_enabled || self.batch.is_empty() && !is_large(slices)
    }

    /// Appends as much of `slices` as fits, and returns the number of bytes.
    fn poll_collect(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // A full buffer is sent to its end first, so that it never grows.
        if self.batch.len() == self.batch.capacity() {
            ready!(self.poll_send_batch(cx))?;
            self.batch.reserve(BATCH_BYTES);
        }

        let before = self.batch.len();
        for slice in slices {
            let room = self.batch.capacity() - self.batch.len();
            self.batch.extend_from_slice(&slice[..room.min(slice.len())]);
        }

        // A small write into an empty batch is the rest of a frame that the last batch has cut.
        self.expects_more = before == 0 || is_large(slices);
        Poll::Ready(Ok(self.batch.len() - before))
    }

    fn poll_send_batch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.batch.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

fn is_large(slices: &[IoSlice<'_>]) -> bool {
    BATCHED_WRITE_BYTES_MIN <= slices.iter().map(|slice| slice.len()).sum()
}

impl<I: AsyncWrite + Unpin> AsyncWrite for BatchedWriter<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let slices = [IoSlice::new(bytes)];
        if self.passes_through(&slices) {
            return Pin::new(&mut self.io).poll_write(cx, bytes);
        }
        self.poll_collect(cx, &slices)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.passes_through(slices) {
            return Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        }
        self.poll_collect(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.expects_more) {
            // If this was h2's last flush, its next poll flushes again.
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }

        ready!(self.poll_send_batch(cx))?;
        self.batch = BytesMut::new();
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_batch(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for BatchedWriter<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Wake, Waker};

    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const FRAME_BYTES: usize = 9 + (16 << 10);

    /// A socket that records its writes. With `bytes_max`, each write is cut, and waits first.
    #[derive(Default)]
    struct Socket {
        writes: Vec<Vec<u8>>,
        bytes_max: Option<usize>,
        has_waited: bool,
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.has_waited = !self.has_waited;
            if self.bytes_max.is_some() && self.has_waited {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let count = bytes.len().min(self.bytes_max.unwrap_or(usize::MAX));
            self.writes.push(bytes[..count].to_vec());
            Poll::Ready(Ok(count))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Sends frames as h2 does, with a flush after each one.
    fn send(writer: &mut BatchedWriter<Socket>, frames: &[Vec<u8>]) {
        futures::executor::block_on(async {
            for frame in frames {
                writer.write_all(frame).await.unwrap();
                writer.flush().await.unwrap();
            }
        });
    }

    fn write_sizes(writer: &BatchedWriter<Socket>) -> Vec<usize> {
        writer.io.writes.iter().map(Vec::len).collect()
    }

    #[test]
    fn large_frames_share_their_writes_and_a_second_flush_sends_the_rest() {
        let mut writer = BatchedWriter::new(Socket::default(), true);
        send(&mut writer, &vec![vec![0; FRAME_BYTES]; 9]);
        assert_eq!(write_sizes(&writer), [BATCH_BYTES; 2]);

        futures::executor::block_on(writer.flush()).unwrap();
        assert_eq!(write_sizes(&writer)[2..], [9 * FRAME_BYTES - 2 * BATCH_BYTES]);
        assert_eq!(writer.batch.capacity(), 0);
    }

    #[test]
    fn a_postponed_flush_wakes_the_connection() {
        let mut writer = BatchedWriter::new(Socket::default(), true);
        let flag = Arc::new(WakeFlag(AtomicBool::new(false)));
        let waker = Waker::from(Arc::clone(&flag));
        let mut cx = Context::from_waker(&waker);

        assert!(Pin::new(&mut writer).poll_write(&mut cx, &[0; FRAME_BYTES]).is_ready());
        assert!(Pin::new(&mut writer).poll_flush(&mut cx).is_ready());
        assert!(writer.io.writes.is_empty() && flag.0.load(Ordering::Relaxed));
    }

    #[test]
    fn a_small_frame_ends_the_batch() {
        let mut writer = BatchedWriter::new(Socket::default(), true);
        send(&mut writer, &[vec![0; 20], vec![0; FRAME_BYTES], vec![0; 30], vec![0; 40]]);
        assert_eq!(write_sizes(&writer), [20, FRAME_BYTES + 30, 40]);
    }

    #[test]
    fn a_member_with_a_memory_limit_gets_no_batches() {
        let mut writer = BatchedWriter::new(Socket::default(), false);
        send(&mut writer, &[vec![0; 12], vec![0; FRAME_BYTES]]);
        assert_eq!(write_sizes(&writer), [12, FRAME_BYTES]);
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(64))]

        #[test]
        fn a_slow_socket_gets_every_byte_in_order(
            sizes in vec(prop_oneof![1..100usize, 8000..17_000usize, 60_000..200_000usize], 1..20),
            bytes_max in 1000..100_000usize,
        ) {
            let frame = |size| Vec::from_iter((0..=250).cycle().take(size));
            let frames = Vec::from_iter(sizes.into_iter().map(frame));
            let socket = Socket { bytes_max: Some(bytes_max), ..Socket::default() };
            let mut writer = BatchedWriter::new(socket, true);

            send(&mut writer, &frames);
            prop_assert!(writer.batch.capacity() <= BATCH_BYTES);
            futures::executor::block_on(writer.shutdown()).unwrap();
            prop_assert!(writer.io.writes.concat() == frames.concat());
        }
    }
}
