//! [`StallPolicy`]: keeps a member that makes no progress from leading.
//!
//! raft judges a member by its messages, and a member still sends messages while its disk or its
//! store hangs. So the caller reports the member's [`StallLevel`] with each tick.
//!
//! - A slow or stuck follower sets `reject` in its heartbeat responses. Stock etcd and earlier kat
//!   releases ignore the field there, and always count as healthy.
//! - A stuck leader gives up leadership only if the healthy voters are a majority. When all disks
//!   pause, or the quorum needs this member, another leader would do no better.
//! - A stuck leader tries a transfer to one voter, then to another, and then steps down. A transfer
//!   needs a voter with the whole log, and the entries that it lacks may be on the stuck disk.
//! - A stuck follower campaigns late. It must campaign in the end, because it may have the only
//!   copy of a committed entry.
//! - A distant follower campaigns late too, by less. A nearer voter then wins, and the long round
//!   trip does not split the vote.

use raft::{Raft, RawNode, StateRole};

use super::followers::FollowerHealth;
use super::log::Log;
use super::succession::healthy_voters;
use kat_proto::kat::peer::{Message, MessageType};

/// Election timeouts by which a stuck member delays its campaign.
const STUCK_CAMPAIGN_DELAY_TIMEOUTS: usize = 3;

/// Whether a member is making progress with its work, as its watchdog measures it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StallLevel {
    /// The member makes progress, or is idle.
    #[default]
    Well,
    /// The member has paused briefly, so it is a poor choice as the next leader.
    Slow,
    /// The member has stopped making progress, and must not be the leader.
    Stuck,
}

/// Keeps a stalled member from leading: a stuck leader gives up leadership, and a stuck follower
/// campaigns late.
#[derive(Debug, Default)]
pub(super) struct StallPolicy {
    pub(super) condition: StallLevel,
    /// Whether other voters would commit clearly sooner than this one.
    pub(super) is_distant: bool,
    /// Ticks for which this stuck leader has tried to transfer leadership.
    yielding: usize,
    /// The target of the last attempt to transfer leadership.
    asked: Option<u64>,
    /// Ticks by which this follower has delayed its campaign.
    delayed: usize,
}

impl StallPolicy {
    /// Transfers leadership if this member is stuck, and delays a campaign if it is stuck or
    /// distant. Returns whether the caller should tick raft.
    pub(super) fn handle_stall_before_tick(
        &mut self,
        node: &mut RawNode<Log>,
        followers: &FollowerHealth,
    ) -> bool {
        let is_stuck = self.condition == StallLevel::Stuck;
        if is_stuck && node.raft.state == StateRole::Leader {
            self.yield_leadership(node, followers);
            return true;
        }
        self.yielding = 0;
        self.asked = None;

        let timeouts = if is_stuck {
            STUCK_CAMPAIGN_DELAY_TIMEOUTS
        } else {
            usize::from(self.is_distant && node.raft.state == StateRole::Follower)
        };
        !self.maybe_delay_campaign(&mut node.raft, timeouts)
    }

    /// Makes one tick's attempt to transfer the leadership of a stuck leader, and steps down after
    /// an election timeout.
    fn yield_leadership(&mut self, node: &mut RawNode<Log>, followers: &FollowerHealth) {
        let well = healthy_voters(&node.raft, followers);
        // Another leader does better only if the other healthy voters are a majority.
        if well.len() <= voter_count(&node.raft) / 2 {
            return;
        }

        let timeout = node.raft.election_timeout();
        if self.yielding >= timeout {
            let term = node.raft.term;
            // The id 0 means that no leader is known.
            node.raft.become_follower(term, 0);
        } else if self.yielding.is_multiple_of(timeout.div_ceil(2)) {
            // The second attempt, after half a timeout, goes to another voter.
            self.asked = well.into_iter().rfind(|id| Some(*id) != self.asked);
            if let Some(successor) = self.asked {
                node.transfer_leader(successor);
            }
        }
        self.yielding += 1;
    }

    fn maybe_delay_campaign(&mut self, raft: &mut Raft<Log>, timeouts: usize) -> bool {
        let due = raft.randomized_election_timeout();
        let delays = raft.election_elapsed + 1 >= due
            && self.delayed < timeouts * raft.election_timeout()
            && voter_count(raft) > 1;
        if delays {
            // The timeout has passed, so this member votes for others.
            raft.election_elapsed = due;
        }
        self.delayed = if delays { self.delayed + 1 } else { 0 };
        delays
    }

    /// Sets `reject` in outgoing heartbeat responses, to report a stall to the leader.
    pub(super) fn report_stall_in_heartbeats(&self, messages: &mut [Message]) {
        if self.condition != StallLevel::Well {
            for message in messages {
                message.reject |= message.r#type() == MessageType::MsgHeartbeatResponse;
            }
        }
    }
}

fn voter_count(raft: &Raft<Log>) -> usize {
    raft.prs().conf().voters().ids().iter().count()
}
