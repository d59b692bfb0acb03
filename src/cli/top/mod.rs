//! `kat-agent top`: shows which prefixes, clients, keys and watches load the cluster.
//!
//! `command.rs` queries a member, and `columns.rs` formats the answer as a table. `screen.rs` turns
//! key presses and answers into lines, without any I/O. Only `terminal.rs` touches the terminal.

mod columns;
mod command;
mod screen;
mod terminal;
#[cfg(test)]
mod tests;

pub(crate) use command::{TopArgs, run};
