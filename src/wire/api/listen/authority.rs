//! [`AuthorityRewriter`]: accepts HTTP/2 requests whose `:authority` is not valid, which
//! etcd accepts and h2 refuses.
//!
//! Two clients depend on it: etcd's client 3.5.0 sends
//! `#initially=[http://127.0.0.1:2379]`, and gRPC's C core sends the path of a Unix socket.
//! An invalid `:authority` is replaced by a valid one, which the server never reads. All
//! requests of a connection have the same `:authority`, so if that of the first request is
//! valid, the others are not checked.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use http::uri;
use tokio::io::{AsyncRead, ReadBuf};

use crate::api::listen::hpack;
use crate::net::filter::Filter;

/// The HTTP/2 preface.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of an HTTP/2 frame header, in bytes: length, type, flags and stream ID.
pub(crate) const FRAME_HEADER_BYTES: usize = 9;
/// The frame type HEADERS, which begins a request, and its flags.
pub(super) const HEADERS_FRAME_TYPE: u8 = 1;
const PADDED_FLAG: u8 = 0x8;
const PRIORITY_FLAG: u8 = 0x20;
const PRIORITY_FIELD_BYTES: usize = 5;
/// The maximum payload of a frame, in bytes; h2 refuses larger frames.
const FRAME_PAYLOAD_BYTES_MAX: usize = 16_384;
/// The number of bytes that are read at a time while frames are being checked.
const READ_CHUNK_BYTES: usize = 4096;

/// A connection filter that replaces invalid `:authority` values in HTTP/2 requests.
pub(crate) struct AuthorityRewriter {
    /// `None` once the first request had a valid `:authority`.
    checker: Option<Box<FrameChecker>>,
}

impl Default for AuthorityRewriter {
    fn default() -> AuthorityRewriter {
        AuthorityRewriter { checker: Some(Box::default()) }
    }
}

/// Checks the `:authority` of received HTTP/2 frames, and replaces an invalid value.
#[derive(Default)]
struct FrameChecker {
    /// Received bytes of a frame that is not complete.
    received: BytesMut,
    /// Checked bytes that are ready for h2 to read.
    ready: BytesMut,
    /// How many of the next bytes need no check.
    unchecked: usize,
    has_preface: bool,
    /// Whether the first `:authority` was invalid, so that all later ones are checked too.
    replaces: bool,
    /// Whether checking has ended, so that further bytes pass unchanged.
    is_done: bool,
}

impl FrameChecker {
    fn push_received(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
        while !self.is_done && self.check_next_frame() {}
        if self.is_done {
            self.stop_checking();
        }
    }

    /// Ends the checks.
    fn stop_checking(&mut self) {
        self.is_done = true;
        let rest = self.received.split();
        self.ready.extend_from_slice(&rest);
    }

    fn forward_unchanged(&mut self, bytes: usize) {
        let passed = self.received.split_to(bytes);
        self.ready.extend_from_slice(&passed);
    }

    /// Processes the preface or the next frame; returns whether the received bytes may hold another
    /// frame.
    fn check_next_frame(&mut self) -> bool {
        if !self.has_preface {
            return self.skip_preface();
        }

        // The rest of a frame that needs no check passes as it arrives.
        if self.unchecked > 0 {
            let bytes = self.unchecked.min(self.received.len());
            self.unchecked -= bytes;
            self.forward_unchanged(bytes);
            return self.unchecked == 0;
        }

        let Some(head) = self.received.first_chunk::<FRAME_HEADER_BYTES>() else { return false };
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let frame_type = head[3];
        // Only HEADERS frames are checked, and h2 refuses an oversized one itself.
        if frame_type != HEADERS_FRAME_TYPE || length > FRAME_PAYLOAD_BYTES_MAX {
            self.unchecked = FRAME_HEADER_BYTES + length;
            return true;
        }
        if self.received.len() < FRAME_HEADER_BYTES + length {
            return false;
        }

        match with_valid_authority(&self.received[..FRAME_HEADER_BYTES + length]) {
            Some(frame) => {
                self.replaces = true;
                self.received.advance(FRAME_HEADER_BYTES + length);
                self.ready.extend_from_slice(&frame);
            }
            None => {
                // If the first request needs no change, the later ones are not checked.
                self.is_done = !self.replaces;
                self.forward_unchanged(FRAME_HEADER_BYTES + length);
            }
        }
        true
    }

    fn skip_preface(&mut self) -> bool {
        let bytes = HTTP2_PREFACE.len().min(self.received.len());
        self.is_done = self.received[..bytes] != HTTP2_PREFACE[..bytes];
        self.has_preface = !self.is_done && bytes == HTTP2_PREFACE.len();
        if self.has_preface {
            self.forward_unchanged(bytes);
        }
        self.has_preface
    }
}

/// Returns a HEADERS frame with its invalid `:authority` replaced; `None` if it needs no change.
fn with_valid_authority(frame: &[u8]) -> Option<Vec<u8>> {
    // The header block lies between the optional fields of the frame and its padding.
    let flags = frame[4];
    let mut begin = FRAME_HEADER_BYTES;
    let mut end = frame.len();
    // The first byte of the payload is then the length of the padding.
    if flags & PADDED_FLAG != 0 {
        end = end.checked_sub(usize::from(*frame.get(FRAME_HEADER_BYTES)?))?;
        begin += 1;
    }
    if flags & PRIORITY_FLAG != 0 {
        begin += PRIORITY_FIELD_BYTES;
    }
    let block = frame.get(begin..end)?;

    let authority = hpack::find_authority(block)?;
    print_authority(&authority.text);
    if uri::Authority::try_from(&authority.text[..]).is_ok() {
        return None;
    }

    // The new block may have another length, which is the first three bytes of the frame.
    let block = authority.replace_in_block(block);
    let length = frame.len() - FRAME_HEADER_BYTES - (end - begin) + block.len();
    let length = u32::try_from(length).ok()?;
    let mut replaced = length.to_be_bytes()[1..].to_vec();
    replaced.extend_from_slice(&frame[3..begin]);
    replaced.extend_from_slice(&block);
    replaced.extend_from_slice(&frame[end..]);
    Some(replaced)
}

/// Writes a request's `:authority` to standard error if `GODEBUG` has `http2debug=2`, as Go's
/// servers do. etcd's own tests look for this line.
fn print_authority(authority: &[u8]) {
    static IS_ON: LazyLock<bool> = LazyLock::new(|| {
        let options = std::env::var("GODEBUG").unwrap_or_default();
        options.split(',').any(|option| option == "http2debug=2")
    });
    if *IS_ON {
        let text = String::from_utf8_lossy(authority);
        let line = format!("http2: decoded hpack field header field \":authority\" = {text:?}\n");
        io::stderr().write_all(line.as_bytes()).ok();
    }
}

impl Filter for AuthorityRewriter {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while let Some(checker) = &mut self.checker {
            if !checker.ready.is_empty() {
                let bytes = checker.ready.len().min(buffer.remaining());
                buffer.put_slice(&checker.ready.split_to(bytes));
                return Poll::Ready(Ok(()));
            }
            if checker.is_done {
                self.checker = None;
                break;
            }

            let mut chunk = [0; READ_CHUNK_BYTES];
            let mut read = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut *io).poll_read(cx, &mut read))?;
            match read.filled() {
                // The connection has ended, so an incomplete frame passes unchanged.
                [] => checker.stop_checking(),
                bytes => checker.push_received(bytes),
            }
        }
        Pin::new(io).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn named(name: &[u8]) -> Vec<u8> {
        [&[0x83, 0x41, u8::try_from(name.len()).unwrap()], name, &[0x86]].concat()
    }

    /// Checks bytes that are received in chunks of this size.
    fn checked(bytes: &[u8], chunk_bytes: usize) -> (Vec<u8>, FrameChecker) {
        let mut checker = FrameChecker::default();
        for chunk in bytes.chunks(chunk_bytes) {
            checker.push_received(chunk);
        }
        (checker.ready.split().to_vec(), checker)
    }

    #[test]
    fn only_invalid_authorities_are_replaced() {
        let settings = frame(4, 0, &[0; 6]);
        let data = frame(0, 1, b"PRI and what else a body says");
        let padded = |name: &[u8]| {
            let block = [&[3, 0, 0, 0, 0, 9][..], &named(name), b"pad"].concat();
            frame(HEADERS_FRAME_TYPE, PADDED_FLAG | PRIORITY_FLAG | 4, &block)
        };
        let sent = |name: &[u8], other: &[u8]| {
            let first = frame(HEADERS_FRAME_TYPE, 4, &named(name));
            let again = frame(HEADERS_FRAME_TYPE, 4, &[0x83, 0xbe]);
            [HTTP2_PREFACE, &settings, &first, &data, &again, &padded(other), &data].concat()
        };
        let bad = b"#initially=[http://127.0.0.1:2379]";
        let other = b"%2Ftmp%2Fkat";
        for chunk_bytes in [1, 2, 7, 10_000] {
            let (out, checker) = checked(&sent(bad, other), chunk_bytes);
            assert_eq!(out, sent(&[b'a'; 34], &[b'a'; 12]), "{chunk_bytes}");
            assert!(!checker.is_done);
            // After a valid `:authority`, later ones are not checked.
            let (out, checker) = checked(&sent(b"127.0.0.1:2379", other), chunk_bytes);
            assert_eq!(out, sent(b"127.0.0.1:2379", other), "{chunk_bytes}");
            assert!(checker.is_done);
        }
    }

    #[test]
    fn other_bytes_are_not_changed() {
        for other in [
            &b"POST / HTTP/1.1\r\n\r\n"[..],
            b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n",
            &[HTTP2_PREFACE, &frame(HEADERS_FRAME_TYPE, PADDED_FLAG | 4, &[200, 0x41, 1, b'#'])]
                .concat(),
            &[HTTP2_PREFACE, &frame(HEADERS_FRAME_TYPE, PADDED_FLAG | 4, &[])].concat(),
            &[HTTP2_PREFACE, &frame(HEADERS_FRAME_TYPE, 4, &[0x41, 99, b'#'])].concat(),
            &[HTTP2_PREFACE, &frame(HEADERS_FRAME_TYPE, 4, &[0; FRAME_PAYLOAD_BYTES_MAX + 1])]
                .concat(),
        ] {
            for chunk_bytes in [1, 5, 100_000] {
                assert_eq!(checked(other, chunk_bytes).0, other, "{chunk_bytes}");
            }
        }
        // The end of a connection within the preface is passed on.
        let (out, mut checker) = checked(&HTTP2_PREFACE[..5], 5);
        assert!(out.is_empty());
        checker.stop_checking();
        assert_eq!(checker.ready, HTTP2_PREFACE[..5]);
    }
}
