//! Passes the remaining time of leases to the next leader after an orderly transfer. Otherwise each
//! transfer would give an abandoned lease its full TTL again.
//!
//! The former leader sends the times when it has stepped down. It can acknowledge no renewal after
//! that, so they are final, and need no entry in the log. They count only in the very next term,
//! and only for leases that the new leader has not renewed or granted itself. If the message is
//! lost, or the leader was stuck, the leases keep their full TTL.

use std::time::Duration;

use super::revocations::leases_revoked_by;
use crate::consensus::Core;
use crate::replica::shared::ReplicaState;
use kat_proto::ids::{LeaseId, MemberId, Term};
use kat_proto::kat::peer::{LeaseTime, Message, MessageType};

/// The most leases whose times are passed on, short TTLs first. They take about 3 MB.
const HANDED_OVER_LEASES_MAX: usize = 200_000;

/// The driver's state for passing on and taking over the times of leases.
#[derive(Default)]
pub(in crate::replica) struct LeaseHandover {
    /// The target of the orderly transfer that was in progress at the end of the last turn.
    pub(in crate::replica) heir: Option<MemberId>,
    /// The message for the heir, until the end of the turn.
    pub(in crate::replica) outgoing: Option<Message>,
    /// The former leader's message, until this member tracks deadlines.
    pub(in crate::replica) received: Option<Message>,
}

impl LeaseHandover {
    /// Passes the remaining times to the heir, if there is one. This member has just stepped down
    /// as the leader of `term`, and its lessor still has the deadlines.
    pub(in crate::replica) fn pass_on(
        &mut self,
        core: &Core,
        shared: &ReplicaState,
        term: Term,
        now: Duration,
    ) {
        let Some(heir) = self.heir else { return };

        // The id of a lease that an unapplied entry revokes may be that of a new lease for the
        // heir. The log is read before the lessor, as for an expiry.
        let unapplied = core.entry_data_after(shared.progress.applied_index());
        let Some(revoked) = unapplied.map(leases_revoked_by) else { return };
        let mut lease_times = Vec::new();
        for (id, left) in shared.lessor.remaining_times(now, HANDED_OVER_LEASES_MAX) {
            let millis = u64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
            if !revoked.contains(&id) {
                lease_times.push(LeaseTime { id: id.0, millis });
            }
        }
        if lease_times.is_empty() {
            return;
        }

        // Stock etcd and kat 0.7 ignore a response of an earlier term.
        self.outgoing = Some(Message {
            r#type: MessageType::MsgHeartbeatResponse.into(),
            from: shared.identity.member.0,
            to: heir.0,
            term: term.0,
            lease_times,
            ..Message::default()
        });
    }

    /// Shortens the leases to the times that the former leader has sent. This member leads `term`,
    /// and its lessor tracks deadlines.
    pub(in crate::replica) fn take_over(
        &mut self,
        shared: &ReplicaState,
        term: Term,
        now: Duration,
    ) {
        let Some(message) = self.received.take() else { return };
        if message.term.checked_add(1) != Some(term.0) {
            return;
        }

        // A client still gets one election timeout to find this leader.
        let extend = shared.timings.election_timeout();
        let left = |LeaseTime { id, millis }| (LeaseId(id), extend + Duration::from_millis(millis));
        shared.lessor.shorten_inherited(message.lease_times.into_iter().map(left), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::inbox::Input;
    use crate::replica::stepped::Stepped;
    use crate::replica::tests::{follow, put, submit};
    use crate::store::Request;
    use kat_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};

    fn grant(id: i64) -> Request {
        Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })
    }

    /// Returns the leader of three voters, with the leases 7 and 8.
    fn leader() -> Stepped {
        let mut member = Stepped::of(3);
        member.lead();
        let _granted = [7, 8].map(|id| submit(&member.replica(), grant(id)));
        member.pass(100, follow);
        member
    }

    /// Makes the leader step down, and returns the ids of the leases whose times it passes on.
    fn depose(member: &mut Stepped) -> Vec<i64> {
        let term = member.replica().status().term.0 + 1;
        let kind = MessageType::MsgHeartbeat.into();
        let heartbeat = Message { r#type: kind, from: 2, to: 1, term, ..Message::default() };
        let sent = member.work(vec![Input::Message(heartbeat)]);
        sent.iter().flat_map(|message| &message.lease_times).map(|time| time.id).collect()
    }

    #[test]
    fn a_leader_passes_on_times_only_after_its_own_orderly_transfer() {
        assert_eq!(depose(&mut leader()), [0; 0]);

        let mut orderly = leader();
        orderly.work(vec![Input::Transfer(MemberId(2))]);
        assert_eq!(depose(&mut orderly), [7, 8]);

        let mut stuck = leader();
        stuck.applies = false;
        drop(submit(&stuck.replica(), put("a", 1)));
        let is_order = |message: &Message| message.r#type() == MessageType::MsgTimeoutNow;
        assert!((0..500).any(|_| stuck.pass(1, follow).iter().any(is_order)));
        assert_eq!(depose(&mut stuck), [0; 0]);
    }

    #[test]
    fn the_time_of_a_lease_is_not_passed_to_a_later_lease_with_the_same_id() {
        let mut member = leader();
        let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let _unapplied = [revoke, grant(7)].map(|request| submit(&member.replica(), request));
        member.work(Vec::new());
        member.work(vec![Input::Transfer(MemberId(2))]);
        assert_eq!(depose(&mut member), [8]);
    }

    #[test]
    fn only_the_times_of_the_previous_term_count() {
        let mut member = leader();
        let replica = member.replica();
        let mut left_after_times_of = |term| {
            let lease_times = vec![LeaseTime { id: 7, millis: 3000 }];
            member.work(vec![Input::Message(Message { term, lease_times, ..Message::default() })]);
            let shared = replica.shared_state();
            shared.lessor.remaining(LeaseId(7), shared.now()).unwrap().left
        };
        // The lease is to be one of an earlier term.
        let term = replica.status().term.0;
        let shared = replica.shared_state();
        shared.lessor.replace(vec![(LeaseId(7), 60, 0)]);
        shared.lessor.on_term_changed(Term(term - 1), Term(term));
        shared.lessor.promote(shared.now(), Duration::ZERO);

        assert_eq!([term - 2, term].map(&mut left_after_times_of), [Duration::from_secs(60); 2]);
        let extended = Duration::from_secs(3) + replica.election_timeout();
        assert_eq!(left_after_times_of(term - 1), extended);
    }
}
