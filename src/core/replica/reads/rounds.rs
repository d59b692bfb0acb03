//! [`ReadIndexRounds`]: linearizable reads that wait for raft's read index.
//!
//! One ReadIndex round is in flight for all reads that arrived before it, while later reads wait
//! for the next round (raft thesis §6.4). raft silently drops a request when there is no leader, or
//! the leader has not committed in its term, so a timer here repeats it.

use std::time::Duration;

use tokio::sync::oneshot;

use kat_proto::ids::LogIndex;

/// The time after which an unanswered ReadIndex request is repeated, as in etcd.
const READ_INDEX_RETRY_AFTER: Duration = Duration::from_millis(500);

/// The linearizable reads that wait in the driver for a read index.
///
/// - One ReadIndex request, a round, serves many reads. A repeated round gets a new id. A response
///   to any of its ids is valid for all its reads, because they arrived before the first request.
pub(in crate::replica) struct ReadIndexRounds {
    patience: Duration,
    last_round: u64,
    in_flight: Option<InFlightRound>,
    forming: Vec<PendingRead>,
    /// The number of ReadIndex requests that were repeated after a timeout, for the metrics.
    slow: u64,
    /// The number of reads that timed out, for the metrics.
    failed: u64,
}

struct InFlightRound {
    first: u64,
    asked: Duration,
    asks_again: bool,
    reads: Vec<PendingRead>,
}

struct PendingRead {
    answer: oneshot::Sender<LogIndex>,
    deadline: Duration,
    /// Whether the read counts in the metrics of slow and failed reads. A health probe does not.
    counts: bool,
}

impl ReadIndexRounds {
    /// Creates an empty queue, whose reads time out after `patience`.
    pub(in crate::replica) fn new(patience: Duration) -> ReadIndexRounds {
        ReadIndexRounds {
            patience,
            last_round: 0,
            in_flight: None,
            forming: Vec::new(),
            slow: 0,
            failed: 0,
        }
    }

    /// Queues a client's read for the next ReadIndex round.
    pub(in crate::replica) fn queue_read(
        &mut self,
        answer: oneshot::Sender<LogIndex>,
        now: Duration,
    ) {
        self.forming.push(PendingRead { answer, deadline: now + self.patience, counts: true });
    }

    /// Queues a health probe for the next ReadIndex round. The metrics do not count it.
    pub(in crate::replica) fn queue_health_probe(
        &mut self,
        answer: oneshot::Sender<LogIndex>,
        now: Duration,
    ) {
        self.forming.push(PendingRead { answer, deadline: now + self.patience, counts: false });
    }

    /// Starts or repeats a ReadIndex round if that is due, and returns the id to send it under.
    pub(in crate::replica) fn maybe_start_round(&mut self, now: Duration) -> Option<u64> {
        match &mut self.in_flight {
            Some(round) if now < round.asked + READ_INDEX_RETRY_AFTER && !round.asks_again => {
                return None;
            }
            Some(round) => {
                let counts = round.reads.iter().chain(&self.forming).any(|read| read.counts);
                self.slow += u64::from(counts && now >= round.asked + READ_INDEX_RETRY_AFTER);
                round.asked = now;
                round.asks_again = false;
            }
            None if self.forming.is_empty() => return None,
            None => {
                let reads = std::mem::take(&mut self.forming);
                let first = self.last_round + 1;
                self.in_flight =
                    Some(InFlightRound { first, asked: now, asks_again: false, reads });
            }
        }

        self.last_round += 1;
        Some(self.last_round)
    }

    /// Whether a ReadIndex round is in flight, so that new reads need not wake the driver.
    pub(in crate::replica) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Whether a ReadIndex round should start: reads are waiting, and no round is in flight.
    pub(in crate::replica) fn should_start_round(&self) -> bool {
        self.in_flight.is_none() && !self.forming.is_empty()
    }

    /// Marks the ReadIndex round in flight for an immediate retry, as raft may have dropped it.
    pub(in crate::replica) fn retry_round(&mut self) {
        if let Some(round) = &mut self.in_flight {
            round.asks_again = true;
        }
    }

    /// Sends the confirmed read index to all reads of the ReadIndex request with the id `round`.
    /// Ignores the response to an outdated request.
    pub(in crate::replica) fn on_read_index_confirmed(&mut self, round: u64, index: LogIndex) {
        let Some(answered) = self.in_flight.take_if(|in_flight| in_flight.first <= round) else {
            return;
        };
        for read in answered.reads {
            // The caller may have gone.
            read.answer.send(index).ok();
        }
    }

    /// Drops the reads that have timed out, or whose callers have gone.
    pub(in crate::replica) fn drop_expired_reads(&mut self, now: Duration) {
        let mut failed = 0;
        let mut waits = |read: &PendingRead| {
            let is_gone = read.answer.is_closed();
            failed += u64::from(read.counts && !is_gone && read.deadline <= now);
            read.deadline > now && !is_gone
        };

        self.forming.retain(&mut waits);
        if let Some(round) = &mut self.in_flight {
            round.reads.retain(&mut waits);
        }

        self.failed += failed;
        self.in_flight.take_if(|round| round.reads.is_empty());
    }

    /// Returns and resets the counts `(slow ReadIndex requests, timed-out reads)`.
    pub(in crate::replica) fn take_slow_and_failed_counts(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.slow), std::mem::take(&mut self.failed))
    }

    /// Drops all reads: the member stops.
    pub(in crate::replica) fn drop_all_reads(&mut self) {
        self.forming.clear();
        self.in_flight = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    fn ask(reads: &mut ReadIndexRounds, now: Duration) -> oneshot::Receiver<LogIndex> {
        let (tx, rx) = oneshot::channel();
        reads.queue_read(tx, now);
        rx
    }

    #[test]
    fn one_round_is_in_flight_and_one_is_forming() {
        let mut reads = ReadIndexRounds::new(PATIENCE);
        let mut first = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.maybe_start_round(Duration::ZERO), Some(1));
        let mut second = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.maybe_start_round(Duration::ZERO), None);
        reads.on_read_index_confirmed(1, LogIndex(7));
        assert_eq!(first.try_recv(), Ok(LogIndex(7)));
        assert!(second.try_recv().is_err(), "it came after the round had left");
        assert_eq!(reads.maybe_start_round(Duration::ZERO), Some(2));
        reads.on_read_index_confirmed(1, LogIndex(7));
        assert!(second.try_recv().is_err(), "an old answer says nothing of it");
        reads.on_read_index_confirmed(2, LogIndex(8));
        assert_eq!(second.try_recv(), Ok(LogIndex(8)));
    }

    #[test]
    fn a_round_that_raft_dropped_is_asked_for_again() {
        let mut reads = ReadIndexRounds::new(PATIENCE);
        let mut read = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.maybe_start_round(Duration::ZERO), Some(1));
        assert_eq!(
            reads.maybe_start_round(READ_INDEX_RETRY_AFTER - Duration::from_millis(1)),
            None
        );
        assert_eq!(reads.maybe_start_round(READ_INDEX_RETRY_AFTER), Some(2));
        // The response to the first request may only have been delayed.
        reads.on_read_index_confirmed(1, LogIndex(3));
        assert_eq!(read.try_recv(), Ok(LogIndex(3)));
        assert_eq!(reads.maybe_start_round(READ_INDEX_RETRY_AFTER * 3), None);
        assert_eq!(reads.take_slow_and_failed_counts(), (1, 0));
    }

    #[test]
    fn a_probe_is_neither_slow_nor_failed() {
        let mut reads = ReadIndexRounds::new(PATIENCE);
        let (answer, _index) = oneshot::channel();
        reads.queue_health_probe(answer, Duration::ZERO);
        reads.maybe_start_round(Duration::ZERO);
        assert_eq!(reads.maybe_start_round(READ_INDEX_RETRY_AFTER), Some(2));
        assert_eq!(reads.take_slow_and_failed_counts(), (0, 0));
        let _waiting = ask(&mut reads, READ_INDEX_RETRY_AFTER);
        reads.maybe_start_round(READ_INDEX_RETRY_AFTER * 2);
        reads.drop_expired_reads(PATIENCE);
        assert_eq!(
            reads.take_slow_and_failed_counts(),
            (1, 0),
            "the read of a client has waited for it"
        );
    }

    #[test]
    fn a_read_whose_time_is_up_is_dropped() {
        let mut reads = ReadIndexRounds::new(PATIENCE);
        let mut in_flight = ask(&mut reads, Duration::ZERO);
        reads.maybe_start_round(Duration::ZERO);
        let mut forming = ask(&mut reads, Duration::from_secs(1));
        reads.drop_expired_reads(PATIENCE);
        assert_eq!(in_flight.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(forming.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(reads.maybe_start_round(PATIENCE), Some(2));
        assert_eq!(reads.take_slow_and_failed_counts(), (0, 1));
    }
}
