//! The admin socket, through which local commands call the running node of a data directory.
//!
//! The node serves JSON over HTTP on a Unix socket in its data directory, which only the node's
//! user can open. Commands therefore work regardless of the store's users, certificates and
//! quorum, and with several nodes on one machine.
//!
//! `server.rs` listens on the socket, and `client.rs` sends requests to it. Commands that work for
//! every kind of member send their queries to a `QueryTarget` (`target.rs`): either this socket, or
//! the client endpoints of `remote.rs`. `probe.rs` finds out which member serves an endpoint.

mod client;
mod probe;
mod remote;
mod server;
mod target;

pub use client::AdminClient;
pub use kat_wire::net::connection::is_denied;
pub use kat_wire::net::connection::{Connection, Login, cause, lacks_quorum};
pub use probe::send_query;
pub use probe::{EndpointProbe, fetch_etcd_status, try_linearizable_read};
pub use remote::RemoteCluster;
pub use remote::{EndpointErrors, endpoints_error, query_handler_error};
pub use server::{
    ErrorResponse, JsonResult, bind_admin_socket, json_post_route, symlink_admin_socket,
};
pub use target::QueryTarget;
pub use target::malformed_query;
