//! The deadlines of leases, which exist only in the memory of the raft leader.
//!
//! The store knows which leases exist. `lessor` knows when each expires, `time` leaves out pauses
//! in which no renewal could arrive, and `checkpoints` records each remaining TTL in the log.
//! `handover` passes the remaining times to the next leader.

pub(super) mod checkpoints;
pub(super) mod handover;
pub(super) mod lessor;
pub(super) mod revocations;
pub(super) mod time;
