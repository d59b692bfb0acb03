//! The server side of `kat-agent`: a node of a KAT cluster, or a drop-in replacement for etcd.
//!
//! The commands in `crate::cli` parse the command line and call this module.
//!
//! ```text
//!   node  ┐
//!   etcd  ├─ migration ─ member ─ process ─ log ─ errors ─ config
//!   embed ┘
//! ```
//!
//! - `node` implements a KAT node and its commands, such as `init`, `join`, `run` and `recover`.
//! - `etcd` implements `kat-agent etcd`, which replaces an etcd server.
//! - [`embed`] starts a member inside another Rust program.
//! - `member` runs one member of an etcd cluster, for each of these three.
//! - `migration` takes over the data directory of stock etcd, and gives it back.
//! - `admin` is the Unix socket through which local commands reach the running node.
//! - `pki` issues and revokes node and client certificates.
//! - `process` handles signals, resource limits and panics; `log` formats and writes log lines.
//! - `errors` defines the errors that the operator sees, and their exit codes; `units`
//!   formats durations and sizes.
//! - [`config`] parses `cluster.kat` and its overrides.
//!
//! Imports go to the right only; `tests/tidy/modules.rs` checks this.

mod admin;
pub mod config;
pub mod embed;
mod errors;
mod etcd;
mod log;
mod member;
pub(crate) mod migration;
mod node;
mod pki;
mod process;
mod units;

pub use crate::api::ETCD_VERSION;
pub use errors::{Failure, Report, quoted};
pub(crate) use etcd::run_proxy_until_signal;
pub use etcd::{
    Ended, FlagError, Flags, Settings, help as etcd_help, is_proxy,
    log_refusal as log_etcd_refusal, proxy_help, run_proxy, serve as serve_etcd,
    start_log as start_etcd_log,
};
#[cfg(test)]
pub(crate) use etcd::{flag_rows as etcd_flag_rows, gate_rows as etcd_gate_rows};
pub use log::flush as flush_log;
pub(crate) use log::printable;
#[cfg(test)]
pub(crate) use node::combine;
pub use node::{
    Alarm, AuthorityFacts, Backup, Checks, ClusterStatus, DiskSpace, Fault, Health, KatLeader,
    LargePrefix, MemberState, NodeFacts, NodeStatus, Position, Problem, Role, Status,
    StoppedStatus, status,
};
pub use node::{
    ClientFiles, JoinProgress, JoinRequest, ListedSnapshot, NewToken, OnJoinProgress, OnReady,
    Paths, PlannedRestore, Progress, Ready, RemoteStore, Removal, RestoreOptions, RestorePlan,
    Restored, Saved, StoppedNode, Target, TokenRow, apply_config, choose_paths, client_certificate,
    create_token, delete_token, endpoint, endpoints_of_members, examine, init, init_client_only,
    join, list_snapshots, list_tokens, plan, plan_restore, remember, remove_member, run,
    run_client_only, run_or_init, save_snapshot, write_certificate,
};
pub(crate) use node::{
    Goal, RotationState, issue_certificate, list_certificates, publish_certificates,
    revoke_certificates, rotate_ca,
};
pub(crate) use node::{Reconnection, reconnect};
pub(crate) use node::{RemoteTls, init_with_tls, run_with_tls};
pub(crate) use node::{join_and_exit, read_token, save_with_warning};
pub use process::{exit_on_panic, raise_open_files, yield_to_others};
pub(crate) use process::{exit_on_signals, take_over_signals};
pub use units::{duration, size};
// The names in release fe73450.
pub use node::{JoinProgress as News, OnJoinProgress as OnNews};
