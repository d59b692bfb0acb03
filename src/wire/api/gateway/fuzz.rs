//! The part of the gateway that is fuzzed (`api/fuzz.rs`): reading and writing JSON.

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

use super::{json, requests, routes};
use crate::api::methods::{self, Method};

/// The maximum number of elements in all lists of a message together.
const LIST_ELEMENTS_MAX: usize = 1024;
/// The depth of nested messages in an example.
const EXAMPLE_DEPTH_MAX: usize = 4;

/// An example request for the fuzzer, as protobuf and as JSON.
#[derive(Clone, Debug)]
pub struct Example {
    /// The HTTP path at the JSON gateway.
    pub path: String,
    /// The path of the gRPC method.
    pub call: String,
    /// The message as protobuf.
    pub message: Bytes,
    /// The message as JSON.
    pub json: Vec<u8>,
}

/// Returns an example request for each gateway path, with all fields set. `choice` selects the
/// field of each `oneof`.
pub fn examples(choice: usize) -> Vec<Example> {
    let example = |(path, method): (String, &Method)| {
        let message =
            Bytes::from(example_message(&method.input, choice, EXAMPLE_DEPTH_MAX).encode_to_vec());
        let json = json::encode(&method.input, message.clone()).expect("it can be written");
        Example { path, call: method.path.to_string(), message, json }
    };
    routes::all_routes().map(example).collect()
}

fn example_message(kind: &MessageDescriptor, choice: usize, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let is_chosen = field.containing_oneof().is_none_or(|oneof| {
            let at = oneof.fields().position(|other| other == field);
            at == Some(choice % oneof.fields().count())
        });
        if is_chosen && let Some(value) = example_field_value(&field, choice, depth) {
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            message.set_field(&field, value);
        }
    }
    message
}

fn example_field_value(field: &FieldDescriptor, choice: usize, depth: usize) -> Option<Value> {
    Some(match field.kind() {
        Kind::Message(_) if depth == 0 => return None,
        Kind::Message(kind) => Value::Message(example_message(&kind, choice, depth - 1)),
        Kind::Bytes => Value::Bytes(if field.name() == "range_end" { "z" } else { "k" }.into()),
        Kind::String => Value::String("root".to_owned()),
        Kind::Bool => Value::Bool(choice % 2 == 1),
        Kind::Enum(_) => Value::EnumNumber(1),
        Kind::Int64 => Value::I64(1),
        Kind::Uint64 => Value::U64(1),
        Kind::Int32 => Value::I32(1),
        Kind::Uint32 => Value::U32(1),
        other => panic!("no message of etcd's has {other:?}"),
    })
}

/// Decodes the JSON body of a request for a gateway path. Returns the gRPC method's path and the
/// messages; `None` for an unknown path. Panics if a message changes in a JSON round trip, or if
/// splitting the body at the offset `cut` changes the messages.
pub fn take_json(path: &str, body: &[u8], cut: usize) -> Option<(&'static str, Vec<Bytes>)> {
    let method = routes::find_grpc_method(path)?;
    let takes_stream = method.kind == methods::StreamingKind::BidiStream;

    for kind in [&method.input, &method.output] {
        let Ok(message) = json::decode(kind, body, LIST_ELEMENTS_MAX) else { continue };
        let written = json::encode(kind, message.clone()).expect("what was read can be written");
        let again =
            json::decode(kind, &written, LIST_ELEMENTS_MAX).expect("what was written can be read");
        assert_eq!(message, again, "{kind:?}: {}", String::from_utf8_lossy(&written));
    }

    let whole = if takes_stream {
        requests::split_json_objects(&[body])
    } else {
        vec![Bytes::copy_from_slice(body)]
    };
    if takes_stream {
        let (first, second) = body.split_at(cut.min(body.len()));
        assert_eq!(requests::split_json_objects(&[first, second]), whole, "a cut changes nothing");
    }

    let messages =
        whole.iter().map_while(|json| json::decode(&method.input, json, LIST_ELEMENTS_MAX).ok());
    Some((method.path.path(), messages.collect()))
}
