//! Snapshots between members: the whole store, for a member that the raft log cannot catch up.
//!
//! The raft leader streams the rows of a pinned view (`send.rs`), and the follower imports them
//! while they arrive (`receive.rs`). `arrivals.rs` admits one snapshot at a time, and `room.rs`
//! checks the disk space for it. `failures.rs` stops repeated transfers of an unusable snapshot.
//! `source.rs` reads the store, also for a repair.

pub(super) mod arrivals;
mod failures;
pub(super) mod receive;
pub(super) mod room;
pub(super) mod send;
pub(super) mod source;
