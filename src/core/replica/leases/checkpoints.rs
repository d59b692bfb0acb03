//! Proposes lease checkpoints: the leader records how long leases have left, so that the next
//! leader does not give them their full TTL again.
//!
//! A checkpoint must never shorten a lease that was renewed after it. Two rules ensure that:
//!
//! - A leader that renews a lease clears the lease's checkpoint before it responds.
//! - A checkpoint is valid only for the leader of the next term in the log, which records it again.
//!   An older version that leads in between and ignores checkpoints therefore invalidates them, and
//!   the leases get their full TTL.

use std::time::Duration;

use crate::consensus::Core;
use crate::replica::failure::Failure;
use crate::replica::replica::Replica;
use crate::replica::shared::ReplicaState;
use crate::store::{Caller, Request};
use kat_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use kat_proto::ids::{LeaseId, LogIndex};

/// How often the leader looks for leases whose checkpoint is due.
const CHECKPOINT_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of lease checkpoints in one entry, as in etcd.
const CHECKPOINTS_PER_ENTRY_MAX: usize = 1000;

/// Paces the leader's proposals of lease checkpoints during one term.
#[derive(Default)]
pub(in crate::replica) struct LeaseCheckpointProposer {
    next_check: Duration,
    /// The index of the last checkpoint entry. The next is proposed once that one is applied.
    proposed: LogIndex,
}

impl LeaseCheckpointProposer {
    /// Proposes the lease checkpoints that are due. Only the leader may call this function: a
    /// forwarded checkpoint could arrive after the renewal that has cleared it.
    pub(in crate::replica) fn propose_due_checkpoints(
        &mut self,
        core: &mut Core,
        shared: &ReplicaState,
        now: Duration,
    ) {
        if now < self.next_check || shared.progress.applied_index() < self.proposed {
            return;
        }
        let checkpoints = shared.lessor.take_due_checkpoints(now, CHECKPOINTS_PER_ENTRY_MAX);
        if checkpoints.is_empty() {
            return;
        }

        // A full entry means that more checkpoints may be due already.
        self.next_check = if checkpoints.len() == CHECKPOINTS_PER_ENTRY_MAX {
            now
        } else {
            now + CHECKPOINT_SCAN_INTERVAL
        };
        if core.propose_entries(shared.encode_leader_entries(checkpoint_request(checkpoints))) {
            (self.proposed, _) = core.last();
        }
    }
}

fn checkpoint_request(checkpoints: Vec<(LeaseId, i64)>) -> Request {
    let checkpoint = |(LeaseId(id), remaining_ttl)| LeaseCheckpoint { id, remaining_ttl };
    let checkpoints = checkpoints.into_iter().map(checkpoint).collect();
    Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
}

impl Replica {
    /// Makes this member record the remaining TTLs of leases in the log whenever it is the leader.
    pub fn enable_lease_checkpoints(&self) {
        self.shared_state().lessor.enable_checkpoints();
    }

    /// Clears the checkpoint (the remaining TTL in the log) of a lease that was just renewed, if it
    /// has one.
    pub(in crate::replica) async fn clear_lease_checkpoint(
        &self,
        id: LeaseId,
    ) -> Result<(), Failure> {
        if self.shared_state().lessor.has_checkpoint(id) {
            let term = self.status().term;
            let clearing =
                self.propose(&Caller::default(), checkpoint_request(vec![(id, 0)])).await;
            // After a change of term, the caller repeats the renewal at the next leader.
            if self.status().term == term {
                clearing?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::leases::lessor::Lessor;
    use crate::store::{Checkpoint, LeaseChange};
    use kat_proto::ids::Term;

    const LONG: LeaseId = LeaseId(1);

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A leader of term 2 since second 0, with leases of 600 and 300 seconds.
    fn leader() -> Lessor {
        let lessor = Lessor::new(vec![(LONG, 600, 0), (LeaseId(2), 300, 0)]);
        lessor.on_term_changed(Term(1), Term(2));
        lessor.promote(s(0), s(0));
        lessor.enable_checkpoints();
        lessor
    }

    /// Applies the checkpoints that are due, and returns their remaining TTLs in seconds.
    fn record(lessor: &Lessor, now: Duration) -> Vec<i64> {
        let apply = |(id, recorded)| {
            lessor.on_applied(&[LeaseChange::Checkpointed(id, recorded)], now);
            Checkpoint::decode(recorded).unwrap().seconds
        };
        lessor.take_due_checkpoints(now, 10).into_iter().map(apply).collect()
    }

    fn left_after(lessor: &Lessor, previous: u64, term: u64) -> Duration {
        lessor.demote();
        lessor.on_term_changed(Term(previous), Term(term));
        lessor.promote(s(1000), s(0));
        lessor.remaining(LONG, s(1000)).unwrap().left
    }

    #[test]
    fn long_leases_get_checkpoints_that_each_leader_records_again() {
        let lessor = leader();
        assert!(record(&lessor, s(0)).is_empty() && record(&lessor, s(5)).is_empty());
        assert_eq!(record(&lessor, s(6)), [594]);
        assert_eq!(record(&lessor, Duration::from_millis(100_500)), [500]);
        assert_eq!(left_after(&lessor, 2, 4), s(500));
        assert_eq!(record(&lessor, s(1000)), [500]);
        assert_eq!(left_after(&lessor, 4, 5), s(500));
    }

    #[test]
    fn a_checkpoint_is_void_after_a_leader_that_has_not_recorded_it() {
        let lessor = leader();
        assert_eq!(record(&lessor, s(100)), [500]);
        assert_eq!(left_after(&lessor, 3, 4), s(600));
    }

    #[test]
    fn a_renewal_sees_a_checkpoint_from_its_proposal_until_it_is_cleared() {
        let lessor = leader();
        assert!(!lessor.has_checkpoint(LONG));
        let [(id, recorded)] = lessor.take_due_checkpoints(s(100), 10)[..] else {
            panic!("not one")
        };
        for (recorded, has_checkpoint) in [(0, true), (recorded, true), (0, false)] {
            lessor.on_applied(&[LeaseChange::Checkpointed(id, recorded)], s(100));
            assert_eq!(lessor.has_checkpoint(LONG), has_checkpoint);
        }
    }

    #[test]
    fn the_checkpoint_of_an_earlier_lease_with_the_same_id_is_replaced() {
        let lessor = leader();
        let [(id, recorded)] = lessor.take_due_checkpoints(s(590), 10)[..] else {
            panic!("not one")
        };
        let ended = LeaseChange::Ended(id);
        let granted = LeaseChange::Granted(id, 60);
        lessor.on_applied(&[ended, granted, LeaseChange::Checkpointed(id, recorded)], s(590));
        assert_eq!(record(&lessor, s(590)), [60]);
    }

    #[test]
    fn a_checkpoint_is_negative_so_that_older_versions_ignore_it() {
        for (seconds, term) in [(1, 1), (9_000_000_000, (1 << 29) - 1), (7, u64::MAX)] {
            let checkpoint = Checkpoint::new(seconds, Term(term));
            assert!(checkpoint.encode() < 0 && checkpoint.is_from_term(Term(term)));
            assert_eq!(Checkpoint::decode(checkpoint.encode()), Some(checkpoint));
        }
        assert_eq!([0, 5, -5, i64::MIN, i64::MAX].map(Checkpoint::decode), [None; 5]);
    }
}
