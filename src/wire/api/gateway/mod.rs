//! The JSON gateway: etcd's gRPC API for clients that speak HTTP/1.1 and JSON.
//!
//! Each path belongs to a gRPC method (`routes.rs`). The JSON of the request becomes the
//! method's message (`json.rs`), or a stream of messages (`requests.rs`). The gateway passes
//! the call to the dispatcher of gRPC (`call.rs`), and converts the response while it is sent
//! (`responses.rs`). So tokens, deadlines, metrics, the memory limit and the stop of the server
//! apply to its calls too.
//!
//! - No code here is specific to one message type: all fields come from the descriptors of
//!   `proto/`.
//! - An HTTP call buffers one message, and a WebSocket a few. The size of each is limited.
//! - A WebSocket carries the same messages in frames (`websocket.rs`).

mod call;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod json;
mod requests;
mod responses;
mod routes;
pub(super) mod websocket;

pub(super) use self::call::Gateway;
#[cfg(any(test, fuzzing))]
pub use self::fuzz::{Example, examples, take_json};
