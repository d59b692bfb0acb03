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

static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(kat_proto::DESCRIPTORS).expect("the build wrote the descriptors")
});

const TRUNCATED: InvalidMessage = InvalidMessage("a field is truncated");

/// The name of the only recursive protobuf message. Lenient decoding leaves it empty, and
/// `nested.rs` decodes it.
const TXN: &str = "etcdserverpb.TxnRequest";
/// The message whose strings etcd stores as JSON, which replaces invalid bytes.
const ATTRIBUTES: &str = "kat.etcd_log.Attributes";

/// The reason why a message is undecodable, even by etcd's lenient rules.
#[derive(Debug)]
pub(super) struct InvalidMessage(pub(super) &'static str);

/// The value of a protobuf field: a varint, or length-delimited bytes. etcd's log messages use no
/// other wire type.
pub(super) enum Value {
    Number(u64),
    Bytes(Bytes),
}

/// Decodes the protobuf message whose full name is `name`, and tolerates the malformed fields that
/// etcd tolerates.
pub(super) fn decode<T: Message + Default>(name: &str, data: &Bytes) -> Result<T, InvalidMessage> {
    let message = MESSAGES.get_message_by_name(name).expect("proto/ has the message");
    T::decode(Bytes::from(clean(&message, data)?))
        .or(Err(InvalidMessage("a field cannot be decoded")))
}

/// Re-encodes a protobuf message so that prost accepts it: drops unknown fields, and escapes
/// strings that are not UTF-8.
fn clean(message: &MessageDescriptor, data: &Bytes) -> Result<Vec<u8>, InvalidMessage> {
    let mut out = Vec::new();
    if message.full_name() == TXN {
        return Ok(out);
    }
    for (number, value) in fields(data)? {
        let Some(field) = u32::try_from(number).ok().and_then(|it| message.get_field(it)) else {
            continue;
        };
        let bytes = match (field.kind(), value) {
            (Kind::Message(inner), Value::Bytes(bytes)) => clean(&inner, &bytes)?.into(),
            (Kind::String, Value::Bytes(bytes)) if message.full_name() == ATTRIBUTES => {
                String::from_utf8_lossy(&bytes).into_owned().into()
            }
            (Kind::String, Value::Bytes(bytes)) => names::escape(&bytes).into_owned().into(),
            (Kind::Bytes, Value::Bytes(bytes)) => bytes,
            (Kind::Message(_) | Kind::String | Kind::Bytes, _) | (_, Value::Bytes(_)) => continue,
            (_, Value::Number(number)) => {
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
pub(super) fn fields(data: &Bytes) -> Result<Vec<(u64, Value)>, InvalidMessage> {
    let (mut rest, mut fields, mut groups) = (&data[..], Vec::new(), 0_usize);
    while !rest.is_empty() || groups > 0 {
        let key = varint(&mut rest)?;
        let value = match key & 7 {
            0 => Some(Value::Number(varint(&mut rest)?)),
            1 => take(&mut rest, 8).map(|_| None)?,
            2 => {
                let length = varint(&mut rest)?;
                Some(Value::Bytes(data.slice_ref(take(&mut rest, length)?)))
            }
            3 => {
                groups += 1;
                None
            }
            4 if groups > 0 => {
                groups -= 1;
                None
            }
            5 => take(&mut rest, 4).map(|_| None)?,
            _ => return Err(InvalidMessage("a field has an invalid wire type")),
        };
        fields.extend(value.filter(|_| groups == 0).map(|value| (key >> 3, value)));
    }
    Ok(fields)
}

fn varint(rest: &mut &[u8]) -> Result<u64, InvalidMessage> {
    let is_long = rest.len() >= varint::BYTES_MAX;
    varint::take(rest).ok_or(if is_long {
        InvalidMessage("a number is too long")
    } else {
        TRUNCATED
    })
}

fn take<'a>(rest: &mut &'a [u8], length: u64) -> Result<&'a [u8], InvalidMessage> {
    usize::try_from(length).ok().and_then(|length| rest.split_off(..length)).ok_or(TRUNCATED)
}
