//! [`NearerVoters`]: decides when a leader hands over to a voter that would commit sooner.

use std::collections::BTreeMap;
use std::time::Duration;

use kat_proto::ids::MemberId;

/// How long a voter must be nearer without a break. This spans three probes.
const GAIN_LASTS: Duration = Duration::from_secs(9);
/// The pause after a transfer that has failed. Each attempt holds up writes for as long as an
/// election timeout.
const RETRY_AFTER: Duration = Duration::from_mins(5);

/// The voters that would commit sooner than this leader, during one term.
#[derive(Default)]
pub(super) struct NearerVoters {
    since: BTreeMap<MemberId, Duration>,
    next_attempt: Duration,
}

impl NearerVoters {
    /// Records the voters that are `nearer` now, the best first. Returns the one to hand over to,
    /// if that is due. Only a voter that `keeps_up` with the log can take over quickly.
    pub(super) fn on_tick(
        &mut self,
        nearer: &[MemberId],
        keeps_up: impl Fn(MemberId) -> bool,
        now: Duration,
    ) -> Option<MemberId> {
        let since = |member: &MemberId| self.since.get(member).copied().unwrap_or(now);
        self.since = nearer.iter().map(|member| (*member, since(member))).collect();

        let best = nearer.iter().copied().find(|member| keeps_up(*member))?;
        if now < self.next_attempt.max(self.since[&best] + GAIN_LASTS) {
            return None;
        }
        self.next_attempt = now + RETRY_AFTER;
        Some(best)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the first 400 at which a transfer begins, with its target.
    fn transfers(nearer: impl Fn(u64) -> Vec<u64>, lagging: u64) -> Vec<(u64, u64)> {
        let mut voters = NearerVoters::default();
        let tick = |second| {
            let nearer = Vec::from_iter(nearer(second).into_iter().map(MemberId));
            let keeps_up = |member: MemberId| member.0 != lagging;
            Some((second, voters.on_tick(&nearer, keeps_up, Duration::from_secs(second))?.0))
        };
        (0..400).filter_map(tick).collect()
    }

    #[test]
    fn a_lasting_gain_causes_a_transfer_that_is_repeated_seldom() {
        assert_eq!(transfers(|_| vec![1, 2], 0), [(9, 1), (309, 1)]);
        assert_eq!(transfers(|_| vec![1, 2], 1), [(9, 2), (309, 2)]);
        assert_eq!(transfers(|_| vec![1], 1), []);
    }

    #[test]
    fn the_gains_of_different_voters_do_not_add_up() {
        assert_eq!(transfers(|second| vec![1 + second / 8 % 2], 0), []);
    }
}
