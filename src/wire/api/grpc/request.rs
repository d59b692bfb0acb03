//! Reads the messages of gRPC requests from their HTTP/2 bodies. A message has a prefix of
//! five bytes: whether it is compressed, and its length.
//!
//! A unary call is served as soon as its message is complete. The rest of the body is not
//! read, because a client could send it for ever.

use std::future::poll_fn;
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame};
use prost::Message;
use tonic::Status;

use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::inbound::{self, InboundBody};
use crate::api::memory::chunks::GRPC_PREFIX_BYTES;
use crate::api::memory::intake::{
    RequestLimiter, RequestMemory, StreamMemory, stream_window_bytes,
};
use crate::api::methods::StreamingKind;
use crate::api::services::txn_size;
use crate::api::status;

/// The maximum bytes that are allocated for a message before its data has arrived.
const PREALLOCATED_BYTES_MAX: usize = 64 << 10;

/// The size, in bytes, from which a message that has arrived in one chunk is not copied.
const UNCOPIED_BYTES_MIN: usize = 1 << 10;

/// The largest factor by which a gzip message can grow when it is decompressed.
const GZIP_RATIO_MAX: usize = 1032;
/// The memory, in bytes, of the buffer and state of a call that tonic serves.
const TONIC_CALL_OVERHEAD_BYTES: usize = 8 << 10;

/// Decodes a protobuf message.
pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message)
        .map_err(|error| status::malformed_message_error(&error.to_string(), StreamingKind::Unary))
}

/// Reads the first gRPC message of a body. With a memory limiter (`intake`), also returns the
/// message's memory reservation. A compressed message is refused: tonic serves such calls.
pub(crate) async fn read_first_message(
    mut body: InboundBody,
    bytes_max: usize,
    intake: Option<&Arc<RequestLimiter>>,
) -> Result<(Bytes, Option<RequestMemory>), Status> {
    let mut reader = MessageReader::new(bytes_max);
    if let Some(chunk) = next_chunk(&mut body).await? {
        // A longer message is not copied. It keeps h2's read buffer of 8 to 32 KiB alive instead,
        // which a memory limit does not count.
        if intake.is_none() && is_whole_message(&chunk, UNCOPIED_BYTES_MIN..=bytes_max) {
            return Ok((chunk.slice(GRPC_PREFIX_BYTES..), None));
        }
        reader.push_chunk(chunk)?;
    }

    // Under a memory limit, only the length is read at first: the rest may have to wait for memory.
    let until = if intake.is_some() { MessageReader::has_length } else { MessageReader::is_done };
    reader.read_until(&mut body, until).await?;

    let held = match intake {
        // The message has arrived with its prefix, so a wait would save no memory.
        Some(intake) if reader.is_done() => {
            Some(intake.reserve_or_refuse(reader.message_length())?)
        }
        // Boxed, so that small calls do not carry its state.
        Some(intake) if reader.has_length() => {
            Some(Box::pin(reader.read_with_reservation(&mut body, intake)).await?)
        }
        // There is no memory limit, or the body has ended within the prefix.
        _ => None,
    };
    Ok((reader.into_message()?, held))
}

/// Waits for the next bytes of a body; `None` at its end.
async fn next_chunk(body: &mut InboundBody) -> Result<Option<Bytes>, Status> {
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        let frame = frame.map_err(|error| {
            inbound::downcast_to_status(error)
                .unwrap_or_else(|error| Status::cancelled(error.to_string()))
        })?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Whether a chunk is exactly one uncompressed message, with a size in `sizes`.
fn is_whole_message(chunk: &[u8], sizes: RangeInclusive<usize>) -> bool {
    let Some((&[flag, length @ ..], message)) = chunk.split_first_chunk::<GRPC_PREFIX_BYTES>()
    else {
        return false;
    };
    flag == 0
        && u32::from_be_bytes(length) as usize == message.len()
        && sizes.contains(&message.len())
}

/// Assembles one gRPC message from the chunks in which it arrives.
pub(crate) struct MessageReader {
    bytes_max: usize,
    prefix: [u8; GRPC_PREFIX_BYTES],
    /// Bytes of the prefix that have arrived.
    prefix_len: usize,
    message: BytesMut,
    /// The limiter that counts the message while it arrives, for a call that cannot pause.
    intake: Option<Arc<RequestLimiter>>,
    held: Option<RequestMemory>,
    stalled: Option<BoxFuture<'static, Status>>,
}

impl MessageReader {
    /// Creates a reader for a message of at most `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> MessageReader {
        MessageReader {
            bytes_max,
            prefix: [0; GRPC_PREFIX_BYTES],
            prefix_len: 0,
            message: BytesMut::new(),
            intake: None,
            held: None,
            stalled: None,
        }
    }

    /// Reads until a condition holds, or the body ends.
    async fn read_until(
        &mut self,
        body: &mut InboundBody,
        until: fn(&Self) -> bool,
    ) -> Result<(), Status> {
        while !until(self)
            && let Some(chunk) = next_chunk(body).await?
        {
            self.push_chunk(chunk)?;
        }
        Ok(())
    }

    async fn read_with_reservation(
        &mut self,
        body: &mut InboundBody,
        intake: &Arc<RequestLimiter>,
    ) -> Result<RequestMemory, Status> {
        let held = intake.reserve_or_wait(self.message_length()).await?;
        intake.read_with_stall_timeout(self.read_until(body, MessageReader::is_done)).await?;
        Ok(held)
    }

    /// Polls the stall timeout of a message whose memory is counted while it arrives. `Ready` holds
    /// the error for the client.
    fn poll_stall_timeout(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let (Some(intake), Some(_)) = (&self.intake, &self.held) else { return Poll::Pending };
        self.stalled
            .get_or_insert_with(|| Arc::clone(intake).await_stall_error().boxed())
            .poll_unpin(cx)
    }

    fn has_length(&self) -> bool {
        self.prefix_len == GRPC_PREFIX_BYTES
    }

    /// Appends the next chunk of the body. Fails if the message is too large, or memory is short.
    pub(crate) fn push_chunk(&mut self, mut data: Bytes) -> Result<(), Status> {
        if self.prefix_len < GRPC_PREFIX_BYTES {
            let count = data.len().min(GRPC_PREFIX_BYTES - self.prefix_len);
            data.copy_to_slice(&mut self.prefix[self.prefix_len..self.prefix_len + count]);
            self.prefix_len += count;
            if self.prefix_len < GRPC_PREFIX_BYTES {
                return Ok(());
            }

            // The length is only the client's claim, so it is checked before anything is allocated.
            if self.message_length() > self.bytes_max {
                return Err(status::message_too_large(self.message_length(), self.bytes_max));
            }
            // A reader has a limiter only if its call cannot pause to wait for memory.
            if let Some(intake) = &self.intake {
                self.held = Some(intake.reserve_or_refuse(self.message_length())?);
            }
            self.message.reserve(self.message_length().min(PREALLOCATED_BYTES_MAX));
        }

        // Bytes after the first message are ignored.
        data.truncate(self.message_length() - self.message.len());
        if self.message.len() + data.len() > self.message.capacity() {
            // In few steps, because each copies the message.
            let total = (16 * self.message.len()).min(self.message_length());
            let mut larger = BytesMut::with_capacity(total.max(self.message.len() + data.len()));
            larger.extend_from_slice(&self.message);
            self.message = larger;
        }

        self.message.extend_from_slice(&data);
        debug_assert!(self.message.len() <= self.message_length());
        Ok(())
    }

    /// Whether the whole message has arrived.
    pub(crate) fn is_done(&self) -> bool {
        self.prefix_len == GRPC_PREFIX_BYTES && self.message.len() == self.message_length()
    }

    /// Returns the message, if it is complete and not compressed.
    pub(crate) fn into_message(self) -> Result<Bytes, Status> {
        self.check_framing()?;
        if self.prefix[0] == 1 {
            return Err(Status::internal(status::MISSING_ENCODING_ERROR));
        }
        Ok(self.message.freeze())
    }

    fn check_framing(&self) -> Result<(), Status> {
        if self.prefix_len < GRPC_PREFIX_BYTES {
            return Err(Status::unknown("EOF"));
        }
        if self.message.len() < self.message_length() {
            return Err(Status::unknown("unexpected EOF"));
        }
        status::check_payload_format(self.prefix[0])
    }

    fn message_length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX)
    }
}

/// The body of a request as a tonic service reads it.
pub(crate) struct RequestBody {
    body: InboundBody,
    form: BodyKind,
    counter: ByteCounter,
    /// The memory reservation of the call's single message. The dispatcher keeps it until the call
    /// ends.
    pub(crate) held: Arc<OnceLock<RequestMemory>>,
}

/// The kind of messages that a request body carries, with the state for reading them.
enum BodyKind {
    /// One message; `None` once tonic has read it.
    One(Option<MessageReader>),
    /// A txn, and the maximum number of operations in each of its lists. The operations are counted
    /// first, because decoding could use a hundred times the message's size.
    Txn(Option<MessageReader>, usize),
    /// A stream of messages, with its memory reservation and the maximum message size in bytes.
    /// tonic keeps a buffer as large as the longest message.
    Stream(StreamMemory, usize),
}

impl RequestBody {
    /// Wraps the body of a call whose messages may have up to `bytes_max` bytes.
    pub(crate) fn new(
        body: InboundBody,
        kind: StreamingKind,
        bytes_max: usize,
        counter: ByteCounter,
    ) -> RequestBody {
        let form = match kind {
            StreamingKind::Unary | StreamingKind::ServerStream => {
                BodyKind::One(Some(MessageReader::new(bytes_max)))
            }
            StreamingKind::BidiStream => BodyKind::Stream(StreamMemory::default(), bytes_max),
        };
        RequestBody { body, form, counter, held: Arc::default() }
    }

    /// Makes the body count the memory of its messages in the connection's limiter, `intake`, which
    /// is `None` without a memory limit.
    pub(crate) fn with_memory_limiter(
        mut self,
        intake: Option<Arc<RequestLimiter>>,
    ) -> RequestBody {
        match &mut self.form {
            BodyKind::One(Some(reader)) => reader.intake = intake,
            BodyKind::Stream(kept, _) => {
                *kept = StreamMemory::new(intake.as_ref());
                if let Some(intake) = &intake {
                    self.body = self.body.with_read_ahead(intake);
                }
            }
            BodyKind::One(None) | BodyKind::Txn(..) => {}
        }
        self
    }

    /// Marks a unary body as a txn, whose lists are checked against `ops_max` before decoding.
    pub(crate) fn with_txn_ops_limit(self, ops_max: usize) -> RequestBody {
        let form = match self.form {
            BodyKind::One(reader) => BodyKind::Txn(reader, ops_max),
            other => other,
        };
        RequestBody { form, ..self }
    }
}

/// Polls the next data chunk of a body, and skips trailers.
fn poll_data(body: &mut InboundBody, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
    loop {
        let frame = match std::task::ready!(Pin::new(&mut *body).poll_frame(cx)) {
            None => return Poll::Ready(None),
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error)))),
        };
        // Trailers of a request have no meaning.
        if let Ok(data) = frame.into_data() {
            return Poll::Ready(Some(Ok(data)));
        }
    }
}

/// Polls for the single request message of a call, and returns it with its gRPC prefix. With
/// `ops_max`, the message is a txn whose lists are checked against that limit. `held` receives the
/// memory reservation.
fn poll_message(
    body: &mut InboundBody,
    reader: &mut Option<MessageReader>,
    ops_max: Option<usize>,
    held: &OnceLock<RequestMemory>,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, Status>>> {
    // `reader` is `None` once the message, or an error, has been returned.
    let Some(reading) = reader else { return Poll::Ready(None) };

    while !reading.is_done() {
        let taken = match poll_data(body, cx) {
            Poll::Ready(None) => break,
            Poll::Ready(Some(data)) => data.and_then(|data| reading.push_chunk(data)),
            // The call stays pending, unless its client stalls while memory is short.
            Poll::Pending => Err(std::task::ready!(reading.poll_stall_timeout(cx))),
        };
        if let Err(status) = taken {
            *reader = None;
            return Poll::Ready(Some(Err(status)));
        }
    }

    let Some(reading) = reader.take() else { return Poll::Ready(None) };
    Poll::Ready(Some(finish_message(reading, ops_max, held)))
}

/// Checks the message that `reader` has assembled, and returns it with its gRPC prefix. `ops_max`
/// and `held` are those of [`poll_message`].
fn finish_message(
    reader: MessageReader,
    ops_max: Option<usize>,
    held: &OnceLock<RequestMemory>,
) -> Result<Bytes, Status> {
    reader.check_framing()?;
    let MessageReader { prefix, message, bytes_max, intake, held: arriving, .. } = reader;

    // tonic decompresses the message again. This copy serves only to count operations and memory.
    let is_compressed = prefix[0] == 1;
    let mut unpacked = Vec::new();
    if is_compressed && (ops_max.is_some() || intake.is_some()) {
        // The error of a malformed message comes from tonic.
        GzDecoder::new(&message[..]).take(bytes_max as u64).read_to_end(&mut unpacked).ok();
    }
    let plain = if is_compressed { &unpacked[..] } else { &message[..] };

    let decoded_bytes = match ops_max {
        Some(ops_max) => txn_size::check_encoded_txn(plain, ops_max)?,
        None => 0,
    };
    if let Some(intake) = intake {
        // The new reservation includes the message, which must not count twice.
        drop(arriving);
        let bytes = TONIC_CALL_OVERHEAD_BYTES + plain.len() + decoded_bytes;
        held.set(intake.reserve_or_refuse(bytes)?).ok();
    }

    Ok([&prefix[..], &message[..]].concat().into())
}

/// Changes a refusal for lack of memory to `Unavailable`, on which clients reopen their stream.
fn into_retryable(status: Status) -> Status {
    let is_refusal = status.message() == status::TOO_MANY_REQUESTS.text();
    if is_refusal { Status::unavailable(status.message()) } else { status }
}

/// Returns the extra memory, in bytes, of a stream whose longest request has `longest` bytes.
/// tonic's buffer doubles when it grows, and a few long messages fill the HTTP/2 flow-control
/// window.
fn stream_buffer_bytes(longest: usize) -> usize {
    if longest <= TONIC_CALL_OVERHEAD_BYTES {
        0
    } else {
        2 * longest + stream_window_bytes() as usize
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let RequestBody { body, form, counter, held } = self.get_mut();
        let polled = match form {
            BodyKind::One(reader) => poll_message(body, reader, None, held, cx),
            BodyKind::Txn(reader, max) => poll_message(body, reader, Some(*max), held, cx),
            BodyKind::Stream(..) => poll_data(body, cx).map_err(into_retryable),
        };

        if let Poll::Ready(Some(Ok(chunk))) = &polled {
            counter.count(chunk);

            // tonic refuses a message that is too long.
            if let BodyKind::Stream(kept, max) = form
                && counter.longest as usize <= *max
            {
                // The decompressed size is unknown here, so the reservation assumes the highest
                // ratio.
                let ratio = if counter.has_compressed { GZIP_RATIO_MAX } else { 0 };
                let longest = counter.longest as usize;
                let unpacked =
                    (longest * ratio).min(2 * *max).saturating_sub(TONIC_CALL_OVERHEAD_BYTES);
                kept.grow_to(stream_buffer_bytes(longest) + unpacked)?;
            }
        }
        polled.map_ok(Frame::data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pieces: &[&[u8]]) -> Result<Bytes, String> {
        let mut reader = MessageReader::new(8);
        let text = |status: Status| status.message().to_owned();
        for piece in pieces {
            reader.push_chunk(Bytes::copy_from_slice(piece)).map_err(text)?;
        }
        reader.into_message().map_err(text)
    }

    #[test]
    fn only_one_whole_plain_message_is_taken_without_a_copy() {
        assert!(is_whole_message(b"\0\0\0\0\x05hello", 5..=5));
        assert!(!is_whole_message(b"\0\0\0\0\x05hello", 0..=4));
        assert!(!is_whole_message(b"\x01\0\0\0\x05hello", 0..=9));
        assert!(!is_whole_message(b"\0\0\0\0\x06hello", 0..=9));
        assert!(!is_whole_message(b"\0\0\0\0\x04hello", 0..=9));
        assert!(!is_whole_message(b"\0\0\0\0", 0..=9));
    }

    #[test]
    fn a_message_is_read_from_pieces_of_any_size() {
        let whole = b"\0\0\0\0\x05hello";
        for cut in 0..=whole.len() {
            let (first, second) = whole.split_at(cut);
            assert_eq!(read(&[first, second]).unwrap(), "hello", "{cut}");
        }
        let bytes: Vec<_> = whole.chunks(1).collect();
        assert_eq!(read(&bytes).unwrap(), "hello");
        assert_eq!(read(&[b"\0\0\0\0\0"]).unwrap(), "");
        assert_eq!(read(&[whole, whole]).unwrap(), "hello");
    }

    #[test]
    fn malformed_messages_are_refused() {
        assert_eq!(read(&[]).unwrap_err(), "EOF");
        assert_eq!(read(&[b"\0\0\0"]).unwrap_err(), "EOF");
        assert_eq!(read(&[b"\0\0\0\0\x02a"]).unwrap_err(), "unexpected EOF");
        let unknown = read(&[b"\x02\0\0\0\x01a"]).unwrap_err();
        assert_eq!(unknown, "grpc: received unexpected payload format 2");
        let flagged = read(&[b"\x01\0\0\0\x01a"]).unwrap_err();
        assert_eq!(flagged, "grpc: compressed flag set with identity or empty encoding");
        let large = read(&[b"\0\0\0\0\x09"]).unwrap_err();
        assert_eq!(large, "grpc: received message larger than max (9 vs. 8)");
    }
}
