//! The commands that an operator runs on a node, one file each.
//!
//! `init`, `join` and `run` prepare a data directory, and then start the runtime; `restart.rs`
//! chooses the configuration of an existing node, and `client_only.rs` runs one without a member.
//! The other commands ask the running node over its admin socket, or read a stopped node's files.

pub(super) mod cert;
pub(super) mod cert_list;
pub(super) mod client_only;
pub(super) mod init;
pub(super) mod join;
pub(super) mod join_unattended;
pub(super) mod members;
pub(super) mod recover;
pub(super) mod restart;
pub(super) mod run;
pub(super) mod snapshot_list;
pub(super) mod snapshot_restore;
pub(super) mod snapshot_save;
pub(super) mod status;
pub(super) mod token_file;
