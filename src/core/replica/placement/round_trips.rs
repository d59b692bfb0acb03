//! [`RoundTrips`]: this member's round-trip times to the others, and what they report of theirs.
//!
//! The samples come from probes on separate connections. The commit latency is no substitute: it
//! grows with the admission window, which would then keep widening itself.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::distances::{DistanceReport, Distances, GAIN_MIN, RoundTrip};
use kat_proto::ids::MemberId;

/// The round-trip samples kept per member. The shortest counts, as a busy member responds late.
const SAMPLES_PER_MEMBER: usize = 8;
/// How long a member declines leadership after it has given it up.
const DECLINE_TIME: Duration = Duration::from_hours(1);

/// The result of a probe that another member has answered.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The time from the request to the response.
    pub round_trip: Duration,
    /// Whether this member sent so much that the probe may have queued behind its own traffic.
    pub is_under_load: bool,
    /// The other member's report; `None` from stock etcd and from kat 0.7.
    pub report: Option<DistanceReport>,
}

/// The results of the recent probes of all other members.
#[derive(Default)]
pub(in crate::replica) struct RoundTrips {
    links: BTreeMap<MemberId, Link>,
    /// The time until which this member declines leadership.
    declines_until: Duration,
}

#[derive(Default)]
struct Link {
    /// The newest sample first; empty if the last probe has failed.
    samples: VecDeque<Duration>,
    /// The shortest of the samples, except that a probe under load never raises it.
    unloaded: Option<Duration>,
    report: Option<DistanceReport>,
}

impl Link {
    fn shortest_sample(&self) -> Option<Duration> {
        self.samples.iter().min().copied()
    }

    fn round_trip(&self) -> Option<RoundTrip> {
        Some(RoundTrip { shortest: self.unloaded?, latest: *self.samples.front()? })
    }
}

impl RoundTrips {
    /// Records a probe of a member. `None`, for no response, discards its samples.
    pub(super) fn record_probe(&mut self, member: MemberId, probe: Option<Probe>) {
        let link = self.links.entry(member).or_default();
        let Some(Probe { round_trip, is_under_load, report }) = probe else {
            link.samples.clear();
            link.report = None;
            return;
        };

        link.samples.push_front(round_trip);
        link.samples.truncate(SAMPLES_PER_MEMBER);
        link.report = report;
        link.unloaded = match link.unloaded {
            Some(known) if is_under_load => Some(known.min(round_trip)),
            _ => link.shortest_sample(),
        };
    }

    /// Forgets the members that have left the cluster.
    pub(super) fn retain(&mut self, is_member: impl Fn(&MemberId) -> bool) {
        self.links.retain(|member, _| is_member(member));
    }

    /// Estimates the network time of a commit: the round trip to the leader, plus the round trip to
    /// the nearest quorum. This member's nearest quorum approximates the leader's.
    pub(super) fn estimate_commit_round_trip(
        &self,
        voters: &[MemberId],
        leader: Option<MemberId>,
    ) -> Duration {
        let shortest = |member: &MemberId| self.links.get(member)?.shortest_sample();
        let mut others: Vec<_> = voters.iter().filter_map(shortest).collect();
        others.sort_unstable();
        others.truncate(voters.len() / 2);
        others.pop().unwrap_or_default() + leader.as_ref().and_then(shortest).unwrap_or_default()
    }

    /// Returns this member's round trips, and whether it declines leadership.
    pub(super) fn own_report(&self, now: Duration) -> DistanceReport {
        let row = |(member, link): (&MemberId, &Link)| Some((member.0, link.round_trip()?));
        DistanceReport {
            round_trips: self.links.iter().filter_map(row).collect(),
            declines_leadership: now < self.declines_until,
        }
    }

    /// Makes this member decline leadership for a while.
    pub(super) fn decline_leadership(&mut self, now: Duration) {
        self.declines_until = now + DECLINE_TIME;
    }

    /// Whether any member is so far from this one that the place of the leader can matter.
    pub(super) fn has_long_link(&self) -> bool {
        self.links.values().any(|link| link.unloaded >= Some(GAIN_MIN))
    }

    /// Whether a member may run stock etcd or kat 0.7, which send no report. During a migration
    /// from etcd, that includes each member that does not answer.
    pub(super) fn has_member_without_report(&self, is_migrating: bool) -> bool {
        let mut links = self.links.values();
        links.any(|link| link.report.is_none() && (is_migrating || !link.samples.is_empty()))
    }

    /// Returns the round trips between all `voters`. `own` is this member.
    pub(super) fn distances(
        &self,
        own: MemberId,
        voters: Vec<MemberId>,
        now: Duration,
    ) -> Distances {
        let report = |(member, link): (&MemberId, &Link)| Some((*member, link.report.clone()?));
        let mut reports: BTreeMap<_, _> = self.links.iter().filter_map(report).collect();
        reports.insert(own, self.own_report(now));
        Distances { voters, reports }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(millis: u64) -> Probe {
        Probe { round_trip: Duration::from_millis(millis), is_under_load: false, report: None }
    }

    #[test]
    fn a_distant_member_counts_only_while_commits_need_it() {
        let mut trips = RoundTrips::default();
        let voters = [1, 2, 3].map(MemberId);
        let mut after = |member, millis: Option<u64>, leader| {
            trips.record_probe(MemberId(member), millis.map(probe));
            trips.estimate_commit_round_trip(&voters, Some(MemberId(leader))).as_millis()
        };
        assert_eq!([after(2, Some(1), 1), after(3, Some(30), 1), after(2, Some(90), 1)], [1; 3]);
        assert_eq!(after(3, Some(30), 3), 31);
        assert_eq!([after(2, None, 1), after(4, Some(1), 1)], [30; 2]);
        let later: Vec<_> = (0..SAMPLES_PER_MEMBER).map(|_| after(3, Some(50), 1)).collect();
        assert_eq!(later[SAMPLES_PER_MEMBER - 2..], [30, 50]);
    }

    #[test]
    fn a_link_does_not_become_long_under_the_load_of_this_member() {
        let mut trips = RoundTrips::default();
        trips.record_probe(MemberId(2), Some(probe(1)));
        trips.record_probe(MemberId(2), None);
        for _ in 0..100 {
            trips.record_probe(MemberId(2), Some(Probe { is_under_load: true, ..probe(80) }));
        }
        assert!(!trips.has_long_link());

        trips.record_probe(MemberId(2), Some(probe(80)));
        assert!(trips.has_long_link());
    }

    #[test]
    fn a_silent_member_may_be_etcd_only_during_a_migration() {
        let mut trips = RoundTrips::default();
        let mut after = |probe| {
            trips.record_probe(MemberId(2), probe);
            [false, true].map(|is_migrating| trips.has_member_without_report(is_migrating))
        };
        assert_eq!(after(Some(probe(1))), [true, true]);
        assert_eq!(after(None), [false, true]);
        let report = Some(DistanceReport::default());
        assert_eq!(after(Some(Probe { report, ..probe(1) })), [false, false]);
    }
}
