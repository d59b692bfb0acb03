//! Takes access away: `kat-agent cert list`, `revoke` and `rotate-ca`, and the revocation of
//! removed nodes.
//!
//! ```text
//!   commands.rs ═══ wire.rs ═══▶ routes.rs ─┬─ rotate.rs ─┬─ replicate.rs ─ removed.rs
//!   list.rs                                 └─ revoke.rs ─┴─ others.rs
//! ```
//!
//! Each node has the ledger of `crate::agent::pki` in a file, and enforces that. Nodes exchange it
//! through one key of the store, which clients cannot write. If the key lacks something, because a
//! client has deleted it or a snapshot was restored, the nodes write it again.
//!
//! A rotation of the CA is state in the ledger, too. Every node does its own steps and reports
//! them, and a phase ends when all members have. So any node can continue a rotation, and a member
//! that is down or runs an older version holds it up without harm. The new key goes from node to
//! node over TLS, to the join port, and cannot be asked for.

mod others;
mod removed;
mod replicate;
mod revoke;
mod rotate;
mod routes;
pub(super) mod wire;

pub(super) use others::{is_current, laggards};
pub(super) use replicate::{run, sync};
pub(super) use routes::{for_admin, for_join_port, for_members};
pub(crate) use wire::{Goal, RotationState};
