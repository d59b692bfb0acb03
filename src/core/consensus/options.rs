//! [`Options`]: how raft is set up.

use raft::{Config, ReadOnlyOption};

use super::retention::Retention;
use crate::budget;
use kat_proto::ids::{LogIndex, MemberId};

/// The entries of one append message.
pub(super) const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Append messages on their way to one peer; with the bytes of each, 256 MiB.
const INFLIGHT_MESSAGES_MAX: usize = 256;
/// Entries that are not yet committed; a proposal beyond is refused.
pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// Committed entries that one ready carries.
const COMMITTED_BYTES_MAX: usize = 16 << 20;

/// What an operator's profile and the simulator decide.
#[derive(Clone, Debug)]
pub struct Options {
    /// Ticks without a leader after which a member campaigns.
    pub election_ticks: usize,
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// The exact election timeout in ticks, where chance is not wanted.
    pub election_ticks_exact: Option<usize>,
    /// How far the store had applied when it was opened.
    pub applied: LogIndex,
    /// How much of the log is kept for members that fall behind.
    pub retention: Retention,
}

impl Options {
    /// The configuration of a member's raft.
    pub(super) fn config(&self, member: MemberId) -> Config {
        let exact = self.election_ticks_exact;
        Config {
            id: member.0,
            election_tick: exact.unwrap_or(self.election_ticks),
            heartbeat_tick: self.heartbeat_ticks,
            min_election_tick: exact.unwrap_or(self.election_ticks),
            max_election_tick: exact.map_or(2 * self.election_ticks, |ticks| ticks + 1),
            applied: self.applied.0,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // raft 0.7 puts entries behind an empty append without looking
            // where they begin; the follower then acknowledges one too many.
            batch_append: false,
            max_uncommitted_size: budget::scaled_queue(UNCOMMITTED_BYTES_MAX) as u64,
            max_committed_size_per_ready: budget::scaled(COMMITTED_BYTES_MAX) as u64,
            ..Config::default()
        }
    }
}
