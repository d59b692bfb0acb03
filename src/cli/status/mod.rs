//! `kat-agent status`.
//!
//! `command.rs` asks and prints. `wrap.rs` fits the lines into a terminal.

mod command;
pub(crate) mod wrap;

pub(crate) use command::{StatusArgs, run};
