//! [`FrameMerger`]: merges small HTTP/2 DATA frames as they are received, because h2 closes
//! connections on which about 10,000 of them are unread.
//!
//! h2 has this limit because each small frame takes more memory than its payload. Yet
//! clients with many leases send one such frame for each lease at once, and read the
//! responses later; etcd only limits them by flow control. So consecutive frames of one
//! stream are merged into one. Flow control then limits the memory, and h2's limit affects
//! only clients that spread tiny frames over many streams. Empty frames, which some proxies send,
//! are left out: h2 allows only 100 surplus ones in the life of a connection.
//!
//! h2 also reads for as long as there are bytes. A client that cancels thousands of calls
//! at once would then reach the limit of streams that are reset before they are served. So
//! this yields to other tasks in between.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::task::coop;

use crate::api::listen::authority::{FRAME_HEADER_BYTES, HTTP2_PREFACE};
use crate::net::filter::Filter;

/// The frame type DATA, and its flags.
pub(super) const DATA_FRAME_TYPE: u8 = 0;
pub(super) const END_STREAM_FLAG: u8 = 0x1;
const PADDED_FLAG: u8 = 0x8;
/// The position of the flags in a frame's header.
const FLAGS_OFFSET: usize = 4;

/// DATA frames with a payload up to this size, in bytes, are merged. A merged frame has at most the
/// 16 KiB that HTTP/2 always allows.
const MERGEABLE_FRAME_BYTES_MAX: usize = 1024;
const MERGED_FRAME_BYTES_MAX: usize = 16 << 10;

/// The received bytes that cost one unit of tokio's cooperative task budget. A task has 128 units,
/// so other tasks run after about 64 KiB.
const BYTES_PER_COOP_UNIT: usize = 512;

/// A connection filter that merges small HTTP/2 DATA frames as they are read.
#[derive(Default)]
pub(crate) struct FrameMerger {
    frames: FrameParser,
    /// Bytes that were read and not yet charged to the task's cooperative budget.
    uncharged: usize,
}

/// Tracks the HTTP/2 frame boundaries in a connection's received bytes, across reads.
#[derive(Default)]
struct FrameParser {
    /// Bytes of the preface that were received.
    preface_bytes: usize,
    /// Whether the connection uses a protocol other than HTTP/2.
    is_other: bool,
    /// The header of a frame that is received in parts.
    head: [u8; FRAME_HEADER_BYTES],
    head_bytes: usize,
    /// Bytes left of the payload of a frame.
    left: usize,
}

/// The last DATA frame, into which further frames may be merged.
struct MergeTargetFrame {
    /// The offset of the frame's header in the buffer.
    at: usize,
    length: usize,
    stream: [u8; 4],
}

/// Returns the length of a frame's payload.
pub(super) fn frame_payload_length(head: &[u8; FRAME_HEADER_BYTES]) -> usize {
    usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2])
}

impl FrameParser {
    /// Merges the frames in `bytes` in place; returns the new length.
    fn merge_data_frames(&mut self, bytes: &mut [u8]) -> usize {
        let start = self.skip_preface(bytes);
        if self.is_other {
            return bytes.len();
        }

        // Merging only removes bytes, so the write offset never passes the read offset.
        let mut offsets = Offsets { read: start, write: start };
        // `open` is the last DATA frame, which the next one may still join.
        let mut open: Option<MergeTargetFrame> = None;
        while offsets.read < bytes.len() {
            let unread = bytes.len() - offsets.read;
            // `left` counts the payload bytes of the current frame that have not passed yet.
            if self.left > 0 {
                let count = self.left.min(unread);
                move_bytes_down(bytes, &mut offsets, count);
                self.left -= count;
                continue;
            }

            // A header that is split across reads passes byte by byte, and its frame is not merged.
            let whole_head = if self.head_bytes == 0 {
                bytes[offsets.read..].first_chunk::<FRAME_HEADER_BYTES>().copied()
            } else {
                None
            };
            let Some(head) = whole_head else {
                self.head[self.head_bytes] = bytes[offsets.read];
                self.head_bytes = (self.head_bytes + 1) % FRAME_HEADER_BYTES;
                if self.head_bytes == 0 {
                    self.left = frame_payload_length(&self.head);
                }
                move_bytes_down(bytes, &mut offsets, 1);
                open = None;
                continue;
            };
            self.left = frame_payload_length(&head);
            let [_, _, _, kind, flags, stream @ ..] = head;

            // An empty DATA frame without flags has no meaning, and counts against a limit of h2.
            if kind == DATA_FRAME_TYPE && flags == 0 && self.left == 0 {
                offsets.read += FRAME_HEADER_BYTES;
                continue;
            }

            // A frame that cannot be merged closes the open one, so that bytes keep their order.
            let is_whole = self.left <= unread - FRAME_HEADER_BYTES;
            let is_small = is_whole && (1..=MERGEABLE_FRAME_BYTES_MAX).contains(&self.left);
            if kind != DATA_FRAME_TYPE || flags & PADDED_FLAG != 0 || !is_small {
                move_bytes_down(bytes, &mut offsets, FRAME_HEADER_BYTES);
                open = None;
                continue;
            }

            // A frame that joins the open one loses its header. The next round moves the payload.
            let has_room = |open: &MergeTargetFrame| {
                open.stream == stream && open.length + self.left <= MERGED_FRAME_BYTES_MAX
            };
            let mut merged = match open.take().filter(has_room) {
                Some(open) => {
                    offsets.read += FRAME_HEADER_BYTES;
                    // The merged frame ends the stream if the joining frame does.
                    bytes[open.at + FLAGS_OFFSET] |= flags;
                    open
                }
                None => {
                    let at = offsets.write;
                    move_bytes_down(bytes, &mut offsets, FRAME_HEADER_BYTES);
                    MergeTargetFrame { at, length: 0, stream }
                }
            };

            merged.length += self.left;
            // The first three bytes of a frame's header are its length.
            let [.., high, middle, low] = merged.length.to_be_bytes();
            bytes[merged.at..merged.at + 3].copy_from_slice(&[high, middle, low]);
            open = if flags & END_STREAM_FLAG == 0 { Some(merged) } else { None };
        }
        offsets.write
    }

    /// Skips the HTTP/2 preface; returns how many of `bytes` belong to it.
    fn skip_preface(&mut self, bytes: &[u8]) -> usize {
        let expected = &HTTP2_PREFACE[self.preface_bytes..];
        let count = expected.len().min(bytes.len());
        self.is_other |= bytes[..count] != expected[..count];
        if !self.is_other {
            self.preface_bytes += count;
        }
        count
    }
}

/// The positions at which a buffer is read and written while its frames are merged in place.
struct Offsets {
    read: usize,
    write: usize,
}

/// Moves `count` bytes from the read offset to the write offset, and advances both.
fn move_bytes_down(bytes: &mut [u8], offsets: &mut Offsets, count: usize) {
    if offsets.read != offsets.write {
        bytes.copy_within(offsets.read..offsets.read + count, offsets.write);
    }
    offsets.read += count;
    offsets.write += count;
}

impl Filter for FrameMerger {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            // The bytes of earlier reads use up the task's budget, so that other tasks get to run.
            while self.uncharged >= BYTES_PER_COOP_UNIT {
                ready!(coop::poll_proceed(cx)).made_progress();
                self.uncharged -= BYTES_PER_COOP_UNIT;
            }

            let begin = buffer.filled().len();
            ready!(Pin::new(&mut *io).poll_read(cx, buffer))?;
            let bytes = &mut buffer.filled_mut()[begin..];
            let received = bytes.len();
            let left = self.frames.merge_data_frames(bytes);
            self.uncharged += received;
            buffer.set_filled(begin + left);

            // A read without bytes means the end of the connection.
            if left > 0 || received == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::net::filter::Filtered;

    const HEADERS: u8 = 1;
    const PING: u8 = 6;

    /// Type, flags, stream and payload.
    type Frame = (u8, u8, u8, Vec<u8>);
    /// A stream, its data, and whether it has ended.
    type StreamData = (u8, Vec<u8>, bool);

    fn encode(frames: &[Frame]) -> Vec<u8> {
        let mut bytes = HTTP2_PREFACE.to_vec();
        for (kind, flags, stream, payload) in frames {
            let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
            bytes.extend_from_slice(&length[1..]);
            bytes.extend_from_slice(&[*kind, *flags, 0, 0, 0, *stream]);
            bytes.extend_from_slice(payload);
        }
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Vec<Frame> {
        bytes = bytes.strip_prefix(HTTP2_PREFACE).unwrap();
        let mut frames = Vec::new();
        while let Some((head, rest)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() {
            let (payload, rest) = rest.split_at(frame_payload_length(head));
            frames.push((head[3], head[4], head[8], payload.to_vec()));
            bytes = rest;
        }
        assert!(bytes.is_empty());
        frames
    }

    /// Merges bytes that are received in chunks of this size.
    fn merged(bytes: &[u8], chunk_bytes: usize) -> Vec<u8> {
        let mut frames = FrameParser::default();
        let mut out = Vec::new();
        for chunk in bytes.chunks(chunk_bytes) {
            let mut chunk = chunk.to_vec();
            let left = frames.merge_data_frames(&mut chunk);
            out.extend_from_slice(&chunk[..left]);
        }
        out
    }

    /// The data of each stream, whether it has ended, and all other frames in order.
    fn meaning(frames: &[Frame]) -> (Vec<StreamData>, Vec<Frame>) {
        let mut streams: Vec<StreamData> = Vec::new();
        for (_, flags, stream, payload) in frames.iter().filter(|frame| frame.0 == DATA_FRAME_TYPE)
        {
            let is_end = flags & END_STREAM_FLAG != 0;
            match streams.iter_mut().find(|known| known.0 == *stream) {
                Some(known) => {
                    assert!(!known.2, "nothing follows the end");
                    known.1.extend_from_slice(payload);
                    known.2 = is_end;
                }
                None => streams.push((*stream, payload.clone(), is_end)),
            }
        }
        (streams, frames.iter().filter(|frame| frame.0 != DATA_FRAME_TYPE).cloned().collect())
    }

    #[test]
    fn a_burst_of_one_stream_becomes_a_few_frames() {
        let burst: Vec<Frame> =
            (0..=255).map(|number| (DATA_FRAME_TYPE, 0, 1, vec![number; 17])).collect();
        let bytes = encode(&burst);
        let frames = decode(&merged(&bytes, bytes.len()));
        assert_eq!(frames.len(), 1);
        assert_eq!(meaning(&frames), meaning(&burst));
        assert!(decode(&merged(&bytes, 1000)).len() <= 2 * bytes.len().div_ceil(1000));
        let many: Vec<Frame> = (0..10).flat_map(|_| burst.clone()).collect();
        let many = encode(&many);
        let longest = decode(&merged(&many, many.len())).iter().map(|frame| frame.3.len()).max();
        assert!(longest.unwrap() <= MERGED_FRAME_BYTES_MAX);
    }

    #[test]
    fn merging_keeps_the_data_of_each_stream() {
        let frames = [
            (4, 0, 0, vec![0; 6]),
            (HEADERS, 4, 1, vec![7; 30]),
            (DATA_FRAME_TYPE, 0, 1, b"one".to_vec()),
            (DATA_FRAME_TYPE, 0, 1, b"two".to_vec()),
            (PING, 0, 0, vec![1; 8]),
            (DATA_FRAME_TYPE, 0, 1, b"three".to_vec()),
            (HEADERS, 4, 3, vec![8; 3]),
            (DATA_FRAME_TYPE, 0, 3, b"other".to_vec()),
            (DATA_FRAME_TYPE, 0, 1, b"four".to_vec()),
            (DATA_FRAME_TYPE, 0, 1, vec![]),
            (DATA_FRAME_TYPE, 0, 1, vec![9; MERGEABLE_FRAME_BYTES_MAX + 1]),
            (DATA_FRAME_TYPE, 0, 1, b"five".to_vec()),
            (DATA_FRAME_TYPE, END_STREAM_FLAG, 1, b"six".to_vec()),
            (DATA_FRAME_TYPE, 0, 3, b"more".to_vec()),
            (DATA_FRAME_TYPE, END_STREAM_FLAG, 3, vec![]),
        ];
        let bytes = encode(&frames);
        for chunk_bytes in (1..200).chain([bytes.len()]) {
            let out = decode(&merged(&bytes, chunk_bytes));
            assert_eq!(meaning(&out), meaning(&frames), "{chunk_bytes}");
        }
        assert_eq!(decode(&merged(&bytes, bytes.len())).len(), frames.len() - 3);
        let padded = encode(&[
            (DATA_FRAME_TYPE, 0, 1, vec![1]),
            (DATA_FRAME_TYPE, PADDED_FLAG, 1, vec![1, 5, 0]),
        ]);
        assert_eq!(merged(&padded, padded.len()), padded);
    }

    #[tokio::test]
    async fn a_read_of_only_empty_frames_is_not_the_end_of_the_connection() {
        let empty = encode(&vec![(DATA_FRAME_TYPE, 0, 1, vec![]); 3]);
        let last = encode(&[(DATA_FRAME_TYPE, END_STREAM_FLAG, 1, vec![])]);
        let empty = &empty[HTTP2_PREFACE.len()..];
        let end = &last[HTTP2_PREFACE.len()..];
        let io = HTTP2_PREFACE.chain(empty).chain(end);
        let mut read = Vec::new();
        Filtered { io, filter: FrameMerger::default() }.read_to_end(&mut read).await.unwrap();
        assert_eq!(read, last);
    }

    #[test]
    fn other_protocols_are_not_changed() {
        let other = [
            b"PRI * HTTP/1.1\r\n\r\n".to_vec(),
            encode(&[(DATA_FRAME_TYPE, 0, 1, vec![1])]).repeat(3),
        ];
        let other = other.concat();
        for chunk_bytes in [1, 7, other.len()] {
            assert_eq!(merged(&other, chunk_bytes), other);
        }
    }
}
