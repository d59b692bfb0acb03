//! [`Changes`]: changes of the cluster's members on their way into the log.
//!
//! raft makes one change at a time, and turns any other that a leader is given meanwhile
//! into an empty entry, whose caller would wait for ever. So changes wait here, on the
//! raft leader, also those that other members have passed on. A member that passes one on
//! does so again when the raft leader changes or nothing comes of it: the store refuses a
//! change that was made before, and the first answer is the one that counts.

use std::collections::VecDeque;
use std::time::Duration;

use super::failure::Unavailable;
use super::inbox::Proposal;
use super::shared::Shared;
use crate::consensus::{Change, Core, Role};
use crate::store::Membership;
use kat_proto::ids::{LogIndex, Term};

/// Changes of other members' callers that wait here; one beyond is dropped, and its
/// member passes it on again.
const FORWARDED_MAX: usize = 256;
/// How long the log may take for a change before it is proposed again.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Changes that wait, the first of them perhaps proposed.
#[derive(Default)]
pub(super) struct Changes {
    waiting: VecDeque<Waiting>,
    /// Since when, and in which term, the first one is in the log or on its way.
    proposed: Option<(Term, Duration)>,
    /// The term and the index of the entry that ends a migration.
    finishing: Option<(Term, LogIndex)>,
}

struct Waiting {
    /// What raft has to know; `None` for a change of URLs, which is made once.
    change: Option<Change>,
    /// What the store carries out.
    entry: Vec<u8>,
    /// The caller on this member; `None` if it is on another one.
    count: Option<u64>,
}

impl Changes {
    /// Takes the change of a caller on this member.
    pub(super) fn push(&mut self, change: Option<Change>, proposal: Proposal) {
        let count = Some(proposal.count);
        self.waiting.push_back(Waiting { change, entry: proposal.into_entry(), count });
    }

    /// Proposes the end of a migration, if this member leads these members and no change of them
    /// is pending. Further changes wait until it is applied.
    pub(super) fn finish(
        &mut self,
        members: &Membership,
        proposal: Proposal,
        core: &mut Core,
        shared: &Shared,
    ) {
        let (role, count) = (core.role(), proposal.count);
        let is_settled = role.is_leader && core.may_change();
        if is_settled
            && shared.reader.membership() == *members
            && core.propose(proposal.into_entry())
        {
            self.finishing = Some((role.term, core.last().0));
        } else {
            shared.pending.fail(&[count], Unavailable::LeaderChanged);
        }
    }

    /// Takes the change that another member has passed on.
    pub(super) fn push_forwarded(&mut self, change: Change, entry: Vec<u8>) {
        let is_waiting = self.waiting.iter().any(|waiting| waiting.entry == entry);
        if !is_waiting && self.waiting.len() < FORWARDED_MAX {
            self.waiting.push_back(Waiting { change: Some(change), entry, count: None });
        }
    }

    /// Proposes the first change, if none is under way.
    pub(super) fn propose(&mut self, core: &mut Core, shared: &Shared, now: Duration) {
        let role = core.role();
        self.forget_answered(shared);
        let is_proposed = |(term, since): (Term, Duration)| {
            term == role.term && now < since.saturating_add(RETRY_AFTER)
        };
        let is_busy = self.proposed.is_some_and(is_proposed) || core.is_transferring();
        self.finishing.take_if(|(term, at)| *term != role.term || *at <= shared.progress.applied());
        if is_busy || self.finishing.is_some() || !core.may_change() {
            return;
        }
        self.proposed = None;
        let Some(next) = self.waiting.front() else { return };
        if next.change == Some(Change::Leave(shared.identity.member)) && hands_over(core, role) {
            return;
        }
        let is_taken = match next.change {
            Some(change) => core.propose_change(change, next.entry.clone()),
            None => core.propose(next.entry.clone()),
        };
        if is_taken {
            self.proposed = Some((role.term, now));
        }
        // One that is not repeated needs no place here.
        if next.count.is_none() || next.change.is_none() || !is_taken {
            let count = self.waiting.pop_front().and_then(|waiting| waiting.count);
            self.proposed = None;
            if let (false, Some(count)) = (is_taken, count) {
                shared.counters.proposals_failed.inc();
                shared.pending.fail(&[count], Unavailable::Overloaded);
            }
        }
    }

    /// Forgets the changes whose callers were answered or have gone.
    fn forget_answered(&mut self, shared: &Shared) {
        let first = self.waiting.front().map(|first| first.count);
        let waits = |count: u64| shared.pending.is_waiting_untimed(count);
        self.waiting.retain(|waiting| waiting.count.is_none_or(waits));
        if self.waiting.front().map(|first| first.count) != first {
            self.proposed = None;
        }
    }
}

/// A raft leader does not remove itself: it hands leadership over, and the next leader
/// removes it. Otherwise the last of the others might never learn that the removal was
/// committed, and wait for the vote of a member that is gone. Returns whether the change
/// has to wait for that.
fn hands_over(core: &mut Core, role: Role) -> bool {
    if !role.is_leader || core.is_sole_voter() {
        return false;
    }
    if let Some(successor) = core.successor() {
        core.transfer_leader(successor);
    }
    true
}
