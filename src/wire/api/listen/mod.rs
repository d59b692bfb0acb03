//! From a socket to a request: listeners, the TLS handshake, and connections.
//!
//! A listener (`listener.rs`) accepts connections up to a limit (`limit.rs`, `clients.rs`) and
//! gives each to a worker thread (`workers.rs`). After the handshake (`handshake.rs`) the
//! connection (`connection.rs`, `in_memory.rs`) hands its requests to the gRPC dispatcher or to the
//! HTTP routes (`requests.rs`). HTTP/2 is served in batches (`http2.rs`, `cork.rs`, `reply.rs`).
//! Two filters lie between the socket and the HTTP/2 library, because clients of etcd send
//! what the library refuses: `authority.rs` with `hpack.rs`, and `frames.rs`; `net/filter.rs` is
//! what they have in common. Listeners that serve only HTTP are in `http_server.rs` and
//! `peer_server.rs`. Unused connections make room for new ones (`usage.rs`). All listeners
//! answer a client that has closed its sending side (`half_close.rs`), and limit the memory of
//! reset streams (`resets.rs`). Large frames are sent in batches (`batching.rs`). The HTTP/2
//! settings are in `net/http2.rs`. Without TLS, a node asks which local user has connected
//! (`local_users.rs`, `socket_owner.rs`). A member that is not ready stays silent (`early.rs`).

pub(super) mod authority;
mod batching;
pub(super) mod clients;
pub(super) mod connection;
mod cork;
mod early;
pub(super) mod frames;
mod half_close;
pub(super) mod handshake;
pub(super) mod hpack;
mod http2;
pub(super) mod http_server;
pub(super) mod in_memory;
pub(super) mod limit;
pub(super) mod listener;
pub(super) mod local_users;
pub(super) mod peer_server;
mod reply;
pub(super) mod requests;
mod resets;
mod socket_owner;
pub(super) mod usage;
pub(super) mod workers;
