//! `kat-agent recover`: makes a cluster of one member after a quorum is permanently lost.
//!
//! The other members are removed by commands in the survivor's raft log, without their consent, and
//! the cluster gets another ID. Members that come back are refused, and stop for good
//! (`kat_server::member::lineage`). Everything that the survivor has acknowledged stays; writes
//! that only the others have are lost. The revision is raised, so that watchers notice the loss.
//!
//! `survivor.rs` examines and recovers a member of any mode, and `advice.rs` decides whether that
//! is safe. `member.rs` supplies the identity of a drop-in or embedded member, and `rejoin.rs` adds
//! the other hosts again.

pub mod advice;
mod member;
mod rejoin;
mod survivor;

pub use advice::{Mode, PeerPosition};
pub use member::{examine_member, join_command};
pub use rejoin::Rejoin;
pub use survivor::{Survivor, query_others};
