//! `kat-agent init`, `run` and `recover`: a node of a KAT cluster.
//!
//! A node either has a member of the store in its process, or uses a store elsewhere:
//!
//! ```text
//!   init.rs ───┬─ restart.rs ─ lifecycle.rs ─ election.rs      with a member
//!   run.rs ────┘
//!   client_only.rs ─────────────────────────── election.rs     with a store elsewhere
//!   recover.rs ─ survivors.rs                                  after a lost quorum
//!   fence.rs ─ lineage.rs                                      after the cluster was replaced
//! ```
//!
//! - Only `init` creates a cluster. A data directory that belongs to something else is
//!   refused before anything in it changes.
//! - Each completed step is written to `kat-state.json` (`state_file.rs`) before the next
//!   one begins, so that the same command continues after an interruption.
//! - The node uses its own store like any client, through `crate::state`.
//!
//! What a node works with: its directories (`paths.rs`), its listeners (`ports.rs`), the
//! options of its member (`options.rs`), the keys of the cluster (`keys.rs`), and what
//! `kat-state.json` adds to the configuration (`remember.rs`). `reload.rs` handles SIGHUP;
//! `systemd.rs` reports to systemd. `apply.rs` changes the
//! configuration, and `space` watches the quota and the disk. The failures that `init` and `run`
//! share are in `refusals.rs`. `moves/` keeps the nodes connected when their addresses change.
//!
//! While the node runs, its parts share a [`local::NodeContext`]: the periodic tasks (`tasks.rs`), and
//! the pages that commands on the same machine read (`admin_routes.rs`, over `crate::agent::admin`).
//! Such a command finds its data directory with `place.rs`. `web_routes.rs` has the pages that
//! browsers and other members read. `status/` combines what the nodes know about their cluster,
//! and `page/` shows it in a browser, with the last hour and the keys.
//! `access/` revokes certificates and rotates the CA.

mod access;
mod apply;
mod backup;
mod certificates;
mod commands;
mod context;
mod dashboard;
mod data_dir;
mod election;
mod join;
mod keys;
mod moves;
mod options;
mod ports;
mod runtime;
mod space;
mod status;
mod survivors;

pub(crate) use self::commands::cert::{publish_certificates, revoke_certificates, rotate_ca};
pub(crate) use self::commands::cert_list::list_certificates;
pub use self::commands::client_only::{RemoteStore, init_client_only, run_client_only};
pub use self::commands::init::{init, plan};
pub use self::commands::join::{JoinRequest, join};
pub(crate) use self::commands::join_unattended::join_and_exit;
pub(crate) use self::commands::members::issue_certificate;
pub use self::commands::members::{
    ClientFiles, create_token, delete_token, list_tokens, remove_member, write_certificate,
};
pub use self::commands::recover::{StoppedNode, examine};
pub use self::commands::run::{run, run_or_init};
pub use self::commands::snapshot_list::{ListedSnapshot, list as list_snapshots};
pub use self::commands::snapshot_restore::{
    PlannedRestore, RestoreOptions, RestorePlan, Restored, plan as plan_restore,
};
pub use self::commands::snapshot_save::{Saved, Target, save as save_snapshot};
pub use self::commands::status::{Status, StoppedStatus, status};
pub(crate) use self::commands::token_file::read_token;
pub use self::context::facts::{
    Alarm, AuthorityFacts, Backup, Checks, ClusterStatus, DiskSpace, Fault, Health, KatLeader,
    LargePrefix, MemberState, NodeFacts, NodeStatus, Position, Problem, Role,
};
pub use self::data_dir::paths::{Paths, choose as choose_paths};
pub use self::data_dir::remember::{client_certificate, endpoint, endpoints_of_members, remember};
pub use self::runtime::lifecycle::{OnReady, Ready};
pub(crate) use access::{Goal, RotationState};
pub use apply::apply_config;
pub use backup::Progress;
pub use join::{JoinProgress, NewToken, OnJoinProgress, Removal, TokenRow};
pub(crate) use moves::{Reconnection, reconnect};
#[cfg(test)]
pub(crate) use status::combine;
pub use status::{duration, size};
