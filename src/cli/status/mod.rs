//! `kat-agent status`.
//!
//! `command.rs` queries and prints the status. `wrap.rs` fits the lines into a terminal.

mod command;
pub(crate) mod wrap;

pub(crate) use command::{StatusArgs, run};
