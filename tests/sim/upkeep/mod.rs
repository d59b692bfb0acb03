//! The surroundings in which the procedures of `kat_upkeep` run: a machine, a peer port, a process.
//!
//! Nothing here decides on a repair. These files stand in for `server/member/repair/disk.rs`,
//! `wire/transport/network.rs` and `server/member/lifecycle.rs`.

mod kubernetes;
mod machine;
mod port;
mod process;
pub mod row;

pub use kubernetes::{Objects, pod_url, statefulset};
pub use machine::{Action, Machine, Room};
pub use port::Switch;
pub use process::{Process, Stage};
