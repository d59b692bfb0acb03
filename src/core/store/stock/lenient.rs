//! Decodes a message of etcd's log that prost refuses.
//!
//! A stock member encodes the request of a client again, and appends the bytes that it did not
//! understand: unknown fields, groups of any depth, and from 3.7 on known fields of the wrong wire
//! type. All members skip those. Up to 3.6 a string may also be any bytes.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

use super::names;
use kat_proto::varint;

static MESSAGE_DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(kat_proto::DESCRIPTORS).expect("the build wrote the descriptors")
});

const TRUNCATED_FIELD_ERROR: InvalidMessage = InvalidMessage("a field is truncated");

/// The name of the only recursive protobuf message. Lenient decoding leaves it empty, and
/// `nested.rs` decodes it.
const TXN_MESSAGE_NAME: &str = "etcdserverpb.TxnRequest";
/// The message whose strings etcd stores as JSON, which replaces invalid bytes.
const ATTRIBUTES_MESSAGE_NAME: &str = "kat.etcd_log.Attributes";

/// The reason why a message is undecodable, even by etcd's lenient rules.
#[derive(Debug)]
pub(super) struct InvalidMessage(pub(super) &'static str);

/// The value of a protobuf field: a varint, or length-delimited bytes. etcd's log messages use no
/// other wire type.
pub(super) enum FieldValue {
    Number(u64),
    Bytes(Bytes),
}

/// Decodes the protobuf message whose full name is `name`, and tolerates the malformed fields that
/// etcd tolerates.
pub(super) fn decode_message<T: Message + Default>(
    name: &str,
    data: &Bytes,
) -> Result<T, InvalidMessage> {
    let message = MESSAGE_DESCRIPTORS.get_message_by_name(name).expect("proto/ has the message");
    T::decode(Bytes::from(reencode_known_fields(&message, data)?))
        .or(Err(InvalidMessage("a field cannot be decoded")))
}

/// Re-encodes a protobuf message so that prost accepts it: drops unknown fields, and escapes
/// strings that are not UTF-8.
fn reencode_known_fields(
    message: &MessageDescriptor,
    data: &Bytes,
) -> Result<Vec<u8>, InvalidMessage> {
    let mut out = Vec::new();

    // A txn may nest too deeply, so it stays empty here, and `nested.rs` decodes it.
    if message.full_name() == TXN_MESSAGE_NAME {
        return Ok(out);
    }

    for (number, value) in split_fields(data)? {
        let Ok(number) = u32::try_from(number) else { continue };
        let Some(field) = message.get_field(number) else { continue };

        let bytes = match (field.kind(), value) {
            (Kind::Message(inner), FieldValue::Bytes(bytes)) => {
                reencode_known_fields(&inner, &bytes)?.into()
            }
            // etcd stores a member's attributes as JSON, which replaces invalid bytes.
            (Kind::String, FieldValue::Bytes(bytes))
                if message.full_name() == ATTRIBUTES_MESSAGE_NAME =>
            {
                String::from_utf8_lossy(&bytes).into_owned().into()
            }
            (Kind::String, FieldValue::Bytes(bytes)) => names::escape(&bytes).into_owned().into(),
            (Kind::Bytes, FieldValue::Bytes(bytes)) => bytes,
            // etcd skips a known field of the wrong wire type.
            (Kind::Message(_) | Kind::String | Kind::Bytes, _) | (_, FieldValue::Bytes(_)) => {
                continue;
            }
            (_, FieldValue::Number(number)) => {
                encode_key(field.number(), WireType::Varint, &mut out);
                encode_varint(number, &mut out);
                continue;
            }
        };

        encode_key(field.number(), WireType::LengthDelimited, &mut out);
        encode_varint(bytes.len() as u64, &mut out);
        out.extend_from_slice(&bytes);
    }
    Ok(out)
}

/// Splits a protobuf message into field numbers and values, skipping groups and fixed-size numbers.
/// As in etcd up to 3.6, a group's end need not repeat its number, and a varint may overflow.
pub(super) fn split_fields(data: &Bytes) -> Result<Vec<(u64, FieldValue)>, InvalidMessage> {
    let mut rest = &data[..];
    let mut fields = Vec::new();
    let mut groups = 0_usize;
    while !rest.is_empty() || groups > 0 {
        // The low three bits of a key are the wire type: 0 is a varint, 1 and 5 are numbers of a
        // fixed size, 2 has a length, and 3 and 4 begin and end a group.
        let key = read_varint(&mut rest)?;
        let value = match key & 7 {
            0 => Some(FieldValue::Number(read_varint(&mut rest)?)),
            1 => {
                take_bytes(&mut rest, 8)?;
                None
            }
            2 => {
                let length = read_varint(&mut rest)?;
                Some(FieldValue::Bytes(data.slice_ref(take_bytes(&mut rest, length)?)))
            }
            3 => {
                groups += 1;
                None
            }
            4 if groups > 0 => {
                groups -= 1;
                None
            }
            5 => {
                take_bytes(&mut rest, 4)?;
                None
            }
            _ => return Err(InvalidMessage("a field has an invalid wire type")),
        };

        if groups == 0
            && let Some(value) = value
        {
            fields.push((key >> 3, value));
        }
    }
    Ok(fields)
}

fn read_varint(rest: &mut &[u8]) -> Result<u64, InvalidMessage> {
    let is_long = rest.len() >= varint::BYTES_MAX;
    varint::take(rest).ok_or(if is_long {
        InvalidMessage("a number is too long")
    } else {
        TRUNCATED_FIELD_ERROR
    })
}

fn take_bytes<'a>(rest: &mut &'a [u8], length: u64) -> Result<&'a [u8], InvalidMessage> {
    usize::try_from(length)
        .ok()
        .and_then(|length| rest.split_off(..length))
        .ok_or(TRUNCATED_FIELD_ERROR)
}
