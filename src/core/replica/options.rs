//! [`Options`]: how a member is set up.

use std::time::Duration;

use super::clock::Timings;
use crate::consensus::Retention;
use crate::store;

/// The settings of a member, from the operator's configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The heartbeat interval, the election timeout and the request timeout.
    pub timings: Timings,
    /// The maximum size of an encoded proposal, in bytes.
    pub request_bytes_max: usize,
    /// The settings of the store.
    pub store: store::Options,
    /// The time to apply an entry above which the member logs a warning.
    pub slow_apply: Duration,
    /// The pause between two batches of deleting compacted rows. With `None`, a batch runs after
    /// each batch of applied entries, and whenever the applier is idle.
    pub compaction_pause: Option<Duration>,
    /// A fixed election timeout in ticks, instead of a random one, for deterministic runs.
    pub election_ticks_exact: Option<usize>,
    /// Whether the first election timeout after the start is shorter than the others.
    pub advances_election: bool,
    /// Whether the member removes all other members at startup, without a quorum.
    pub force_new_cluster: bool,
    /// The thresholds for truncating the raft log, which decide how much is kept for lagging
    /// members.
    pub retention: Retention,
}
