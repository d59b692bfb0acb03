//! The state that the features of a running node share.
//!
//! - `node.rs`: `NodeContext`, the handle that each task and route receives.
//! - `memory.rs`: the findings of the periodic tasks, for the status.
//! - `location.rs`: the current address of the node.

pub(super) mod config_file;
pub(super) mod location;
pub(super) mod memory;
pub(super) mod node;
#[cfg(test)]
pub(super) mod tests;
