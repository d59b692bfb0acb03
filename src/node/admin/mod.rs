//! The admin socket, through which local commands call the running node of a data directory.
//!
//! The node serves JSON over HTTP on a Unix socket in its data directory, which only the node's
//! user can open. Commands therefore work regardless of the store's users, certificates and
//! quorum, and with several nodes on one machine.
//!
//! `server.rs` listens on the socket, and `client.rs` sends requests to it.

mod client;
mod server;

pub(super) use client::Admin;
pub(super) use server::{Refusal, link, listener};
