//! `kat-agent top`: shows which prefixes, clients, keys and watches load the cluster.
//!
//! `command.rs` asks a member, and `columns.rs` makes a table of its answer. `screen.rs` turns keys
//! and answers into lines, without any I/O. Only `terminal.rs` changes the terminal.

mod columns;
mod command;
mod screen;
mod terminal;
#[cfg(test)]
mod tests;

pub(crate) use command::{TopArgs, run};
