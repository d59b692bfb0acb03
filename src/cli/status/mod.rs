//! `kat-agent status`.
//!
//! `command.rs` asks and prints. `fix.rs` makes the commands of the advice ready to paste, and
//! `wrap.rs` fits the lines into a terminal.

mod command;
mod fix;
pub(crate) mod wrap;

pub(crate) use command::{StatusArgs, run};
