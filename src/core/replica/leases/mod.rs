//! The time of leases, which exists only in the memory of the raft leader.
//!
//! The store knows which leases exist. `lessor` knows when each expires, `time` excuses the time
//! in which no renewal could arrive, and `checkpoints` records the rest of each TTL in the log.

pub(super) mod checkpoints;
pub(super) mod lessor;
pub(super) mod revocations;
pub(super) mod time;
