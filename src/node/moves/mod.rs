//! Keeps a cluster connected when the addresses of its nodes change.
//!
//! ```text
//!   follow.rs ─▶ location ─┬─▶ search.rs ═══▶ routes.rs (another node)
//!                          └─▶ publish.rs ──▶ the member list
//! ```
//!
//! A node whose address changes rebinds its listeners without a restart (`follow.rs`), and records
//! the address in `context/location.rs`. It announces its URLs to every URL that it knows, and
//! learns the other nodes' addresses from the responses (`search.rs`). This needs no quorum. Once
//! there is a raft leader, the node updates its URLs in the member list (`publish.rs`).
//!
//! - A member is dialled at a new URL only after it has responded there with its id, and has not
//!   responded at the old one.
//! - A node updates only its own entry in the member list.
//! - Addresses are never guessed. If no node knows a current address of another, the operator
//!   supplies one with `kat-agent reconnect` (`reconnect.rs`).

mod follow;
mod publish;
pub(super) mod reconnect;
mod routes;
mod search;

pub(super) use follow::rebind_on_address_change as follow;
pub(super) use publish::{
    keep_urls_published as publish, update_own_peer_urls as publish_peer_urls,
};
pub(super) use routes::{admin_router, peer_router};
pub(super) use search::announce_periodically as search;
