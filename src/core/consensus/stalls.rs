//! [`Stalls`]: keeps a member that makes no progress from leading.
//!
//! raft judges a member by its messages, and a member sends those while its disk or its store
//! stands still. So the caller reports the member's [`Condition`] with each tick.
//!
//! - A follower that is not well sets `reject` in its heartbeat responses. Stock etcd and earlier
//!   releases ignore the field there, and always count as well.
//! - A stuck leader gives up only if the voters that are well are a majority. When all disks
//!   pause, or the quorum needs this member, another leader would do no better.
//! - It asks one voter to take over, then another, and then steps down: a transfer needs a voter
//!   that has the whole log, and the entries that it lacks may be on the stuck disk.
//! - A stuck follower campaigns late. It must campaign in the end, because it may have the only
//!   copy of a committed entry.

use raft::{Raft, RawNode, StateRole};

use super::followers::Followers;
use super::log::Log;
use super::succession::well_voters;
use kat_proto::kat::peer::{Message, MessageType};

/// Election timeouts by which a stuck member delays its campaign.
const CAMPAIGN_DELAY: usize = 3;

/// Whether the work of a member advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    /// It does, or there is none.
    #[default]
    Well,
    /// It pauses. The member is no good successor.
    Slow,
    /// It stands still. The member must not lead.
    Stuck,
}

/// The condition of this member, and what raft has done about it.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    pub(super) condition: Condition,
    /// Ticks for which this stuck leader has tried to hand over.
    yielding: usize,
    /// The voter that it asked last.
    asked: Option<u64>,
    /// Ticks by which this stuck follower has delayed its campaign.
    delayed: usize,
}

impl Stalls {
    /// Acts on the condition, and returns whether raft gets this tick.
    pub(super) fn before_tick(&mut self, node: &mut RawNode<Log>, followers: &Followers) -> bool {
        if self.condition != Condition::Stuck {
            *self = Stalls { condition: self.condition, ..Stalls::default() };
            return true;
        }
        if node.raft.state == StateRole::Leader {
            self.give_up(node, followers);
            return true;
        }
        (self.yielding, self.asked) = (0, None);
        !self.delays_campaign(&mut node.raft)
    }

    fn give_up(&mut self, node: &mut RawNode<Log>, followers: &Followers) {
        let well = well_voters(&node.raft, followers);
        if well.len() <= voters(&node.raft) / 2 {
            return;
        }
        let timeout = node.raft.election_timeout();
        if self.yielding >= timeout {
            let term = node.raft.term;
            node.raft.become_follower(term, 0);
        } else if self.yielding.is_multiple_of(timeout.div_ceil(2)) {
            self.asked = well.into_iter().rfind(|id| Some(*id) != self.asked);
            self.asked.into_iter().for_each(|id| node.transfer_leader(id));
        }
        self.yielding += 1;
    }

    fn delays_campaign(&mut self, raft: &mut Raft<Log>) -> bool {
        let due = raft.randomized_election_timeout();
        let delays = raft.election_elapsed + 1 >= due
            && self.delayed < CAMPAIGN_DELAY * raft.election_timeout()
            && voters(raft) > 1;
        if delays {
            // The timeout has passed, so this member votes for others.
            raft.election_elapsed = due;
        }
        self.delayed = if delays { self.delayed + 1 } else { 0 };
        delays
    }

    /// Reports the condition to the leader.
    pub(super) fn mark(&self, messages: &mut [Message]) {
        if self.condition != Condition::Well {
            for message in messages {
                message.reject |= message.r#type() == MessageType::MsgHeartbeatResponse;
            }
        }
    }
}

fn voters(raft: &Raft<Log>) -> usize {
    raft.prs().conf().voters().ids().iter().count()
}
