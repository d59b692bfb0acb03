//! How nodes join a cluster and leave it: tokens, `kat-agent join` and `kat-agent member remove`.
//!
//! ```text
//!   the new node                               a node of the cluster
//!   attempt.rs ── client.rs ═══ wire.rs ═══▶ pages.rs ─ admission.rs ─ tokens.rs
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
mod admin;
mod admission;
mod admitted;
mod attempt;
mod changes;
mod client;
mod commands;
mod joining;
mod pages;
mod removal;
mod token;
mod token_file;
mod tokens;
mod unattended;
mod wire;

pub(super) use absent::run;
pub(super) use admin::pages;
pub(super) use admitted::admitted;
pub use attempt::{JoinRequest, join};
pub(super) use changes::change;
pub(crate) use commands::issue_certificate;
pub use commands::{
    ClientFiles, create_token, delete_token, list_tokens, remove_member, write_certificate,
};
pub(super) use joining::Joining;
pub use joining::{News, OnNews};
pub(super) use pages::serve;
pub use removal::Removal;
pub(crate) use token_file::read_token;
pub(super) use tokens::KEYS;
pub(super) use unattended::ConfiguredJoin;
pub(crate) use unattended::join_and_exit;
pub use wire::{NewToken, TokenRow};
