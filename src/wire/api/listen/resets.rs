//! [`ResetGuard`]: stops reading from an HTTP/2 client whose reset streams would fill the memory.
//!
//! h2 keeps about 500 bytes for a stream that has been reset, and a frame of nine bytes can cause
//! that. Such streams do not count as open, and hyper cannot limit them:
//!
//! - A stream stays queued until its frames are written (RUSTSEC-2024-0003). So the guard counts
//!   the streams that a client uses while the socket's writes are backed up, and stops reading when
//!   they exceed the stream limit. Stopping at once would deadlock a client that sends all its
//!   requests before it reads.
//! - h2 remembers a stream for 5 s after the server has reset it, and never frees that table. So
//!   connections with many resets each take a share of a common budget, and pause when it is used
//!   up. A share is released only with its memory, when the connection closes. So a part of the
//!   budget is kept for small shares.
//!
//! The guard closes no connection.

use std::collections::BTreeSet;
use std::io;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::api::listen::authority::{FRAME_HEADER_BYTES, HTTP2_PREFACE};
use crate::api::listen::frames::{DATA_FRAME_TYPE, END_STREAM_FLAG, frame_payload_length};
use crate::net::filter::Filter;
use kat_core::budget;

/// Frame types.
const HEADERS_FRAME_TYPE: u8 = 1;
const RST_STREAM_FRAME_TYPE: u8 = 3;
const WINDOW_UPDATE_FRAME_TYPE: u8 = 8;

/// The mask of an HTTP/2 stream ID, without the reserved highest bit.
const STREAM_ID_MASK: u32 = u32::MAX >> 1;

/// The number of frames after which reading yields, so that h2 can write. Otherwise h2 would read
/// for as long as there are bytes.
const READ_BATCH_FRAMES_MAX: usize = 256;

/// How long h2 remembers a reset stream.
const RESET_STREAM_RETENTION: Duration = Duration::from_secs(5);

/// The number of stream resets per `RESET_STREAM_RETENTION` that a connection may cause without
/// using the process-wide reset budget, if there is no memory limit. A connection that has taken
/// fewer resets than this from the budget may also use the budget's reserve.
const RESET_ALLOWANCE: usize = 1024;

/// The number of stream resets that a connection may cause without using the process-wide reset
/// budget, under a memory limit. With one more batch of frames, and across two time windows, they
/// use a quarter of the memory that `clients.rs` counts for a connection.
const MEMORY_LIMITED_RESET_ALLOWANCE: usize = 16;

/// The part of the process-wide reset budget, in stream resets, that is reserved for connections
/// that have used little of the budget.
const SMALL_SHARE_RESET_RESERVE: usize = 1 << 17;

/// The process-wide budget for stream resets beyond each connection's allowance: twice the most
/// that h2 remembers for one connection, plus `SMALL_SHARE_RESET_RESERVE`.
static SHARED_RESET_BUDGET: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(budget::scaled((1 << 18) + SMALL_SHARE_RESET_RESERVE)));

/// A connection filter that tracks HTTP/2 frames in both directions, and pauses reading when reset
/// streams would use too much memory.
pub(super) struct ResetGuard {
    /// The maximum number of streams that the client may have open.
    streams_max: usize,
    /// Whether the connection is HTTP/2, known from the first byte that is sent: HTTP/1 begins with
    /// a letter, a frame with zero.
    is_http2: Option<bool>,
    received: FrameHeaderScanner,
    sent: FrameHeaderScanner,
    /// Frames that were received since h2 last had a turn to write.
    batch: usize,
    /// Bytes that were read after the last frame of a batch.
    held: Vec<u8>,
    /// Whether the last read returned `Pending`. h2 then writes all that the socket takes.
    has_yielded: bool,
    is_flushed: bool,
    /// `Some` while the socket's writes are backed up.
    backlog: Option<BackloggedStreams>,
    /// Whether reading is paused until the socket's writes are flushed.
    is_stopped: bool,
    resets: ResetCounter,
    pause: Option<Pin<Box<Sleep>>>,
}

/// The streams that a client has used since the socket's writes backed up.
#[derive(Default)]
struct BackloggedStreams {
    /// Streams whose end is not written yet.
    open: BTreeSet<u32>,
    /// Streams that the client has cancelled. They stay in h2's queue without a frame to write.
    cancelled: usize,
}

/// Counts the `RST_STREAM_FRAME_TYPE` frames that the server has sent on a connection, against the
/// reset budget.
struct ResetCounter {
    budget: &'static Semaphore,
    free: usize,
    count: usize,
    since: Instant,
    /// The part of the budget that the connection holds until it closes.
    share: usize,
}

/// Finds the HTTP/2 frame headers in the bytes that a connection receives, or in those that it
/// sends.
#[derive(Default)]
struct FrameHeaderScanner {
    head: [u8; FRAME_HEADER_BYTES],
    head_bytes: usize,
    /// Bytes until the next header.
    left: usize,
}

/// The fields of an HTTP/2 frame header, without the length.
struct FrameHeader {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameHeaderScanner {
    /// Consumes bytes up to the end of the next header, and returns its type, flags and stream.
    fn next_header(&mut self, bytes: &mut &[u8]) -> Option<FrameHeader> {
        self.skip_payload(bytes);

        let count = (FRAME_HEADER_BYTES - self.head_bytes).min(bytes.len());
        self.head[self.head_bytes..][..count].copy_from_slice(&bytes[..count]);
        self.head_bytes += count;
        *bytes = &bytes[count..];
        if self.head_bytes < FRAME_HEADER_BYTES {
            return None;
        }

        self.left = frame_payload_length(&self.head);
        self.head_bytes = 0;
        let [_, _, _, kind, flags, stream @ ..] = self.head;
        Some(FrameHeader { kind, flags, stream: u32::from_be_bytes(stream) & STREAM_ID_MASK })
    }

    fn skip_payload(&mut self, bytes: &mut &[u8]) {
        let count = self.left.min(bytes.len());
        self.left -= count;
        *bytes = &bytes[count..];
    }
}

impl ResetCounter {
    fn new(budget: &'static Semaphore) -> ResetCounter {
        let free = if budget::limit().is_some() {
            MEMORY_LIMITED_RESET_ALLOWANCE
        } else {
            RESET_ALLOWANCE
        };
        ResetCounter { budget, free, count: 0, since: Instant::now(), share: 0 }
    }

    /// Returns the maximum number of frames to read in one batch. Each may cause a reset, which is
    /// counted only afterwards.
    fn batch_frames_max(&self) -> usize {
        READ_BATCH_FRAMES_MAX.min(self.free + self.budget.available_permits())
    }

    /// Counts a stream reset, and returns false if the reset budget is exhausted. `remembered_max`
    /// is the most reset streams that h2 remembers for a connection.
    fn try_count_reset(&mut self, remembered_max: usize) -> bool {
        if RESET_STREAM_RETENTION <= self.since.elapsed() {
            self.count = 0;
            self.since = Instant::now();
        }
        self.count += 1;
        // `free` is the connection's allowance, and `share` what it has taken from the budget.
        if self.count.min(remembered_max) <= self.free + self.share {
            return true;
        }

        // The last part of the budget is kept for connections that hold little of it.
        if RESET_ALLOWANCE <= self.share
            && self.budget.available_permits() <= budget::scaled(SMALL_SHARE_RESET_RESERVE)
        {
            return false;
        }

        // `drop` returns the permits, when the connection closes.
        let Ok(permit) = self.budget.try_acquire() else { return false };
        permit.forget();
        self.share += 1;
        true
    }
}

impl Drop for ResetCounter {
    fn drop(&mut self) {
        if self.share > 0 {
            self.budget.add_permits(self.share);
        }
    }
}

impl ResetGuard {
    /// Creates the guard for a connection that may have `streams_max` open streams.
    pub(super) fn new(streams_max: u32) -> ResetGuard {
        ResetGuard {
            streams_max: streams_max as usize,
            is_http2: None,
            received: FrameHeaderScanner {
                left: HTTP2_PREFACE.len(),
                ..FrameHeaderScanner::default()
            },
            sent: FrameHeaderScanner::default(),
            batch: 0,
            held: Vec::new(),
            has_yielded: false,
            is_flushed: true,
            backlog: None,
            is_stopped: false,
            resets: ResetCounter::new(&SHARED_RESET_BUDGET),
            pause: None,
        }
    }

    /// Waits until h2 may get further frames.
    fn poll_read_allowed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // If the last read has yielded, h2 has since written all that the socket takes. Whatever is
        // still not flushed is a backlog.
        if replace(&mut self.has_yielded, true) {
            self.batch = 0;
            if self.is_flushed {
                self.backlog = None;
            } else {
                self.backlog.get_or_insert_default();
            }
        }

        // `on_sent` starts a pause when the reset budget is exhausted.
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }

        let queued =
            self.backlog.as_ref().map_or(0, |backlog| backlog.open.len() + backlog.cancelled);
        // The margin is for late frames of streams that have ended.
        self.is_stopped = self.streams_max + READ_BATCH_FRAMES_MAX < queued;
        if self.is_stopped {
            return Poll::Pending;
        }

        // A full batch only yields, so that h2 can write before it reads on.
        if self.resets.batch_frames_max() <= self.batch {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Counts the received frames until the read batch is full, and returns how many leading bytes
    /// of `all` may be passed to h2.
    fn count_received_frames(&mut self, all: &[u8]) -> usize {
        let mut bytes = all;
        let batch_max = self.resets.batch_frames_max();
        while let Some(FrameHeader { kind, stream, .. }) = self.received.next_header(&mut bytes) {
            self.batch += 1;
            // Streams are tracked only while the socket's writes are backed up.
            match (kind, &mut self.backlog) {
                (WINDOW_UPDATE_FRAME_TYPE, _) | (_, None) => {}
                (RST_STREAM_FRAME_TYPE, Some(backlog)) => {
                    backlog.cancelled += usize::from(backlog.open.remove(&stream));
                }
                (_, Some(backlog)) => drop(backlog.open.insert(stream)),
            }

            if batch_max <= self.batch && self.is_http2 == Some(true) {
                // The payload of the batch's last frame still passes.
                self.received.skip_payload(&mut bytes);
                break;
            }
        }
        all.len() - bytes.len()
    }
}

impl Filter for ResetGuard {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_http2 == Some(false) {
            return Pin::new(io).poll_read(cx, buffer);
        }
        ready!(self.poll_read_allowed(cx));

        // Bytes beyond the end of the batch are held back, and a later read gets them first.
        if self.held.is_empty() {
            let begin = buffer.filled().len();
            ready!(Pin::new(io).poll_read(cx, buffer))?;
            let end = begin + self.count_received_frames(&buffer.filled()[begin..]);
            self.held = buffer.filled()[end..].to_vec();
            buffer.set_filled(end);
        } else {
            let held = take(&mut self.held);
            let count = self.count_received_frames(&held[..held.len().min(buffer.remaining())]);
            buffer.put_slice(&held[..count]);
            self.held = held[count..].to_vec();
        }

        self.has_yielded = false;
        Poll::Ready(Ok(()))
    }

    fn on_write(&mut self, _is_ready: bool) {
        self.is_flushed = false;
    }

    fn on_sent(&mut self, mut bytes: &[u8]) {
        // An HTTP/2 frame begins with a zero byte, and an HTTP/1 response with a letter.
        self.is_http2 = self.is_http2.or(bytes.first().map(|first| *first == 0));
        while self.is_http2 == Some(true)
            && let Some(FrameHeader { kind, flags, stream }) = self.sent.next_header(&mut bytes)
        {
            let is_last = matches!(kind, DATA_FRAME_TYPE | HEADERS_FRAME_TYPE)
                && flags & END_STREAM_FLAG != 0;
            let ends_stream = is_last || kind == RST_STREAM_FRAME_TYPE;
            if ends_stream && let Some(backlog) = &mut self.backlog {
                backlog.open.remove(&stream);
            }

            // h2 remembers twice as many streams as may be open.
            if kind == RST_STREAM_FRAME_TYPE && !self.resets.try_count_reset(2 * self.streams_max) {
                // The reset budget is exhausted, so reading pauses until the count starts again.
                let end = self.resets.since + RESET_STREAM_RETENTION;
                self.pause.get_or_insert_with(|| Box::pin(sleep_until(end)));
            }
        }
    }

    fn on_flushed(&mut self, cx: &Context<'_>) {
        self.is_flushed = true;
        if take(&mut self.is_stopped) {
            cx.waker().wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    const STREAMS_MAX: u32 = 100;

    fn frame(kind: u8, flags: u8, stream: u32) -> Vec<u8> {
        [&[0, 0, 4, kind, flags], &stream.to_be_bytes()[..], &[0; 4]].concat()
    }

    /// Returns a guard whose socket takes no writes.
    fn blocked() -> ResetGuard {
        let mut guard = ResetGuard::new(STREAMS_MAX);
        guard.on_sent(&frame(4, 0, 0));
        guard.on_write(false);
        guard.count_received_frames(HTTP2_PREFACE);
        guard.has_yielded = true;
        guard
    }

    /// Returns whether the guard reads a frame, at the latest after a turn for the writes.
    fn reads(guard: &mut ResetGuard, frame: &[u8]) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        (0..2).any(|_| {
            guard.poll_read(&mut &*frame, &mut cx, &mut ReadBuf::new(&mut [0; 64])).is_ready()
        })
    }

    fn resets(budget: &'static Semaphore) -> ResetCounter {
        let mut resets = ResetCounter::new(budget);
        resets.free = MEMORY_LIMITED_RESET_ALLOWANCE;
        resets
    }

    #[test]
    fn a_large_share_leaves_the_reserve_and_comes_back_when_its_connection_closes() {
        static BUDGET: Semaphore = Semaphore::const_new(0);
        let all = budget::scaled(SMALL_SHARE_RESET_RESERVE) + 2 * RESET_ALLOWANCE;
        BUDGET.add_permits(all);
        let mut large = resets(&BUDGET);
        let mut small = resets(&BUDGET);
        assert!((0..all).any(|_| !large.try_count_reset(usize::MAX)));
        assert!((0..RESET_ALLOWANCE).all(|_| small.try_count_reset(usize::MAX)));
        drop((large, small));
        assert_eq!(BUDGET.available_permits(), all);
    }

    #[tokio::test]
    async fn without_a_budget_batches_are_small_and_a_pause_ends_with_the_window() {
        static BUDGET: Semaphore = Semaphore::const_new(0);
        let mut guard = blocked();
        let mut cx = Context::from_waker(Waker::noop());
        guard.resets = resets(&BUDGET);
        guard.on_flushed(&cx);
        let sent = Vec::from_iter((0..1000).flat_map(|stream| frame(DATA_FRAME_TYPE, 0, stream)));
        let mut socket = &sent[..];
        let mut received = Vec::new();
        for size in [4096, 100].repeat(200) {
            let mut bytes = vec![0; size];
            let mut buffer = ReadBuf::new(&mut bytes);
            if guard.poll_read(&mut socket, &mut cx, &mut buffer).is_ready() {
                received.extend_from_slice(buffer.filled());
            }
            assert!(guard.batch <= MEMORY_LIMITED_RESET_ALLOWANCE);
        }
        assert_eq!(received, sent);
        guard.on_sent(&frame(RST_STREAM_FRAME_TYPE, 0, 1).repeat(100));
        assert_eq!(guard.pause.unwrap().deadline(), guard.resets.since + RESET_STREAM_RETENTION);
    }

    #[test]
    fn a_client_within_its_streams_is_read_while_the_writes_are_behind() {
        let mut guard = blocked();
        for stream in 0..10_000 {
            assert!(reads(&mut guard, &frame(DATA_FRAME_TYPE, 0, stream % STREAMS_MAX)));
        }
        for stream in 0..10_000 {
            assert!(reads(&mut guard, &frame(HEADERS_FRAME_TYPE, 0, stream)));
            frame(HEADERS_FRAME_TYPE, END_STREAM_FLAG, stream)
                .chunks(5)
                .for_each(|part| guard.on_sent(part));
        }
    }

    #[test]
    fn further_and_cancelled_streams_stop_the_reads_until_the_writes_have_caught_up() {
        let further = |stream| frame(DATA_FRAME_TYPE, 0, stream);
        let cancelled =
            |_| [frame(DATA_FRAME_TYPE, 0, 1), frame(RST_STREAM_FRAME_TYPE, 0, 1)].concat();
        for frames in [further, cancelled] {
            let mut guard = blocked();
            let read = (0..10_000).take_while(|stream| reads(&mut guard, &frames(*stream))).count();
            assert_eq!(read, STREAMS_MAX as usize + READ_BATCH_FRAMES_MAX + 1);
            guard.on_flushed(&Context::from_waker(Waker::noop()));
            assert!(reads(&mut guard, &frames(0)));
        }
    }
}
