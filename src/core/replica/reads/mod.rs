//! Linearizable reads, which wait for raft's read index and never enter the log.
//!
//! `groups` lets the reads of one thread share a wait; `rounds` sends one ReadIndex round for all
//! groups, and repeats it until a leader responds.

pub(super) mod groups;
pub(super) mod rounds;
