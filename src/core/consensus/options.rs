//! [`Options`]: how raft is set up.

use raft::{Config, ReadOnlyOption};

use super::retention::Retention;
use crate::budget;
use kat_proto::ids::{LogIndex, MemberId};

/// The maximum bytes of entries in one append message.
pub(super) const APPEND_MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of append messages in flight to one peer: 256 MiB at 1 MiB each.
const INFLIGHT_MESSAGES_MAX: usize = 256;
/// The maximum bytes of uncommitted entries. raft drops proposals beyond this limit.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// The maximum bytes of committed entries in one raft `Ready`.
const READY_COMMITTED_BYTES_MAX: usize = 16 << 20;

/// The raft settings that come from the operator's configuration or from the simulator.
#[derive(Clone, Debug)]
pub struct Options {
    /// Ticks without a leader after which a member campaigns.
    pub election_ticks: usize,
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// A fixed election timeout in ticks, instead of a random one, for deterministic runs.
    pub election_ticks_exact: Option<usize>,
    /// The store's applied index when the store was opened.
    pub applied: LogIndex,
    /// The thresholds for truncating the raft log, which decide how much is kept for lagging
    /// members.
    pub retention: Retention,
}

impl Options {
    /// Returns the `raft` crate's configuration for a member.
    pub(super) fn to_raft_config(&self, member: MemberId) -> Config {
        let exact = self.election_ticks_exact;
        Config {
            id: member.0,
            election_tick: exact.unwrap_or(self.election_ticks),
            heartbeat_tick: self.heartbeat_ticks,
            min_election_tick: exact.unwrap_or(self.election_ticks),
            max_election_tick: exact.map_or(2 * self.election_ticks, |ticks| ticks + 1),
            applied: self.applied.0,
            max_size_per_msg: APPEND_MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // raft 0.7 adds entries to an empty append without checking where they begin; the
            // follower then acknowledges one entry too many.
            batch_append: false,
            max_uncommitted_size: budget::scaled_queue(UNCOMMITTED_BYTES_MAX) as u64,
            max_committed_size_per_ready: budget::scaled(READY_COMMITTED_BYTES_MAX) as u64,
            ..Config::default()
        }
    }
}
