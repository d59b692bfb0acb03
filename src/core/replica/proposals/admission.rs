//! [`ProposalAdmission`]: shares the log and the applier between connections.
//!
//! The order of the log is final, so a write waits for all work that was proposed before it. A
//! member therefore keeps only a small window of proposals in flight, measured in estimated cost
//! (`store/cost/`). Further proposals wait here, where connections take turns. Small and large
//! proposals have separate lanes, so small ones can overtake large ones of the same connection.
//!
//! A follower also admits the proposals that it forwards, so the leader gets one window per member.
//!
//! A window advances with the applier of the member that admits the writes. A member that applies
//! more slowly than that one can still fall behind.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::budget;
use crate::consensus::UNCOMMITTED_BYTES_MAX;
use crate::replica::clock::Clock;
use crate::replica::failure::Unavailable;
use crate::replica::fair::{Flow, Lane, Ticket};
use crate::replica::progress::ApplyProgress;
use crate::store::Request;

/// The estimated cost at and above which a proposal waits in the queue for large proposals.
const LARGE_PROPOSAL_COST_MIN: u32 = 64 << 10;
/// The limit on the total estimated cost of small proposals in flight: about 1,300 short puts, so
/// that a slow disk still gets large batches.
const SMALL_LANE_WINDOW_COST: u32 = 3 << 20;
/// The commit round-trip time, in milliseconds, for which `SMALL_LANE_WINDOW_COST` is sized. A
/// longer round trip raises that limit in proportion.
const BASE_ROUND_TRIP_MILLIS: u32 = 10;
/// The period, in milliseconds, over which throughput is measured. The limit on proposals in flight
/// is raised to at most the cost that has completed in about one period.
const THROUGHPUT_PERIOD_MILLIS: u64 = 500;
const SMALL_LANE_RESERVE_COST: u32 = 4 << 20;
/// The limit on the total estimated cost of large proposals in flight. The extra capacity
/// `LARGE_LANE_RESERVE_COST` fits the largest put that etcd allows by default.
const LARGE_LANE_WINDOW_COST: u32 = 4 << 20;
const LARGE_LANE_RESERVE_COST: u32 = 2 << 20;

/// The memory, in bytes, of an RPC that waits for admission, in addition to its request.
const CALL_OVERHEAD_BYTES: usize = 2 << 10;
/// The maximum memory, in bytes, of the RPCs in one admission queue; further ones get "too many
/// requests". Under a memory limit, the API pauses all but compressed requests long before that.
const WAITING_CALL_BYTES_MAX: usize = 512 << 20;

/// Admission control for this member's proposals: one fair queue for small and one for large ones.
pub(in crate::replica) struct ProposalAdmission {
    small: ProposalLane,
    large: ProposalLane,
    /// The target limit on the cost of small proposals in flight, from the round-trip time.
    /// `proven` is the cost that has completed recently.
    wanted: AtomicU64,
    proven: AtomicU64,
}

struct ProposalLane {
    lane: Lane,
    waiting_bytes: AtomicUsize,
}

/// A guard that counts an RPC's bytes as waiting for admission until the guard is dropped.
struct WaitingBytesGuard<'a>(&'a AtomicUsize, usize);

impl Drop for WaitingBytesGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Scales a limit on the cost in flight to the process's memory limit. A write is in memory several
/// times until it is applied.
fn scale_to_memory_limit(cost: u32) -> u32 {
    budget::scaled(4 * cost as usize).try_into().unwrap_or(cost).min(cost)
}

impl ProposalAdmission {
    /// Creates the queues for small and for large proposals, with no proposal in flight.
    pub(in crate::replica) fn new() -> ProposalAdmission {
        let part = |lane| ProposalLane { lane, waiting_bytes: AtomicUsize::new(0) };
        ProposalAdmission {
            small: part(Lane::new(
                scale_to_memory_limit(SMALL_LANE_WINDOW_COST),
                scale_to_memory_limit(SMALL_LANE_RESERVE_COST),
            )),
            large: part(Lane::new(
                scale_to_memory_limit(LARGE_LANE_WINDOW_COST),
                LARGE_LANE_RESERVE_COST,
            )),
            wanted: 0.into(),
            proven: 0.into(),
        }
    }

    /// Sets the target limit on small proposals in flight from the round-trip time of a commit. The
    /// limits of all `voters` together must fit into two thirds of raft's limit on uncommitted
    /// bytes, above which raft drops proposals, and must leave room for large proposals.
    pub(in crate::replica) fn set_commit_round_trip(&self, round_trip: Duration, voters: usize) {
        let millis = u32::try_from(round_trip.as_millis()).unwrap_or(u32::MAX);
        let wanted = (SMALL_LANE_WINDOW_COST / BASE_ROUND_TRIP_MILLIS).saturating_mul(millis);

        let per_voter = budget::scaled_queue(UNCOMMITTED_BYTES_MAX) / voters.max(3);
        let large_lane = (LARGE_LANE_WINDOW_COST + LARGE_LANE_RESERVE_COST) as usize;
        let small_lane = per_voter.saturating_sub(large_lane).min(per_voter / 3 * 2);
        let window_max =
            u32::try_from(small_lane).unwrap_or(u32::MAX).saturating_sub(SMALL_LANE_RESERVE_COST);
        self.wanted.store(wanted.min(window_max).into(), Ordering::Relaxed);
    }

    /// Moves the limit on small proposals in flight towards its target, as far as the recent
    /// throughput fills it. On a link with little bandwidth, more proposals would only time out.
    pub(in crate::replica) fn on_tick(&self, tick: Duration) {
        let kept = THROUGHPUT_PERIOD_MILLIS
            .saturating_sub(tick.as_millis().try_into().unwrap_or(u64::MAX));
        self.small.lane.resize_window(|done| {
            let proven =
                self.proven.load(Ordering::Relaxed) / THROUGHPUT_PERIOD_MILLIS * kept + done;
            self.proven.store(proven, Ordering::Relaxed);
            proven
                .min(self.wanted.load(Ordering::Relaxed))
                .max(scale_to_memory_limit(SMALL_LANE_WINDOW_COST).into())
        });
    }

    /// Waits until the current connection may propose a request of `cost`. The wait times out only
    /// if the member applies nothing for `limit`: a queue that advances is not a failure.
    pub(in crate::replica) async fn await_admission(
        &self,
        request: &Request,
        cost: u32,
        progress: &ApplyProgress,
        clock: &dyn Clock,
        limit: Duration,
    ) -> Result<Ticket, Unavailable> {
        let ProposalLane { lane, waiting_bytes } =
            if cost < LARGE_PROPOSAL_COST_MIN { &self.small } else { &self.large };
        let mut ticket = lane.request_ticket(Flow::current(), cost);
        if !ticket.is_waiting() {
            return Ok(ticket);
        }

        // A waiting call keeps its request in memory, so the queue is limited in bytes.
        let bytes = CALL_OVERHEAD_BYTES + request.encoded_len();
        let before = waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _waiting = WaitingBytesGuard(waiting_bytes, bytes);
        if before + bytes > budget::scaled(WAITING_CALL_BYTES_MAX) {
            return Err(Unavailable::Overloaded);
        }

        let mut applied = progress.applied_index();
        while clock.timeout(limit, ticket.await_admission()).await.is_none() {
            let applied_now = progress.applied_index();
            if applied_now == applied {
                return Err(Unavailable::TimedOut);
            }
            applied = applied_now;
        }
        Ok(ticket)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::replica::SystemClock;
    use crate::replica::tests::put;
    use kat_proto::ids::{LogIndex, Term};

    const MIB: u32 = 1 << 20;
    const LONG: Duration = Duration::from_secs(600);

    #[tokio::test]
    async fn small_proposals_pass_the_large_ones_of_their_own_flow() {
        let admission = ProposalAdmission::new();
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let request = put("a", 1);
        let admit = |cost| {
            admission.await_admission(&request, cost, &progress, &SystemClock, LONG).now_or_never()
        };
        let large: Vec<_> = std::iter::from_fn(|| admit(MIB)).collect();
        assert_eq!(large.len(), 5, "the window, and one in the reserve");
        let small: Vec<_> = std::iter::from_fn(|| admit(2400)).collect();
        assert!(small.len() > 1000 && small.iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn the_window_follows_the_round_trip_as_far_as_the_rate_fills_it() {
        let admission = ProposalAdmission::new();
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let request = put("a", 1);
        let fill_after = |ticks| {
            (0..ticks).for_each(|_| admission.on_tick(Duration::from_millis(100)));
            let admit =
                || admission.await_admission(&request, MIB / 32, &progress, &SystemClock, LONG);
            Vec::from_iter(std::iter::from_fn(|| admit().now_or_never())).len() / 32
        };
        admission.set_commit_round_trip(Duration::from_millis(30), 3);
        assert_eq!([1, 10, 10, 10].map(fill_after), [3; 4], "a window takes a second");
        let admitted_mib = |(millis, voters)| {
            admission.set_commit_round_trip(Duration::from_millis(millis), voters);
            [1; 5].map(fill_after)[4]
        };
        let clusters = [(0, 3), (30, 3), (u64::MAX, 3), (30, 4), (30, 5), (30, 9), (2, 3)];
        assert_eq!(clusters.map(admitted_mib), [3, 9, 10, 6, 3, 3, 3]);
    }

    #[test]
    fn the_wider_windows_of_all_voters_fit_into_the_limit_of_raft() {
        let admission = ProposalAdmission::new();
        for voters in 1..=9 {
            admission.set_commit_round_trip(Duration::MAX, voters);
            let wanted = admission.wanted.load(Ordering::Relaxed);
            let each = wanted
                + u64::from(
                    SMALL_LANE_RESERVE_COST + LARGE_LANE_WINDOW_COST + LARGE_LANE_RESERVE_COST,
                );
            let fits = each * voters as u64 <= UNCOMMITTED_BYTES_MAX as u64;
            assert!(fits || wanted <= SMALL_LANE_WINDOW_COST.into(), "{voters}");
        }
    }

    #[tokio::test]
    async fn the_waiting_proposals_are_bounded() {
        let admission = ProposalAdmission::new();
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let request = put("a", 1 << 20);
        let admit = || {
            Box::pin(admission.await_admission(&request, u32::MAX, &progress, &SystemClock, LONG))
        };
        let _all = admit().await.unwrap();
        let mut waiting = Vec::new();
        let refused = loop {
            let mut next = admit();
            match next.as_mut().now_or_never() {
                None => waiting.push(next),
                Some(refused) => break refused,
            }
        };
        assert!(matches!(refused, Err(Unavailable::Overloaded)));
        assert_eq!(waiting.len(), 510);
        waiting.clear();
        assert_eq!(admission.large.waiting_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_wait_times_out_only_when_nothing_is_applied() {
        let admission = ProposalAdmission::new();
        let progress = ApplyProgress::new(LogIndex(1), Term(1));
        let request = put("a", 1);
        let limit = Duration::from_millis(200);
        let admit = || {
            Box::pin(admission.await_admission(&request, u32::MAX, &progress, &SystemClock, limit))
        };
        let _all = admit().await.unwrap();
        let mut waiting = admit();
        assert!(futures::poll!(&mut waiting).is_pending());
        progress.on_applied(LogIndex(2), Term(1));
        // The task is woken when the limit has passed for the first time.
        futures::pending!();
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(matches!(waiting.await, Err(Unavailable::TimedOut)));
    }
}
