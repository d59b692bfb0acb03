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
//! While the node runs, its parts share a [`local::Local`]: the periodic tasks (`tasks.rs`), and
//! the pages that commands on the same machine read (`admin_pages.rs`, over `crate::agent::admin`).
//! Such a command finds its data directory with `place.rs`. `web_pages.rs` has the pages that
//! browsers and other members read. `status/` combines what the nodes know about their cluster,
//! and `page/` shows it in a browser, with the last hour and the keys.
//! `access/` revokes certificates and rotates the CA.

mod access;
mod admin_pages;
mod apply;
mod backup;
mod certificates;
mod client_only;
mod election;
mod fence;
mod init;
mod join;
mod keys;
mod lifecycle;
mod lineage;
mod local;
mod moves;
mod options;
mod page;
mod paths;
mod place;
mod ports;
mod recover;
mod refusals;
mod reload;
mod remember;
mod restart;
mod run;
mod space;
mod state_file;
mod status;
mod survivors;
mod systemd;
mod tasks;
mod web_pages;

pub(crate) use access::{
    Goal, RotationState, list_certificates, publish_certificates, revoke_certificates, rotate_ca,
};
pub use apply::apply_config;
pub use backup::{
    ListedSnapshot, PlannedRestore, Progress, RestoreOptions, RestorePlan, Restored, Saved, Target,
    list_snapshots, plan_restore, save_snapshot,
};
pub use client_only::{RemoteStore, init_client_only, run_client_only};
pub use init::{init, plan};
pub(crate) use join::issue_certificate;
pub use join::{
    ClientFiles, JoinRequest, NewToken, News, OnNews, Removal, TokenRow, create_token,
    delete_token, join, list_tokens, remove_member, write_certificate,
};
pub(crate) use join::{join_and_exit, read_token};
pub use lifecycle::{OnReady, Ready};
pub(crate) use moves::{Reconnection, reconnect};
pub use paths::{Paths, choose as choose_paths};
pub use recover::{StoppedNode, examine};
pub use remember::{client_certificate, endpoint, endpoints_of_members, remember};
pub use run::{run, run_or_init};
#[cfg(test)]
pub(crate) use status::combine;
pub use status::{
    Alarm, AuthorityFacts, Backup, Checks, ClusterStatus, DiskSpace, Fault, Health, KatLeader,
    LargePrefix, MemberState, NodeFacts, NodeStatus, Position, Problem, Role, Status,
    StoppedStatus, duration, size, status,
};
