//! `kat-agent snapshot restore`.
//!
//! `command.rs` finds the mode from the flags of `args.rs`, and restores a node or a pod.
//! `member.rs` restores a drop-in or embedded member. `plan.rs` prints the plan of both.

mod args;
mod command;
mod member;
mod plan;

pub(crate) use args::RestoreArgs;
pub(crate) use command::run_restore;
