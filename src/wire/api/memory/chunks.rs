//! Encodes responses as gRPC messages, with their prefix. Large ranges are encoded chunk by
//! chunk, so that their values are not in memory twice.

use std::io::Write as _;

use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use tonic::Status;

use kat_core::budget;
use kat_proto::etcdserverpb::RangeResponse;
use kat_proto::mvccpb::KeyValue;

/// The prefix of every message: whether it is compressed, and its length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The largest message that etcd sends.
const SENT_BYTES_MAX: u32 = i32::MAX.cast_unsigned();

/// The size of the pieces of a large range.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// Under a memory limit, a connection gets chunks of one HTTP/2 frame, and buffers one for each
/// stream. A stream whose client does not read then holds three.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;

/// Takes the next chunk for the connection. A part is copied, so that a client that stops reading
/// does not keep the whole in memory.
pub(crate) fn take_chunk(bytes: &mut Bytes) -> Bytes {
    let max = budget::limit().map_or(PIECE_BYTES, |_| CHUNK_BYTES);
    Bytes::copy_from_slice(&bytes.split_to(bytes.len().min(max)))
}

/// Encodes a message, with gzip or without.
pub(crate) fn encode(message: &impl Message, is_compressed: bool) -> Result<Bytes, Status> {
    let bytes = message.encoded_len();
    let mut plain = begin(bytes, bytes)?;
    message.encode_raw(&mut plain);
    if !is_compressed {
        return Ok(plain.freeze());
    }
    let mut gzip = GzEncoder::new(vec![1; PREFIX_BYTES], Compression::default());
    let mut packed = gzip.write_all(&plain[PREFIX_BYTES..]).and_then(|()| gzip.finish())?;
    let prefix = begin(packed.len() - PREFIX_BYTES, 0)?;
    packed[1..PREFIX_BYTES].copy_from_slice(&prefix[1..]);
    Ok(packed.into())
}

/// A buffer that begins with the prefix of a message of this size.
pub(crate) fn begin(bytes: usize, capacity: usize) -> Result<BytesMut, Status> {
    let length = u32::try_from(bytes).ok().filter(|length| *length <= SENT_BYTES_MAX);
    let Some(length) = length else {
        return Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({bytes} vs. {SENT_BYTES_MAX})"
        )));
    };
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + capacity);
    buffer.put_u8(0);
    buffer.put_u32(length);
    Ok(buffer)
}

/// The rest of a range response that is being sent. Its fields are encoded in the order of
/// their numbers, so that the pieces together are the encoded message.
pub(crate) struct Pieces {
    /// The prefix and the header, until the first piece.
    buffer: BytesMut,
    kvs: std::vec::IntoIter<KeyValue>,
    tail: RangeResponse,
    /// Bytes that are not encoded yet.
    left: usize,
    /// The memory of the list of keys, which is freed only at the end.
    list_bytes: usize,
    is_done: bool,
}

impl Pieces {
    /// Begins a range response whose message has this size.
    pub(crate) fn new(message: RangeResponse, bytes: usize) -> Result<Pieces, Status> {
        let mut buffer = begin(bytes, 0)?;
        let RangeResponse { header, kvs, more, count } = message;
        let head = RangeResponse { header, ..RangeResponse::default() };
        head.encode(&mut buffer).expect("the buffer grows");
        let tail = RangeResponse { more, count, ..RangeResponse::default() };
        let list_bytes = kvs.capacity() * size_of::<KeyValue>();
        Ok(Pieces { list_bytes, buffer, kvs: kvs.into_iter(), tail, left: bytes, is_done: false })
    }

    /// Whether all pieces are encoded.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// The memory of the keys that are not encoded yet.
    pub(crate) fn bytes_left(&self) -> usize {
        self.left + self.list_bytes
    }

    /// Encodes the next keys.
    pub(crate) fn next_piece(&mut self) -> Bytes {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut bytes = buffer.len();
        let mut kvs = Vec::new();
        while bytes < PIECE_BYTES
            && let Some(kv) = self.kvs.next()
        {
            bytes += kv.encoded_len();
            kvs.push(kv);
        }
        let piece = RangeResponse { kvs, ..RangeResponse::default() };
        buffer.reserve(piece.encoded_len());
        piece.encode(&mut buffer).expect("the buffer grows");
        if self.kvs.len() == 0 {
            self.tail.encode(&mut buffer).expect("the buffer grows");
            self.is_done = true;
        }
        self.left = self.left.saturating_sub(buffer.len());
        buffer.freeze()
    }
}
