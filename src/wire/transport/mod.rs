//! The peer transport: connections between the members of a cluster, in the format of etcd's
//! peer protocol.
//!
//! ```text
//!   driver ── Transport ── Peer ─┬ appends, proposals ─ queue ─ outgoing ──▶ its stream
//!                                ├ other messages ───── queue ─ outgoing ──▶ its stream
//!                                └ without a stream ─── queue ─ posts.rs ──▶ POST /raft
//!   driver ◀── Replica::receive ──── incoming.rs ◀── two streams, which this member opens
//! ```
//!
//! A stream is an HTTP response that stays open: the receiver requests it, and the sender writes
//! messages to its body. Each pair of members has four streams.
//!
//! `routes.rs` serves the peer port, with `raft_routes.rs`, `lease_routes.rs` and
//! `version_route.rs`. `calls.rs` sends requests to other members, `renewals.rs` gathers those for
//! leases, and `snapshot/` transfers the whole store.
//!
//! `identity.rs`, `history.rs` and `known.rs` check the identity of a peer. `stock.rs`
//! has the rules for members that run stock etcd, and `finish.rs` ends the compatible phase that
//! allows them. During that phase, `agreement.rs` compares member lists, leases and users, and
//! `roles.rs` keeps the voters of both programs equal. `query.rs` sends the named queries of
//! commands, and `proof.rs` restricts them to members; in a pod, `gate.rs` restricts the port.
//! `network.rs` sends the calls of `kat_upkeep`, and `repair.rs` serves them; `kat_upkeep` makes
//! all decisions.
//!
//! - The transport never blocks the driver on another member. Without a connection or queue
//!   space it drops the message, and raft sends its entries again.
//! - Every queue is bounded in bytes.
//! - A message is never sent twice: it may hold a proposal, which the store would apply again.
//! - Peer URLs come from the current member list, unless the member has moved (`relocation.rs`).

mod activity;
mod agreement;
mod calls;
mod codec;
mod finish;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod gate;
mod history;
mod identity;
mod incoming;
mod input;
mod known;
mod lease_routes;
mod local;
mod members;
mod metrics;
mod network;
mod outgoing;
mod peer;
mod posts;
mod probe;
mod proof;
mod queries;
mod query;
mod queue;
mod raft_routes;
mod refused;
mod relocation;
mod removal;
mod renewal_queue;
mod renewals;
mod repair;
mod roles;
mod routes;
mod secrets;
mod snapshot;
mod stock;
mod survey;
#[cfg(test)]
mod tests;
#[expect(clippy::module_inception, reason = "the folder is about this type")]
mod transport;
mod urls;
mod version_route;

pub use self::calls::{MemberList, Versions};
pub use self::known::Exclusion;
pub(crate) use self::members::encode as encode_members;
pub use self::queries::Queries;
pub use self::query::MemberAnswer;
pub(crate) use self::refused::UNDER_REPAIR_MESSAGE;
pub use self::repair::closed_routes;
pub use self::roles::overwrites_role;
pub use self::routes::{CA_KEYS_PATH, OPEN_TO_REVOKED};
pub use self::stock::{Program, check_stock_version};
pub use self::transport::{Transport, TransportOptions};
pub(crate) use self::version_route::build_version_response as version_response;
pub use kat_upkeep::QueryError;
