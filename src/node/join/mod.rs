//! Membership changes: join tokens, and the protocol of `kat-agent join` and `member remove`.
//!
//! ```text
//!   the new node                                a node of the cluster
//!   commands/join.rs ─┬─ client.rs ═ wire.rs ═▶ cluster_routes.rs ─ admission.rs ─┬─ tokens.rs
//!   catch_up.rs ──────┘                                                           └─ changes.rs
//! ```
//!
//! The operator creates a token on a node (`token.rs`). It contains the hash of the CA, so the new
//! node authenticates the cluster before it sends a secret. The new node is added as a learner,
//! receives a snapshot, and is promoted to voter once it has caught up.
//!
//! - A token is bound to the key of the first node that uses it. An interrupted join can therefore
//!   resume, and no other node can use the token.
//! - Only the process that keeps running becomes a voter (`kat_server::member::promotion`).
//! - A failed join is rolled back: first the membership, then the files of the new node.
//! - A change that could cost the cluster its quorum is refused, unless the operator forces it.
//! - Only agents write tokens: a client could otherwise reuse an old one.
//!
//! `admin_routes.rs` serves the requests of `commands/members.rs`. `removal.rs` decides which
//! members may be removed, and `absent.rs` removes learners that never connected. `admitted.rs`
//! provides the names and keys of admitted nodes, for revocation.

mod absent;
pub(super) mod admin_routes;
mod admission;
mod admitted;
pub(super) mod catch_up;
mod changes;
pub(super) mod client;
mod cluster_routes;
pub(super) mod removal;
pub(super) mod token;
mod tokens;
pub(super) mod wire;

pub(super) use self::admin_routes::routes;
pub(super) use self::catch_up::PendingJoin;
pub use self::catch_up::{JoinProgress, OnJoinProgress};
pub(super) use self::cluster_routes::serve_join_port;
pub(super) use absent::remove_absent_learners;
pub(super) use admitted::list_admitted_nodes;
pub(super) use changes::propose_member_change;
pub(super) use cluster_routes::JOIN_POSITION_ROUTE;
pub use removal::Removal;
pub(super) use tokens::AGENT_ONLY_PREFIX;
pub use wire::{NewToken, TokenRow};
