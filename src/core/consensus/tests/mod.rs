//! Tests of the parts of consensus, each against its own contract. `cluster.rs` connects a few
//! members in memory. The simulator checks the invariants of the whole under random faults, but
//! cannot notice a rule that only saves time or memory.

mod cluster;
mod codec;
mod commits;
mod elections;
mod fetches;
mod followers;
mod forks;
mod members;
mod rows;
mod stalls;
mod storage;
