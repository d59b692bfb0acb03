//! The fuzz target `peer`: the decoder of the streams between members.
//!
//! The first byte of an input selects the channel, and the size of the chunks in which the rest
//! arrives. The messages that are decoded must survive being encoded again.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::stream;

use super::codec::{RaftStreamDecoder, RaftStreamEncoder, RaftStreamKind};
use super::input::BodyReader;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Entry, Message, MessageType};

const SENDER_ID: MemberId = MemberId(2);
const RECEIVER_ID: MemberId = MemberId(1);

/// Runs the `peer` fuzz target: decodes arbitrary bytes as a stream of raft messages.
pub(crate) fn run(input: &[u8]) {
    let Some((first, bytes)) = input.split_first() else { return };
    let channel = if first & 1 == 0 { RaftStreamKind::Messages } else { RaftStreamKind::Appends };
    let messages = decode_messages(channel, bytes, usize::from(*first) + 1);

    // The short form of the append stream drops the fields that a real append does not have.
    let again = encode_messages(RaftStreamKind::Messages, &messages);
    assert_eq!(decode_messages(RaftStreamKind::Messages, &again, usize::MAX), messages);
    assert_eq!(
        decode_messages(channel, bytes, usize::MAX),
        messages,
        "the chunks make no difference"
    );
}

/// Returns the seed inputs for both raft streams: full and short appends, a proposal, and
/// keep-alives.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let message = |kind: MessageType, index: u64| {
        let data = Bytes::from_static(b"put");
        let entries = vec![Entry { term: 3, index: index + 1, data, ..Entry::default() }];
        Message {
            r#type: kind.into(),
            from: SENDER_ID.0,
            to: RECEIVER_ID.0,
            term: 3,
            log_term: 3,
            index,
            entries,
            ..Message::default()
        }
    };

    let append = MessageType::MsgAppend;
    let proposal = MessageType::MsgPropose;
    let messages = [message(append, 7), message(append, 8), message(proposal, 0)];
    let seed = |(first, channel)| [&[first][..], &encode_messages(channel, &messages)].concat();
    [(6, RaftStreamKind::Messages), (7, RaftStreamKind::Appends)].map(seed).into()
}

fn encode_messages(channel: RaftStreamKind, messages: &[Message]) -> BytesMut {
    let mut encoder = RaftStreamEncoder::new(channel);
    let mut bytes = BytesMut::new();
    for message in messages {
        encoder.write_keep_alive(&mut bytes);
        encoder.write_message(message, &mut bytes);
    }
    bytes
}

/// Decodes messages until the first error or the end of the bytes.
fn decode_messages(channel: RaftStreamKind, bytes: &[u8], chunk_bytes: usize) -> Vec<Message> {
    let chunks: Vec<_> = bytes.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect();
    let body = Body::from_stream(stream::iter(chunks.into_iter().map(Ok::<_, Infallible>)));
    let mut decoder = RaftStreamDecoder::new(
        channel,
        BodyReader::new(body, Duration::MAX),
        SENDER_ID,
        RECEIVER_ID,
    );

    // `BodyReader` needs timers, but no chunk is ever waited for.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime needs only memory").block_on(async {
        let mut messages = Vec::new();
        while let Ok((message, _)) = decoder.read_message().await {
            messages.push(message);
        }
        messages
    })
}
