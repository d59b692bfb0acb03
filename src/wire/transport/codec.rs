//! The encoding of raft messages on the two streams between members, which matches etcd's.
//!
//! ```text
//! message stream   length · message
//! append stream    0                                                    a heartbeat
//!                  1 · count · { length · entry } for each · commit     an append
//!                  2 · length · message                                 any message
//! ```
//!
//! The first number on the append stream is one byte; all other numbers are eight bytes,
//! big-endian. Form 1 is for an append that begins where the previous append on the stream ended,
//! in the same term: both sides can derive its other fields.

use std::io;

use bytes::{BufMut as _, Bytes, BytesMut};

use super::input::BodyReader;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Entry, Message, MessageType};

/// The size limit of a raft message, as in etcd. Memory is allocated only as its bytes arrive.
const MESSAGE_BYTES_MAX: u64 = 512 << 20;

/// The minimum memory overhead of a decoded entry, in bytes, besides its data.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 128;

const KEEP_ALIVE_TAG: u8 = 0;
const SHORT_APPEND_TAG: u8 = 1;
const FULL_MESSAGE_TAG: u8 = 2;

/// One of the two streams of raft messages from one member to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RaftStreamKind {
    /// The stream for small messages: heartbeats, votes, acknowledgements.
    Messages,
    /// The stream for large messages: appends and proposals. Small messages never wait for them.
    Appends,
}

impl RaftStreamKind {
    /// Returns the stream's name in the URL path `/raft/stream/NAME/ID`, as in etcd.
    pub(super) fn path_segment(self) -> &'static str {
        match self {
            RaftStreamKind::Messages => "message",
            RaftStreamKind::Appends => "msgapp",
        }
    }
}

/// The term and index at which the previous message on the append stream ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LogPosition {
    term: u64,
    index: u64,
}

impl LogPosition {
    fn at_end_of(message: &Message) -> LogPosition {
        let index = message.entries.last().map_or(message.index, |entry| entry.index);
        LogPosition { term: message.term, index }
    }

    /// Whether `message` is an append that continues from this position. A proposal never does: it
    /// has no term and no index.
    fn is_continued_by(self, message: &Message) -> bool {
        message.r#type() == MessageType::MsgAppend
            && message.log_term == message.term
            && self == LogPosition { term: message.log_term, index: message.index }
    }
}

/// Whether a message is a stream keep-alive. Unlike raft's heartbeats, it has no sender.
fn is_stream_keep_alive(message: &Message) -> bool {
    message.r#type() == MessageType::MsgHeartbeat && message.from == 0 && message.to == 0
}

/// Encodes the raft messages of one stream connection.
pub(super) struct RaftStreamEncoder {
    channel: RaftStreamKind,
    last: LogPosition,
}

impl RaftStreamEncoder {
    /// Creates an encoder for a new connection.
    pub(super) fn new(channel: RaftStreamKind) -> RaftStreamEncoder {
        RaftStreamEncoder { channel, last: LogPosition::default() }
    }

    /// Writes a keep-alive, which the receiver does not pass to raft.
    pub(super) fn write_keep_alive(&self, out: &mut BytesMut) {
        match self.channel {
            RaftStreamKind::Messages => {
                let heartbeat = MessageType::MsgHeartbeat as i32;
                write_length_prefixed(&Message { r#type: heartbeat, ..Message::default() }, out);
            }
            RaftStreamKind::Appends => out.put_u8(KEEP_ALIVE_TAG),
        }
    }

    /// Writes a message.
    pub(super) fn write_message(&mut self, message: &Message, out: &mut BytesMut) {
        if self.channel == RaftStreamKind::Messages {
            return write_length_prefixed(message, out);
        }

        if self.last.is_continued_by(message) {
            out.put_u8(SHORT_APPEND_TAG);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                write_length_prefixed(entry, out);
            }
            out.put_u64(message.commit);
        } else {
            out.put_u8(FULL_MESSAGE_TAG);
            write_length_prefixed(message, out);
        }

        // The decoder tracks the same position, and derives the omitted fields of the next
        // short append from it.
        self.last = LogPosition::at_end_of(message);
    }
}

/// Returns an upper bound on the bytes that a message takes on a stream.
pub(super) fn encoded_bytes_max(message: &Message) -> usize {
    // The short form has a tag, a count, a commit index, and a length for each entry.
    prost::Message::encoded_len(message) + size_of::<u64>() * (3 + message.entries.len())
}

/// Writes a protobuf message, prefixed with its length in eight bytes.
pub(super) fn write_length_prefixed(message: &impl prost::Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(size_of::<u64>() + length);
    out.put_u64(length as u64);
    message.encode(out).expect("a buffer in memory grows");
}

/// Decodes the raft messages of one stream connection.
pub(super) struct RaftStreamDecoder {
    channel: RaftStreamKind,
    input: BodyReader,
    from: MemberId,
    to: MemberId,
    last: LogPosition,
}

impl RaftStreamDecoder {
    /// Creates a decoder for a new connection that carries messages from `from` to `to`.
    pub(super) fn new(
        channel: RaftStreamKind,
        input: BodyReader,
        from: MemberId,
        to: MemberId,
    ) -> RaftStreamDecoder {
        RaftStreamDecoder { channel, input, from, to, last: LogPosition::default() }
    }

    /// Reads the next raft message, skipping keep-alives. Returns it with its size in bytes.
    ///
    /// # Errors
    /// Fails if the stream ends, times out, or is malformed.
    pub(super) async fn read_message(&mut self) -> io::Result<(Message, usize)> {
        loop {
            // Only the append stream has tags.
            let kind = match self.channel {
                RaftStreamKind::Messages => FULL_MESSAGE_TAG,
                RaftStreamKind::Appends => self.input.read_exact(1).await?[0],
            };
            let (message, bytes) = match kind {
                KEEP_ALIVE_TAG => continue,
                SHORT_APPEND_TAG => self.read_short_append().await?,
                FULL_MESSAGE_TAG => {
                    read_length_prefixed(&mut self.input, MESSAGE_BYTES_MAX).await?
                }
                _ => return Err(invalid_data_error(format!("unknown message type: {kind}"))),
            };

            // The position must follow the encoder's: the next short append begins there.
            self.last = LogPosition::at_end_of(&message);
            if !is_stream_keep_alive(&message) {
                return Ok((message, bytes));
            }
        }
    }

    /// Reads an append in the short encoding, which has only entries and a commit index; the other
    /// fields follow from the previous append. Returns the message and its size in bytes.
    async fn read_short_append(&mut self) -> io::Result<(Message, usize)> {
        let count = self.input.read_u64().await?;

        // The count comes from the peer, so it reserves no memory. Each entry is charged its
        // overhead, which limits the number of empty entries too.
        let mut entries = Vec::new();
        let mut bytes = 0;
        for _ in 0..count {
            let left = MESSAGE_BYTES_MAX.checked_sub(bytes);
            let left =
                left.ok_or_else(|| invalid_data_error(format!("an append of {count} entries")))?;
            let (entry, length) = read_length_prefixed::<Entry>(&mut self.input, left).await?;
            bytes += ENTRY_OVERHEAD_BYTES + length as u64;
            entries.push(entry);
        }

        let LogPosition { term, index } = self.last;
        let message = Message {
            r#type: MessageType::MsgAppend as i32,
            from: self.from.0,
            to: self.to.0,
            term,
            log_term: term,
            index,
            entries,
            commit: self.input.read_u64().await?,
            ..Message::default()
        };
        Ok((message, usize::try_from(bytes).unwrap_or(usize::MAX)))
    }
}

/// Reads a length-prefixed protobuf message, and returns it with its length in bytes.
///
/// # Errors
/// Fails if the message is larger than `bytes_max`, truncated or malformed.
pub(super) async fn read_length_prefixed<M: prost::Message + Default>(
    input: &mut BodyReader,
    bytes_max: u64,
) -> io::Result<(M, usize)> {
    let length = input.read_u64().await?;
    let size = match usize::try_from(length) {
        Ok(size) if length <= bytes_max => size,
        _ => return Err(invalid_data_error(format!("a message of {length} bytes"))),
    };

    let bytes: Bytes = input.read_exact(size).await?;
    let message = M::decode(bytes).map_err(|why| invalid_data_error(why.to_string()))?;
    Ok((message, size))
}

fn invalid_data_error(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use axum::body::Body;
    use futures::stream;

    use super::*;

    const FROM: MemberId = MemberId(2);
    const TO: MemberId = MemberId(1);

    fn append(term: u64, log_term: u64, index: u64, entries: &[&'static [u8]]) -> Message {
        let entry = |(index, data): (u64, &&'static [u8])| Entry {
            term,
            index,
            data: Bytes::from_static(data),
            ..Entry::default()
        };
        Message {
            r#type: MessageType::MsgAppend as i32,
            to: TO.0,
            from: FROM.0,
            term,
            log_term,
            index,
            entries: (index + 1..).zip(entries).map(entry).collect(),
            commit: index,
            ..Message::default()
        }
    }

    fn proposal() -> Message {
        let entries = vec![Entry { data: Bytes::from_static(b"put"), ..Entry::default() }];
        let kind = MessageType::MsgPropose as i32;
        Message { r#type: kind, to: TO.0, from: FROM.0, entries, ..Message::default() }
    }

    /// Reads bytes that arrive in pieces of this size.
    fn decoder(channel: RaftStreamKind, bytes: &[u8], piece: usize) -> RaftStreamDecoder {
        let pieces: Vec<_> = bytes.chunks(piece).map(Bytes::copy_from_slice).collect();
        let body = Body::from_stream(stream::iter(pieces.into_iter().map(Ok::<_, Infallible>)));
        RaftStreamDecoder::new(channel, BodyReader::new(body, Duration::from_secs(9)), FROM, TO)
    }

    async fn error(channel: RaftStreamKind, bytes: &[u8]) -> io::ErrorKind {
        decoder(channel, bytes, 1000).read_message().await.unwrap_err().kind()
    }

    #[tokio::test]
    async fn messages_arrive_as_they_were_sent() {
        let messages = [
            proposal(),
            append(3, 2, 7, &[b"a", b""]),
            append(3, 3, 9, &[]),
            append(3, 3, 9, &[b"b"]),
            proposal(),
            append(3, 3, 10, &[b"c"]),
            append(4, 3, 11, &[b"d"]),
        ];
        for channel in [RaftStreamKind::Messages, RaftStreamKind::Appends] {
            let mut encoder = RaftStreamEncoder::new(channel);
            let mut bytes = BytesMut::new();
            for message in &messages {
                encoder.write_keep_alive(&mut bytes);
                encoder.write_message(message, &mut bytes);
            }
            for piece in [1, 7, 100_000] {
                let mut decoder = decoder(channel, &bytes, piece);
                for message in &messages {
                    assert_eq!(decoder.read_message().await.unwrap().0, *message);
                }
                let end = decoder.read_message().await.unwrap_err();
                assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
            }
        }
    }

    /// The bytes are those that etcd's own encoder writes for these messages.
    #[test]
    fn the_form_on_the_append_stream_is_that_of_etcd() {
        let mut encoder = RaftStreamEncoder::new(RaftStreamKind::Appends);
        let mut write = |message: &Message| {
            let mut bytes = BytesMut::new();
            encoder.write_message(message, &mut bytes);
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        let first = write(&append(3, 2, 7, &[b"a"]));
        assert_eq!(first, "0200000000000000170803100118022003280230073a07100318082201614007");
        let next = write(&append(3, 3, 8, &[b"b"]));
        let entry = "000000000000000710031809220162";
        assert_eq!(next, format!("010000000000000001{entry}0000000000000008"));
    }

    #[tokio::test]
    async fn nonsense_is_refused_before_it_takes_memory() {
        let long = u64::MAX.to_be_bytes();
        assert_eq!(error(RaftStreamKind::Messages, &long).await, io::ErrorKind::InvalidData);
        assert_eq!(
            error(RaftStreamKind::Messages, &[&[0; 7][..], &[1, 7]].concat()).await,
            io::ErrorKind::InvalidData
        );
        assert_eq!(error(RaftStreamKind::Appends, &[3]).await, io::ErrorKind::InvalidData);
        assert_eq!(
            error(RaftStreamKind::Appends, &[&[2], &long[..]].concat()).await,
            io::ErrorKind::InvalidData
        );
        // An append that declares `u64::MAX` entries, all of them empty.
        let entries = [&[1], &long[..], &[0; 4000][..]].concat();
        assert_eq!(error(RaftStreamKind::Appends, &entries).await, io::ErrorKind::UnexpectedEof);
    }
}
