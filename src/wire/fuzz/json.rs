//! The target `json`: a request to the JSON gateway, as a line with its path, and its body.
//!
//! The method must be able to decode every message that the gateway accepts.

use tonic::Code;

use crate::api::fuzz as api;

/// Runs the `json` fuzz target: passes the input to the JSON gateway as a request, and checks that
/// the gRPC method can decode each resulting message.
pub(super) fn run(data: &[u8]) {
    let line = data.iter().position(|byte| *byte == b'\n').unwrap_or(data.len());
    let path = &data[..line];
    let body = data.get(line + 1..).unwrap_or_default();
    let Ok(path) = std::str::from_utf8(path) else { return };
    let Some((call, messages)) = api::take_json(path, body, path.len()) else { return };
    let call = api::number(call).expect("a path leads to a call");
    for message in messages {
        if let Err(refused) = api::take_message(call, message) {
            assert_ne!(refused.code(), Code::Internal, "it is no message: {refused}");
        }
    }
}

/// Returns the seed inputs: a request for every path, with all fields set.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let body = |example: api::Example| [example.path.as_bytes(), b"\n", &example.json].concat();
    let mut seeds: Vec<_> = (0..4).flat_map(api::examples).map(body).collect();
    seeds.push(
        b"/v3beta/watch\n{\"create_request\":{\"key\":\"aw\"}} {\"cancelRequest\":{}}".to_vec(),
    );
    seeds
}
