//! [`MembershipChangeQueue`]: the queue of membership changes that wait to be proposed.
//!
//! raft allows one pending change, and turns any further change into an empty entry, whose caller
//! would wait forever. So changes wait here, on the leader, including those that other members have
//! forwarded. A member forwards its change again when the leader changes or the attempt times out:
//! the store rejects a change that was already made, and only the first result counts.
//!
//! A change may have a [`MembershipPrecondition`], such as the quorum check. The caller's member
//! runs the check before each attempt, and sends its applied index with the change. The leader
//! drops the attempt if the log has another change after that index. The caller's member sees that
//! other change too, and checks again. So a change applies to exactly the member list on which it
//! was checked.

use std::collections::VecDeque;
use std::time::Duration;

use super::change_check::MembershipPrecondition;
use super::failure::Unavailable;
use super::inbox::Proposal;
use super::shared::ReplicaState;
use crate::consensus::{Change, CommittedEntry, Core, Role};
use crate::store::{GRANTS_FORMAT, Membership};
use kat_proto::ids::{LogIndex, MemberId, Term};

/// The queue length at which forwarded membership changes are dropped. The member that forwarded a
/// dropped change repeats it.
const QUEUED_CHANGES_MAX: usize = 256;
/// How long a proposed membership change may stay uncommitted before it is proposed again.
const CHANGE_RETRY_AFTER: Duration = Duration::from_secs(5);
/// The delay between the end of a member's leadership and its removal. The member still has to
/// forward the proposals that followers sent to it, and the removal closes its connections.
const FORMER_LEADER_REMOVAL_DELAY: Duration = Duration::from_secs(1);

/// The queue of membership changes. Only the first change may have been proposed.
#[derive(Default)]
pub(super) struct MembershipChangeQueue {
    waiting: VecDeque<QueuedMembershipChange>,
    /// The term and index of the proposed entry that finishes a migration, until it is applied.
    finishing: Option<(Term, LogIndex)>,
    /// The last committed entry that the driver has seen.
    committed: LogIndex,
    /// An index after which no committed entry adds, removes or promotes a member.
    last_change: LogIndex,
    /// The last other member that was the leader, and the time when this member succeeded it by
    /// committing an entry of its own term.
    other_leader: Option<(MemberId, Duration)>,
}

struct QueuedMembershipChange {
    /// The change for raft; `None` for an update of peer URLs, which is proposed only once.
    change: Option<Change>,
    /// The encoded command that the store applies.
    entry: Vec<u8>,
    /// The local proposal id under which the change's caller waits; `None` for a forwarded change.
    count: Option<u64>,
    check: Option<MembershipPrecondition>,
    /// The last attempt by the caller's member to propose this change.
    attempt: Option<ProposalAttempt>,
    /// Whether an earlier attempt may take effect although another membership change came first.
    /// That is possible if the attempt went to a leader that may run etcd, or may be in a snapshot.
    is_in_doubt: bool,
}

/// One attempt to propose a membership change.
#[derive(Clone, Copy)]
struct ProposalAttempt {
    /// The applied index at which the change's precondition was checked.
    checked_at: LogIndex,
    /// The term in which the change was proposed; `None` for a forwarded change.
    term: Option<Term>,
    /// The time at which the attempt counts as lost.
    deadline: Duration,
}

impl MembershipChangeQueue {
    /// Queues the membership change of a caller on this member.
    pub(super) fn push(&mut self, change: Option<Change>, mut proposal: Proposal) {
        let count = Some(proposal.count);
        let check = proposal.check.take();
        self.waiting.push_back(QueuedMembershipChange {
            change,
            entry: proposal.into_entry_data(),
            count,
            check,
            attempt: None,
            is_in_doubt: false,
        });
    }

    /// Proposes the entry that finishes a migration from etcd, if this member is the leader, the
    /// membership still equals `members`, and no membership change is pending. Later changes wait
    /// until the entry is applied.
    pub(super) fn propose_migration_finish(
        &mut self,
        members: &Membership,
        proposal: Proposal,
        core: &mut Core,
        shared: &ReplicaState,
    ) {
        let role = core.role();
        // `count` is the local proposal id under which the caller waits.
        let count = proposal.count;
        let is_settled = role.is_leader && core.may_change();
        if is_settled
            && shared.reader.membership() == *members
            && core.propose(proposal.into_entry_data())
        {
            self.finishing = Some((role.term, core.last().0));
        } else {
            shared.pending.fail_proposals(&[count], Unavailable::LeaderChanged);
        }
    }

    /// Queues a membership change that another member has forwarded.
    pub(super) fn push_forwarded(
        &mut self,
        change: Change,
        entry: Vec<u8>,
        checked_at: LogIndex,
        now: Duration,
    ) {
        // A repeated change replaces its earlier attempt.
        self.waiting.retain(|waiting| waiting.count.is_some() || waiting.entry != entry);

        // Only a change of a caller on this member can still have the same entry.
        let is_own = self.waiting.iter().any(|waiting| waiting.entry == entry);
        if !is_own && self.waiting.len() < QUEUED_CHANGES_MAX {
            let attempt = Some(ProposalAttempt {
                checked_at,
                term: None,
                deadline: now + CHANGE_RETRY_AFTER,
            });
            self.waiting.push_back(QueuedMembershipChange {
                change: Some(change),
                entry,
                count: None,
                check: None,
                attempt,
                is_in_doubt: false,
            });
        }
    }

    /// Removes newly committed changes from the queue. The applier answers their callers.
    pub(super) fn on_committed(&mut self, entries: &[CommittedEntry]) {
        for entry in entries {
            self.skip_unseen_entries(LogIndex(entry.index.0 - 1));
            self.committed = self.committed.max(entry.index);
            let Some(change) = entry.change else { continue };
            self.waiting.retain(|waiting| waiting.entry != entry.data);
            if !matches!(change, Change::Update(_)) {
                self.last_change = self.last_change.max(entry.index);
            }
        }
    }

    /// Skips the committed entries up to `index` that this queue has not seen, from before a
    /// restart or in a snapshot. They are assumed to have changed the membership.
    fn skip_unseen_entries(&mut self, index: LogIndex) {
        if self.committed < index {
            self.committed = index;
            self.last_change = index;
            for waiting in &mut self.waiting {
                waiting.is_in_doubt |= waiting.attempt.is_some();
            }
        }
    }

    /// Proposes the first queued change, unless another change is in progress.
    pub(super) fn maybe_propose_next(
        &mut self,
        core: &mut Core,
        shared: &ReplicaState,
        now: Duration,
    ) {
        let role = core.role();
        self.track_other_leader(role, now);
        if self.waiting.is_empty() {
            return;
        }

        let applied = shared.reader.applied();
        self.skip_unseen_entries(applied);
        self.drop_outdated_changes(shared, now);
        // The entry that finishes a migration blocks changes until it is applied or its term ends.
        self.finishing
            .take_if(|(term, at)| *term != role.term || *at <= shared.progress.applied_index());

        // The next change waits until the last one is applied, because its precondition is checked
        // on the store's member list.
        let is_busy = self.finishing.is_some() || core.is_transferring() || !core.may_change();
        if is_busy || applied < self.last_change {
            return;
        }

        while let Some(next) = self.waiting.front_mut() {
            // The leader drops an attempt that was checked before the last change.
            let open = next.attempt.filter(|attempt| self.last_change <= attempt.checked_at);
            if open.is_some_and(|attempt| attempt.term == Some(role.term) && now < attempt.deadline)
            {
                return;
            }

            // If an earlier attempt may still apply, the caller must learn that the outcome is
            // unknown.
            if next.check.as_ref().is_some_and(|check| !check.0(&shared.reader.members())) {
                let may_apply = open.is_some() || next.is_in_doubt;
                let why =
                    if may_apply { Unavailable::TimedOut } else { Unavailable::LeaderChanged };
                shared.pending.fail_proposals(next.count.as_slice(), why);
                self.waiting.pop_front();
                continue;
            }

            if next.change == Some(Change::Leave(shared.identity.member))
                && transfer_leadership_before_removal(core, role)
            {
                return;
            }
            // A former leader needs its connections a little longer, to forward proposals.
            if role.is_leader
                && let Some((former_leader, led_until)) = self.other_leader
                && next.change == Some(Change::Leave(former_leader))
                && now < led_until + FORMER_LEADER_REMOVAL_DELAY
            {
                return;
            }

            let is_taken = match next.change {
                Some(change) => core.propose_checked_change(change, next.entry.clone(), applied),
                // For raft, an update of peer URLs is a normal entry.
                None => core.propose(next.entry.clone()),
            };
            next.attempt = Some(ProposalAttempt {
                checked_at: applied,
                term: Some(role.term),
                deadline: now + CHANGE_RETRY_AFTER,
            });
            // A leader on etcd does not drop an attempt whose check is outdated.
            next.is_in_doubt |= !role.is_leader && shared.reader.format() < GRANTS_FORMAT;
            if !is_taken && let Some(count) = next.count {
                shared.counters.proposals_failed.inc();
                shared.pending.fail_proposals(&[count], Unavailable::Overloaded);
            }

            // A change that will not be retried leaves the queue.
            if next.count.is_none() || next.change.is_none() || !is_taken {
                self.waiting.pop_front();
            }
            return;
        }
    }

    /// Keeps `other_leader` current until this member has committed an entry of its own term.
    fn track_other_leader(&mut self, role: Role, now: Duration) {
        if !role.is_leader
            && let Some(leader) = role.leader
        {
            self.other_leader = Some((leader, now));
        } else if !role.commits_own_term {
            self.other_leader = self.other_leader.map(|(leader, _)| (leader, now));
        }
    }

    /// Drops the changes whose callers no longer wait, and forwarded changes that have timed out or
    /// were checked against an outdated member list.
    fn drop_outdated_changes(&mut self, shared: &ReplicaState, now: Duration) {
        let is_current = |attempt: ProposalAttempt| {
            self.last_change <= attempt.checked_at && now < attempt.deadline
        };
        self.waiting.retain(|waiting| match (waiting.count, waiting.change) {
            (Some(count), _) => shared.pending.is_waiting_without_deadline(count),
            (None, Some(Change::Update(_))) => true,
            (None, _) => waiting.attempt.is_some_and(is_current),
        });
    }
}

/// Starts a leadership transfer if this leader is about to remove itself. Returns whether the
/// removal must wait for the next leader.
///
/// If a leader removed itself, the last other member might never learn that the removal was
/// committed, and wait for the vote of a member that is gone.
fn transfer_leadership_before_removal(core: &mut Core, role: Role) -> bool {
    if !role.is_leader || core.is_sole_voter() {
        return false;
    }
    if let Some(successor) = core.successor() {
        core.transfer_leader(successor);
    }
    true
}
