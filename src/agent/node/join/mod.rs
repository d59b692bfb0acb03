//! How nodes join a cluster and leave it: tokens, `kat-agent join` and `kat-agent member remove`.
//!
//! ```text
//!   the new node                               a node of the cluster
//!   attempt.rs ── client.rs ═══ wire.rs ═══▶ routes.rs ─ admission.rs ─ tokens.rs
//!   joining.rs ──────┘                             changes.rs ─┘
//! ```
//!
//! The operator creates a token on a node (`token.rs`). It holds the hash of the CA, so that the
//! new node recognises the cluster before it sends a secret. The new node becomes a learner,
//! receives the store, and becomes a voter once it has caught up.
//!
//! - A token is bound to the key of the node that uses it first. So an interrupted join can go
//!   on, and no other node can use the token.
//! - A join that fails is undone: first the membership, then the files of the new node.
//! - No change is made that could cost the cluster its quorum, unless the operator insists.
//! - Only agents write tokens: a client of the store could otherwise use an old one again.
//!
//! `unattended.rs` joins for scripts and for the service; `token_file.rs` reads their tokens.
//! `absent.rs` removes learners that never came. `admin.rs` serves the commands on this machine,
//! which `commands.rs` sends. `removal.rs` decides which members may be removed.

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
pub(super) use self::catch_up::Joining;
pub use self::catch_up::{JoinProgress, OnJoinProgress};
pub(super) use self::cluster_routes::serve;
pub(super) use absent::run;
pub(super) use admitted::admitted;
pub(super) use changes::change;
pub use removal::Removal;
pub(super) use tokens::KEYS;
pub use wire::{NewToken, TokenRow};
