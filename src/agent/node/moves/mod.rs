//! Keeps a cluster together when the addresses of its nodes change.
//!
//! ```text
//!   follow.rs ─▶ Location ─┬─▶ search.rs ═══▶ routes.rs (another node)
//!                          └─▶ publish.rs ──▶ the list of members
//! ```
//!
//! A node that loses its address listens on the new one without a restart (`follow.rs`). It
//! announces its URLs to every URL that it knows, and learns from the replies where the others
//! are (`search.rs`). That needs no quorum. Once there is a raft leader, the node writes its URLs
//! to the list of members (`publish.rs`).
//!
//! - A member is dialled at a new URL only after it has answered there with its id, and has not
//!   answered at the old one.
//! - A node changes no row in the list of members but its own.
//! - No address is guessed. If no node knows a current address of another one, the operator names
//!   one with `kat-agent reconnect` (`reconnect.rs`).

mod follow;
mod publish;
pub(super) mod reconnect;
mod routes;
mod search;

pub(super) use follow::run as follow;
pub(super) use publish::{peer_urls as publish_peer_urls, run as publish};
pub(crate) use reconnect::{Reconnection, reconnect};
pub(super) use routes::{for_commands, for_members};
pub(super) use search::run as search;
