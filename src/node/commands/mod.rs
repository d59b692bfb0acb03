//! The commands that an operator runs on a node.
//!
//! `init.rs`, `join.rs` and `run.rs` prepare a data directory and start the runtime. `restart.rs`
//! chooses the configuration of an existing node, and `client_only.rs` runs a node without a
//! member. `join_unattended.rs` joins from scripts and the service, and `token_file.rs` reads the
//! token. `join_service.rs` starts the service after a join, and `leave.rs` undoes both.
//! The other commands call the running node over its admin socket, or work on its files.

pub(super) mod cert;
pub(super) mod client_only;
pub(super) mod init;
pub(super) mod join;
pub(super) mod join_service;
pub(super) mod join_unattended;
pub(super) mod leave;
pub(super) mod members;
pub(super) mod recover;
pub(super) mod restart;
pub(super) mod run;
pub(super) mod snapshot_list;
pub(super) mod snapshot_restore;
pub(super) mod snapshot_save;
pub(super) mod start_check;
pub(super) mod status;
#[cfg(test)]
mod tests;
pub(super) mod token_file;
