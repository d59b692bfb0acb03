//! The state that the features of a running node share.
//!
//! `node.rs` is the handle that each task and route gets. It holds the observations for the status
//! (`memory.rs`, in the forms of `facts.rs`), the samples for the charts (`samples.rs`), and the
//! current address (`location.rs`).

pub(super) mod facts;
pub(super) mod location;
pub(super) mod memory;
pub(super) mod node;
pub(super) mod samples;
pub(super) mod sync_times;
