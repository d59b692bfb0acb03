//! [`PendingProposals`]: the callers that wait for the outcome of a proposal.
//!
//! Each proposal has a sequential local id (`count`), and all have the same timeout. So the waiters
//! are in one queue that is ordered both by id and by deadline. A waiter is found by its offset in
//! the queue, and expired waiters are at the front.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::oneshot;

use crate::replica::failure::{Failure, Outcome, Unavailable};
use crate::replica::fair::{Meter, Ticket};
use crate::tasks::boxed;

/// The maximum number of callers that wait for a proposal. A further one gets "too many requests".
const PROPOSAL_WAITERS_MAX: usize = 1 << 16;

/// The callers on this member that wait for the outcome of a proposal, by local proposal id.
///
/// - Every waiter is answered once: by the applier, because raft refused the proposal, or by a
///   timeout.
pub(in crate::replica) struct PendingProposals {
    ring: Mutex<WaiterQueue>,
}

/// The maximum number of callers waiting for a membership change. More get "too many requests".
const MEMBERSHIP_CHANGE_WAITERS_MAX: usize = 256;

struct WaiterQueue {
    /// The proposal id of the first slot in `places`.
    first: u64,
    places: VecDeque<Option<ProposalWaiter>>,
    waiting: usize,
    /// The highest local proposal id that was applied.
    applied: u64,
    /// The waiters for membership changes, which have no deadline.
    untimed: BTreeMap<u64, ProposalWaiter>,
    is_closed: bool,
}

struct ProposalWaiter {
    answer: oneshot::Sender<Outcome>,
    deadline: Duration,
    /// The admission permit, held until the proposal is answered or lost, even if the caller left.
    ticket: Option<Ticket>,
    meter: Option<Meter>,
    /// The tokio runtime of the waiting task.
    runtime: Option<Handle>,
}

impl PendingProposals {
    /// Creates an empty set of waiters. Proposal ids begin at 1.
    pub(in crate::replica) fn new() -> PendingProposals {
        let ring = WaiterQueue {
            first: 1,
            places: VecDeque::new(),
            waiting: 0,
            applied: 0,
            untimed: BTreeMap::new(),
            is_closed: false,
        };
        PendingProposals { ring: Mutex::new(ring) }
    }

    /// Registers a caller that waits until `deadline`, and returns its new proposal id.
    pub(in crate::replica) fn register_waiter(
        &self,
        answer: oneshot::Sender<Outcome>,
        deadline: Duration,
    ) -> Result<u64, Unavailable> {
        self.register_with_ticket(answer, deadline, None, None)
    }

    /// Registers a caller with its admission permit `ticket` and its CPU `meter`, and returns its
    /// new proposal id.
    pub(in crate::replica) fn register_with_ticket(
        &self,
        answer: oneshot::Sender<Outcome>,
        deadline: Duration,
        ticket: Option<Ticket>,
        meter: Option<Meter>,
    ) -> Result<u64, Unavailable> {
        let runtime = Handle::try_current().ok();
        let mut ring = self.ring.lock();
        if ring.is_closed {
            return Err(Unavailable::Stopped);
        }
        if ring.waiting >= PROPOSAL_WAITERS_MAX {
            return Err(Unavailable::Overloaded);
        }

        let count = ring.first + ring.places.len() as u64;
        ring.places.push_back(Some(ProposalWaiter { answer, deadline, ticket, meter, runtime }));
        ring.waiting += 1;
        Ok(count)
    }

    /// Releases the admission permits of proposals that seem lost, so that they do not block other
    /// proposals until they time out. A proposal seems lost if its deadline is at or before `due`,
    /// and either a later proposal was applied or all entries are applied (`is_idle`). Its caller
    /// keeps waiting.
    pub(in crate::replica) fn release_lost_proposal_tickets(&self, due: Duration, is_idle: bool) {
        let mut ring = self.ring.lock();
        let first = ring.first;
        let end = if is_idle { u64::MAX } else { ring.applied };
        let waiters = (first..end).zip(&mut ring.places).filter_map(|(_, place)| place.as_mut());
        let old = waiters.take_while(|waiter| waiter.deadline <= due);
        let tickets: Vec<_> = old.filter_map(|waiter| waiter.ticket.take()).collect();
        drop(ring);
        drop(tickets);
    }

    /// Registers a caller without a deadline, for a membership change. Returns its new proposal id.
    pub(in crate::replica) fn register_without_deadline(
        &self,
        answer: oneshot::Sender<Outcome>,
    ) -> Result<u64, Unavailable> {
        let runtime = Handle::try_current().ok();
        let mut ring = self.ring.lock();
        if ring.is_closed {
            return Err(Unavailable::Stopped);
        }

        ring.untimed.retain(|_, waiter| !waiter.answer.is_closed());
        if ring.untimed.len() >= MEMBERSHIP_CHANGE_WAITERS_MAX {
            return Err(Unavailable::Overloaded);
        }

        // The waiter needs a unique number, so it uses up an empty slot of the timed queue.
        let count = ring.first + ring.places.len() as u64;
        ring.places.push_back(None);
        ring.drop_leading_empty_slots();
        ring.untimed.insert(
            count,
            ProposalWaiter { answer, deadline: Duration::MAX, ticket: None, meter: None, runtime },
        );
        Ok(count)
    }

    /// Whether the caller of the membership change with the proposal id `count` still waits.
    pub(in crate::replica) fn is_waiting_without_deadline(&self, count: u64) -> bool {
        let ring = self.ring.lock();
        ring.untimed.get(&count).is_some_and(|waiter| !waiter.answer.is_closed())
    }

    /// Whether the waiter with the proposal id `count` has timed out, or no longer waits.
    pub(in crate::replica) fn is_expired_or_gone(&self, count: u64, now: Duration) -> bool {
        self.ring.lock().timed_waiter_mut(count).is_none_or(|waiter| waiter.deadline <= now)
    }

    /// Whether the caller with the proposal id `count` still waits. If not, its waiter is removed.
    pub(in crate::replica) fn retain_if_caller_waits(&self, count: u64) -> bool {
        let waits = self
            .ring
            .lock()
            .timed_waiter_mut(count)
            .is_some_and(|waiter| !waiter.answer.is_closed());
        if !waits {
            self.remove_waiter(count);
        }
        waits
    }

    /// Removes the waiter with the proposal id `count`, whose request was never proposed.
    pub(in crate::replica) fn remove_waiter(&self, count: u64) {
        let waiter = self.ring.lock().take_waiter(count);
        drop(waiter);
    }

    /// For each `(proposal id, item)` in `work`, calls `charge` with the waiter's CPU meter and the
    /// item.
    pub(in crate::replica) fn charge_waiter_meters<T>(
        &self,
        work: impl Iterator<Item = (u64, T)>,
        mut charge: impl FnMut(Meter, T),
    ) {
        let mut ring = self.ring.lock();
        for (count, work) in work {
            if let Some(meter) = ring.timed_waiter_mut(count).and_then(|waiter| waiter.meter.take())
            {
                charge(meter, work);
            }
        }
    }

    /// Sends each `(proposal id, outcome)` to its waiter. Callers that no longer wait are skipped.
    pub(in crate::replica) fn complete_proposals(
        &self,
        outcomes: impl Iterator<Item = (u64, Outcome)>,
    ) {
        let answered: Vec<_> = {
            let mut ring = self.ring.lock();
            let take = |(count, outcome): (u64, Outcome)| {
                let waiter = ring.take_waiter(count)?;
                if !matches!(outcome, Err(Failure::Unavailable(_))) {
                    ring.applied = ring.applied.max(count);
                }
                Some((waiter, outcome))
            };
            outcomes.filter_map(take).collect()
        };
        // Waking a task takes longer than the lock should be held.
        deliver_outcomes(answered);
    }

    /// Fails the waiters with the proposal ids `counts`, with the reason `why`.
    pub(in crate::replica) fn fail_proposals(&self, counts: &[u64], why: Unavailable) {
        self.complete_proposals(counts.iter().map(|count| (*count, Err(why.into()))));
    }

    /// Fails the waiters whose deadline has passed, and returns how many there were.
    pub(in crate::replica) fn fail_expired_waiters(&self, now: Duration) -> usize {
        let expired = self.ring.lock().take_expired(now);
        let count = expired.len();
        for waiter in expired {
            send_outcome(waiter, Err(Unavailable::TimedOut.into()));
        }
        count
    }

    /// Returns the number of waiters that have a deadline.
    pub(in crate::replica) fn len(&self) -> usize {
        self.ring.lock().waiting
    }

    /// Makes all further registrations fail with `Stopped`. Current waiters stay.
    pub(in crate::replica) fn close(&self) {
        self.ring.lock().is_closed = true;
    }

    /// Fails all waiters, because the member has stopped.
    pub(in crate::replica) fn fail_all_waiters(&self) {
        self.close();
        let (all, untimed) = {
            let mut ring = self.ring.lock();
            (std::mem::take(&mut ring.places), std::mem::take(&mut ring.untimed))
        };
        for waiter in all.into_iter().flatten().chain(untimed.into_values()) {
            send_outcome(waiter, Err(Unavailable::Stopped.into()));
        }
        self.ring.lock().waiting = 0;
    }
}

impl WaiterQueue {
    fn timed_waiter_mut(&mut self, count: u64) -> Option<&mut ProposalWaiter> {
        let at = usize::try_from(count.checked_sub(self.first)?).ok()?;
        self.places.get_mut(at)?.as_mut()
    }

    fn take_waiter(&mut self, count: u64) -> Option<ProposalWaiter> {
        self.take_timed_waiter(count).or_else(|| self.untimed.remove(&count))
    }

    fn take_timed_waiter(&mut self, count: u64) -> Option<ProposalWaiter> {
        let at = usize::try_from(count.checked_sub(self.first)?).ok()?;
        let waiter = self.places.get_mut(at)?.take()?;
        self.waiting -= 1;
        self.drop_leading_empty_slots();
        Some(waiter)
    }

    fn drop_leading_empty_slots(&mut self) {
        while self.places.front().is_some_and(Option::is_none) {
            self.places.pop_front();
            self.first += 1;
        }
    }

    fn take_expired(&mut self, now: Duration) -> Vec<ProposalWaiter> {
        let mut expired = Vec::new();
        while let Some(Some(waiter)) = self.places.front()
            && waiter.deadline <= now
        {
            expired.extend(self.places.pop_front().flatten());
            self.first += 1;
            self.drop_leading_empty_slots();
        }
        self.waiting -= expired.len();
        expired
    }
}

/// The outcomes for the callers that wait on one tokio runtime.
struct RuntimeOutcomes {
    id: Id,
    runtime: Handle,
    answers: Vec<(oneshot::Sender<Outcome>, Outcome)>,
}

/// Sends outcomes to their waiters, with one task for each tokio runtime. The runtime is woken only
/// once from outside and wakes its own tasks cheaply, and their responses are sent together.
fn deliver_outcomes(answered: Vec<(ProposalWaiter, Outcome)>) {
    let mut runtimes: Vec<RuntimeOutcomes> = Vec::new();
    let count = answered.len();
    for (waiter, outcome) in answered {
        // A caller outside tokio gets its outcome directly.
        let Some(runtime) = waiter.runtime else {
            drop(waiter.answer.send(outcome));
            continue;
        };
        let id = runtime.id();
        match runtimes.iter_mut().find(|group| group.id == id) {
            Some(group) => group.answers.push((waiter.answer, outcome)),
            None => {
                // The capacity is a guess: an equal part for each runtime seen so far.
                let mut answers = Vec::with_capacity(count / (runtimes.len() + 1));
                answers.push((waiter.answer, outcome));
                runtimes.push(RuntimeOutcomes { id, runtime, answers });
            }
        }
    }

    for RuntimeOutcomes { runtime, mut answers, .. } in runtimes {
        // A single answer wakes the runtime only once, so it needs no task.
        if answers.len() == 1
            && let Some((answer, outcome)) = answers.pop()
        {
            drop(answer.send(outcome));
            continue;
        }
        runtime.spawn(boxed(async move {
            for (answer, outcome) in answers {
                // The caller may have gone.
                drop(answer.send(outcome));
            }
        }));
    }
}

fn send_outcome(waiter: ProposalWaiter, outcome: Outcome) {
    // The caller may have gone.
    drop(waiter.answer.send(outcome));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::fair::{Flow, Lane};
    use crate::store::Reply;

    const SECOND: Duration = Duration::from_secs(1);

    fn wait(pending: &PendingProposals, deadline: Duration) -> (u64, oneshot::Receiver<Outcome>) {
        let (tx, rx) = oneshot::channel();
        (pending.register_waiter(tx, deadline).expect("there is room"), rx)
    }

    fn timed_out(rx: &mut oneshot::Receiver<Outcome>) -> bool {
        matches!(rx.try_recv(), Ok(Err(Failure::Unavailable(Unavailable::TimedOut))))
    }

    #[test]
    fn every_waiter_gets_its_own_answer_in_any_order() {
        let pending = PendingProposals::new();
        let mut waiters: Vec<_> = (0..5).map(|_| wait(&pending, SECOND)).collect();
        assert_eq!(waiters.iter().map(|(count, _)| *count).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        pending.complete_proposals([3, 1, 2].into_iter().map(|count| (count, Ok(Reply::Done))));
        for (at, (_, rx)) in waiters.iter_mut().enumerate() {
            assert_eq!(rx.try_recv().is_ok(), at < 3, "waiter {at}");
        }
        assert_eq!(pending.len(), 2);
        // No caller is answered twice, and unknown counts are ignored.
        pending.complete_proposals([1, 3, 99, 0].into_iter().map(|count| (count, Ok(Reply::Done))));
        assert_eq!(pending.len(), 2);
    }

    #[test]
    fn only_those_whose_time_is_up_time_out() {
        let pending = PendingProposals::new();
        let (first, mut early) = wait(&pending, SECOND);
        let (second, _) = wait(&pending, SECOND);
        let (_, mut late) = wait(&pending, 2 * SECOND);
        pending.complete_proposals([(second, Ok(Reply::Done))].into_iter());
        assert_eq!(pending.fail_expired_waiters(SECOND / 2), 0);
        assert_eq!(pending.fail_expired_waiters(SECOND), 1);
        assert!(timed_out(&mut early) && !timed_out(&mut late));
        pending.complete_proposals([(first, Ok(Reply::Done))].into_iter());
        assert_eq!(pending.fail_expired_waiters(2 * SECOND), 1);
        assert!(timed_out(&mut late));
        assert_eq!(pending.len(), 0);
    }

    #[test]
    fn an_old_proposal_gives_up_its_ticket_if_it_was_overtaken_or_the_log_is_idle() {
        let pending = PendingProposals::new();
        let lane = Lane::new(1, 0);
        let has_room = || !lane.request_ticket(Flow::default(), 1).is_waiting();
        let propose = |deadline| {
            let ticket = Some(lane.request_ticket(Flow::default(), 1));
            pending.register_with_ticket(oneshot::channel().0, deadline, ticket, None).unwrap()
        };
        propose(SECOND);
        pending.release_lost_proposal_tickets(SECOND, false);
        pending.release_lost_proposal_tickets(SECOND / 2, true);
        assert!(!has_room());
        pending.release_lost_proposal_tickets(SECOND, true);
        assert!(has_room());
        propose(2 * SECOND);
        let (later, _outcome) = wait(&pending, 2 * SECOND);
        pending.complete_proposals([(later, Ok(Reply::Done))].into_iter());
        pending.release_lost_proposal_tickets(2 * SECOND, false);
        assert!(has_room());
        assert_eq!(pending.len(), 2, "they may still be applied");
        propose(3 * SECOND);
        pending.fail_all_waiters();
        assert!(has_room());
    }

    #[test]
    fn a_full_ring_refuses_and_a_closed_one_too() {
        let pending = PendingProposals::new();
        let waiters: Vec<_> = (0..PROPOSAL_WAITERS_MAX).map(|_| wait(&pending, SECOND)).collect();
        let (tx, _rx) = oneshot::channel();
        assert_eq!(pending.register_waiter(tx, SECOND), Err(Unavailable::Overloaded));
        pending.remove_waiter(waiters[7].0);
        wait(&pending, SECOND);
        pending.fail_all_waiters();
        assert_eq!(pending.len(), 0);
        let (tx, _rx) = oneshot::channel();
        assert_eq!(pending.register_waiter(tx, SECOND), Err(Unavailable::Stopped));
    }

    #[test]
    fn too_many_waiters_for_membership_changes_are_refused_until_one_leaves() {
        let pending = PendingProposals::new();
        let register = || {
            let (tx, rx) = oneshot::channel();
            pending.register_without_deadline(tx).map(|count| (count, rx))
        };
        let mut waiters: Vec<_> =
            (0..MEMBERSHIP_CHANGE_WAITERS_MAX).map(|_| register().unwrap()).collect();

        assert_eq!(register().err(), Some(Unavailable::Overloaded));
        assert!(waiters.iter().all(|(count, _)| pending.is_waiting_without_deadline(*count)));
        waiters.pop();
        assert!(register().is_ok());
    }
}
