//! [`Distances`]: how long each voter would wait for the network to commit an entry as the leader.
//!
//! That commit time is the round trip to the farthest voter of its nearest quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use kat_proto::ids::MemberId;

/// The least gain in commit time that counts. The zones of one region differ by less.
pub(super) const GAIN_MIN: Duration = Duration::from_millis(10);

/// A member's part of the response to a probe.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DistanceReport {
    /// The member's round trips to the members that answer it, by member ID.
    pub round_trips: BTreeMap<u64, RoundTrip>,
    /// Whether the member should not become the leader.
    pub declines_leadership: bool,
}

/// The round-trip time of one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundTrip {
    /// The time without queueing, as far as it is known.
    pub shortest: Duration,
    /// The time of the last probe.
    pub latest: Duration,
}

/// The round trips between all voters, as they have reported them.
pub(super) struct Distances {
    pub(super) voters: Vec<MemberId>,
    pub(super) reports: BTreeMap<MemberId, DistanceReport>,
}

impl Distances {
    /// Returns the round trip between two voters, by the probes of both; `None` unless `from`
    /// reaches `to`.
    fn between(&self, from: MemberId, to: MemberId) -> Option<RoundTrip> {
        let probed = |from, to: MemberId| self.reports.get(&from)?.round_trips.get(&to.0).copied();
        let there = probed(from, to)?;
        let back = probed(to, from).unwrap_or(there);
        Some(RoundTrip {
            shortest: there.shortest.min(back.shortest),
            latest: there.latest.max(back.latest),
        })
    }

    /// Returns the commit time of `leader` with the voters that are `up`; `None` if it reaches no
    /// quorum of them.
    pub(super) fn commit_time(&self, leader: MemberId, up: &[MemberId]) -> Option<RoundTrip> {
        let mut links = Vec::from_iter(up.iter().filter_map(|to| self.between(leader, *to)));
        // The leader is a part of its own quorum.
        let farthest = (self.voters.len() / 2).checked_sub(1)?;
        links.sort_by_key(|link| link.shortest);
        let shortest = links.get(farthest)?.shortest;
        links.sort_by_key(|link| link.latest);
        Some(RoundTrip { shortest, latest: links[farthest].latest })
    }

    /// Returns the willing voters that would commit clearly sooner than `member`, the best first.
    /// Only the voters that are `up` count.
    pub(super) fn nearer_than(&self, member: MemberId, up: &[MemberId]) -> Vec<MemberId> {
        let Some(own) = self.commit_time(member, up) else { return Vec::new() };
        let mut nearer = Vec::new();
        for other in up.iter().copied().filter(|other| self.is_willing(*other)) {
            if let Some(time) = self.commit_time(other, up)
                && is_clear_gain(own.shortest, time.latest)
            {
                nearer.push((time.shortest, other));
            }
        }
        nearer.sort_unstable();
        nearer.into_iter().map(|(_, other)| other).collect()
    }

    /// Returns the willing voters beside which only `leader` would commit clearly sooner. The
    /// leader counts as up, because most members that stop come back.
    pub(super) fn best_successors(&self, leader: MemberId) -> Vec<MemberId> {
        let is_best = |member: &MemberId| {
            let nearer = self.nearer_than(*member, &self.voters);
            self.is_willing(*member) && nearer.iter().all(|other| *other == leader)
        };
        self.voters.iter().copied().filter(is_best).collect()
    }

    /// Whether a voter would commit clearly sooner than `member`, whichever single voter fails.
    pub(super) fn is_distant(&self, member: MemberId) -> bool {
        self.nearer_than(member, &self.voters).len() >= 2
    }

    fn is_willing(&self, member: MemberId) -> bool {
        self.reports.get(&member).is_some_and(|report| !report.declines_leadership)
    }
}

/// Whether a commit time falls by at least a third, and by at least [`GAIN_MIN`].
fn is_clear_gain(before: Duration, after: Duration) -> bool {
    before.saturating_sub(after) >= GAIN_MIN.max(before / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the distances of voters that lie on a line, at these milliseconds.
    fn on_line(places: &[u64]) -> Distances {
        let report = |(id, place): (u64, &u64)| {
            let row = (1..).zip(places).filter(|(other, _)| *other != id).map(|(other, there)| {
                let time = Duration::from_millis(place.abs_diff(*there));
                (other, RoundTrip { shortest: time, latest: time })
            });
            (MemberId(id), DistanceReport { round_trips: row.collect(), ..<_>::default() })
        };
        let reports: BTreeMap<_, _> = (1..).zip(places).map(report).collect();
        Distances { voters: reports.keys().copied().collect(), reports }
    }

    fn nearer(distances: &Distances, member: u64) -> Vec<u64> {
        distances.nearer_than(MemberId(member), &distances.voters).iter().map(|id| id.0).collect()
    }

    #[test]
    fn only_a_large_gain_counts() {
        assert_eq!(nearer(&on_line(&[0, 1, 100]), 3), [1, 2]);
        assert_eq!(nearer(&on_line(&[0, 1, 100]), 1), [0; 0]);
        assert_eq!(nearer(&on_line(&[0, 1, 10]), 3), [0; 0], "less than 10 ms");
        assert_eq!(nearer(&on_line(&[0, 70, 170]), 3), [0; 0], "less than a third");
        assert_eq!(nearer(&on_line(&[0, 1, 100, 101, 102]), 1), [4, 3, 5]);
        assert_eq!(nearer(&on_line(&[0, 1, 100, 101]), 1), [0; 0], "each quorum spans both sites");
        assert_eq!(nearer(&on_line(&[0]), 1), [0; 0]);
    }

    #[test]
    fn a_voter_that_is_down_shortens_no_commit() {
        let up = [MemberId(2), MemberId(3)];
        assert_eq!(on_line(&[0, 1, 100]).nearer_than(MemberId(3), &up), []);
    }

    #[test]
    fn a_slow_probe_counts_against_a_candidate_and_not_against_the_leader() {
        let slowed = |places: &[u64], from: u64| {
            let mut distances = on_line(places);
            let report = distances.reports.get_mut(&MemberId(from)).unwrap();
            for link in report.round_trips.values_mut() {
                link.latest = Duration::from_millis(200);
            }
            nearer(&distances, 3)
        };
        assert_eq!(slowed(&[0, 1, 2], 3), [0; 0]);
        assert_eq!(slowed(&[0, 1, 100], 1), [0; 0]);
    }

    #[test]
    fn a_distant_voter_is_the_last_choice_before_one_that_declines() {
        let mut distances = on_line(&[0, 1, 100]);
        assert_eq!([1, 2, 3].map(|id| distances.is_distant(MemberId(id))), [false, false, true]);
        assert_eq!(distances.best_successors(MemberId(1)), [1, 2].map(MemberId));

        distances.reports.get_mut(&MemberId(2)).unwrap().declines_leadership = true;
        assert_eq!(distances.best_successors(MemberId(1)), [1, 3].map(MemberId));
        assert_eq!(nearer(&distances, 3), [1]);
    }
}
