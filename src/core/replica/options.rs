//! [`Options`]: how a member is set up.

use std::time::Duration;

use super::clock::Timings;
use crate::consensus::Retention;
use crate::store;

/// What an operator's configuration decides.
#[derive(Clone, Debug)]
pub struct Options {
    /// Clocks.
    pub timings: Timings,
    /// The largest encoded proposal.
    pub request_bytes_max: usize,
    /// The store's.
    pub store: store::Options,
    /// From when on an application is slow, and told in the log.
    pub slow_apply: Duration,
    /// The pause between two steps of a compaction. `None`: a step whenever nothing else is to
    /// be applied, and behind each round of entries.
    pub compaction_pause: Option<Duration>,
    /// The exact election timeout in ticks, where chance is not wanted.
    pub election_ticks_exact: Option<usize>,
    /// Whether the first election timeout after the start is shorter than the others.
    pub advances_election: bool,
    /// Whether the member removes all other members, without their consent.
    pub force_new_cluster: bool,
    /// How much of the log is kept for members that fall behind.
    pub retention: Retention,
}
