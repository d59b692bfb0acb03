//! The calls of [`Replica`] that exchange distances, and that transfer leadership.

use tokio::sync::oneshot;

use super::distances::DistanceReport;
use super::round_trips::Probe;
use crate::replica::inbox::Input;
use crate::replica::replica::Replica;
use kat_proto::ids::MemberId;

impl Replica {
    /// Records a probe of another member; `None` if the probe has failed.
    pub fn on_probed(&self, member: MemberId, probe: Option<Probe>) {
        let shared = self.shared_state();
        let members = self.reader().membership();
        let leader = self.status().leader;

        let mut round_trips = shared.round_trips.lock();
        round_trips.record_probe(member, probe);
        round_trips.retain(|id| members.voters.contains(id) || members.learners.contains(id));
        let commit = round_trips.estimate_commit_round_trip(&members.voters, leader);
        shared.admission.set_commit_round_trip(commit, members.voters.len());
    }

    /// Returns this member's round trips, and whether it declines leadership.
    pub fn distance_report(&self) -> DistanceReport {
        let shared = self.shared_state();
        let mut report = shared.round_trips.lock().own_report(shared.now());
        report.declines_leadership |= self.has_finding();
        report
    }

    /// Makes the voter `to` the leader for the operator, without waiting for it. Distance then does
    /// not move the leadership for an hour.
    pub fn move_leader(&self, to: MemberId) {
        self.shared_state().inbox.push_input(Input::MoveLeader(to));
    }

    /// Starts a transfer to the voter `to` because this member should not lead, and does not wait.
    pub fn transfer_leader(&self, to: MemberId) {
        self.shared_state().inbox.push_input(Input::Transfer(to));
    }

    /// Transfers leadership to another voter, if this member is the leader and a voter responds.
    /// Waits up to an election timeout for the new leader, and one more heartbeat interval to
    /// forward the proposals that followers still send here.
    pub async fn hand_over(&self) {
        let shared = self.shared_state();
        let (answer, has_begun) = oneshot::channel();
        shared.inbox.push_input(Input::HandOver(answer));
        if has_begun.await.unwrap_or(false) {
            let follows = || {
                let status = shared.status.lock();
                !status.is_leader && status.leader.is_some()
            };
            let patience = shared.timings.election_timeout();
            shared.clock.timeout(patience, shared.progress.wait_until(follows)).await;
            // The others may hear of the next leader a little later than this member.
            shared.clock.sleep(shared.timings.heartbeat).await;
        }
    }
}
