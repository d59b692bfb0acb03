//! The JSON gateway: etcd's gRPC API for clients that speak HTTP/1.1 and JSON.
//!
//! Each path belongs to a gRPC method (`routes.rs`). The JSON of the request becomes the
//! method's message (`json.rs`), or a stream of messages (`requests.rs`). The gateway makes
//! the call over gRPC, and its response becomes JSON (`call.rs`). As in etcd, the gateway
//! is a client of its own server, so tokens, deadlines, metrics and the stop of the server
//! apply to its calls too. Each client connection that needs the gateway has its own
//! in-memory connection to the gRPC services.
//!
//! - No code here is for a certain message: all fields come from the descriptors of
//!   `proto/`.
//! - No more than one message is buffered, and its size is limited.
//! - A WebSocket carries the same messages in frames (`websocket.rs`).

mod call;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod json;
mod lines;
mod requests;
mod routes;
pub(super) mod websocket;

pub(super) use self::call::Gateway;
#[cfg(any(test, fuzzing))]
pub use self::fuzz::{Example, examples, take_json};
