//! The command line of `kat-agent`: one file for each command.
//!
//! A command parses its arguments, calls `crate::agent`, and prints the result. `command.rs`
//! chooses the command and returns the exit code. `global.rs` has what all commands share, and
//! `node_args.rs` the flags of a node. `apply.rs` is `kat-agent config apply`.
//! `kat-agent etcd` (`etcd.rs`) has the flags of etcd, which clap cannot parse.
//!
//! - Results are printed to standard output, and everything else to standard error.
//! - There are no flags without an effect, except those of etcd.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "commands print their results")]

mod apply;
mod cert;
mod command;
mod completion;
mod config;
mod confirm;
mod env;
mod etcd;
mod global;
mod init;
mod join;
mod member;
mod node_args;
mod progress;
mod reconnect;
mod recover;
#[cfg(test)]
mod reference;
mod rotate_ca;
mod run;
mod snapshot;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod version;

pub use command::main;
