//! [`RoundTripSamples`]: how long a commit waits for the network.
//!
//! The samples come from probes on separate connections. The commit latency is no substitute: it
//! grows with the admission window, which would then keep widening itself.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kat_proto::ids::MemberId;

/// The round-trip samples kept per member. The shortest counts, as a busy member responds late.
const SAMPLES_PER_MEMBER: usize = 8;

/// The recent round-trip times to the other voters.
#[derive(Default)]
pub(in crate::replica) struct RoundTripSamples(BTreeMap<MemberId, VecDeque<Duration>>);

impl RoundTripSamples {
    /// Adds a round-trip sample for a member. `None`, for no response, discards its samples.
    pub(super) fn record_sample(&mut self, member: MemberId, sample: Option<Duration>) {
        let Some(sample) = sample else { return drop(self.0.remove(&member)) };
        let samples = self.0.entry(member).or_default();
        samples.push_front(sample);
        samples.truncate(SAMPLES_PER_MEMBER);
    }

    /// Estimates the network time of a commit: the round trip to the leader, plus the round trip to
    /// the nearest quorum. This member's nearest quorum approximates the leader's.
    pub(super) fn estimate_commit_round_trip(
        &mut self,
        voters: &[MemberId],
        leader: Option<MemberId>,
    ) -> Duration {
        self.0.retain(|member, _| voters.contains(member));
        let shortest = |member: &MemberId| self.0.get(member)?.iter().min().copied();
        let mut others: Vec<_> = voters.iter().filter_map(shortest).collect();
        others.sort_unstable();
        others.truncate(voters.len() / 2);
        others.pop().unwrap_or_default() + leader.as_ref().and_then(shortest).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_member_counts_only_while_commits_need_it() {
        let mut trips = RoundTripSamples::default();
        let voters = [1, 2, 3].map(MemberId);
        let mut after = |member, millis: Option<u64>, leader| {
            trips.record_sample(MemberId(member), millis.map(Duration::from_millis));
            trips.estimate_commit_round_trip(&voters, Some(MemberId(leader))).as_millis()
        };
        assert_eq!([after(2, Some(1), 1), after(3, Some(30), 1), after(2, Some(90), 1)], [1; 3]);
        assert_eq!(after(3, Some(30), 3), 31);
        assert_eq!([after(2, None, 1), after(4, Some(1), 1)], [30; 2]);
        let later: Vec<_> = (0..SAMPLES_PER_MEMBER).map(|_| after(3, Some(50), 1)).collect();
        assert_eq!(later[SAMPLES_PER_MEMBER - 2..], [30, 50]);
    }
}
