//! [`Reads`]: linearizable reads that wait for raft's read index.
//!
//! One round is in flight on behalf of all reads that had come before it, one
//! is forming (raft thesis §6.4). raft drops a round without a word when there
//! is no raft leader, or one that has not committed in its term: a timer of ours
//! asks again.

use std::time::Duration;

use tokio::sync::oneshot;

use kat_proto::ids::LogIndex;

/// A round without an answer is asked for again after this long; etcd's number.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Reads that wait, in the hands of the driver.
///
/// - A round that is asked for again gets a new number; an answer to any of its
///   numbers holds for all its reads, which came before the first.
pub(in crate::replica) struct Reads {
    patience: Duration,
    last_round: u64,
    in_flight: Option<Round>,
    forming: Vec<Read>,
    /// Rounds that were asked for again because no answer came.
    slow: u64,
    /// Reads that were dropped.
    failed: u64,
}

struct Round {
    first: u64,
    asked: Duration,
    asks_again: bool,
    reads: Vec<Read>,
}

struct Read {
    answer: oneshot::Sender<LogIndex>,
    deadline: Duration,
    /// Whether it counts as slow or failed; a probe does not.
    counts: bool,
}

impl Reads {
    /// No reads; one that waits longer than `patience` is dropped.
    pub(in crate::replica) fn new(patience: Duration) -> Reads {
        Reads { patience, last_round: 0, in_flight: None, forming: Vec::new(), slow: 0, failed: 0 }
    }

    /// A read wants an index.
    pub(in crate::replica) fn ask(&mut self, answer: oneshot::Sender<LogIndex>, now: Duration) {
        self.forming.push(Read { answer, deadline: now + self.patience, counts: true });
    }

    /// The member wants an index for a check of its own.
    pub(in crate::replica) fn probe(&mut self, answer: oneshot::Sender<LogIndex>, now: Duration) {
        self.forming.push(Read { answer, deadline: now + self.patience, counts: false });
    }

    /// The number of a round to ask raft for now, if there is one.
    pub(in crate::replica) fn next_round(&mut self, now: Duration) -> Option<u64> {
        match &mut self.in_flight {
            Some(round) if now < round.asked + RETRY_AFTER && !round.asks_again => return None,
            Some(round) => {
                let counts = round.reads.iter().chain(&self.forming).any(|read| read.counts);
                self.slow += u64::from(counts && now >= round.asked + RETRY_AFTER);
                (round.asked, round.asks_again) = (now, false);
            }
            None if self.forming.is_empty() => return None,
            None => {
                let reads = std::mem::take(&mut self.forming);
                let first = self.last_round + 1;
                self.in_flight = Some(Round { first, asked: now, asks_again: false, reads });
            }
        }
        self.last_round += 1;
        Some(self.last_round)
    }

    /// Whether reads wait for raft's answer; others can wait meanwhile.
    pub(in crate::replica) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Whether a round can begin.
    pub(in crate::replica) fn is_due(&self) -> bool {
        self.in_flight.is_none() && !self.forming.is_empty()
    }

    /// Something has changed that may have cost the round in flight.
    pub(in crate::replica) fn ask_again(&mut self) {
        if let Some(round) = &mut self.in_flight {
            round.asks_again = true;
        }
    }

    /// raft has confirmed the read index of a round.
    pub(in crate::replica) fn on_ready(&mut self, round: u64, index: LogIndex) {
        let Some(answered) = self.in_flight.take_if(|in_flight| in_flight.first <= round) else {
            return;
        };
        for read in answered.reads {
            // The caller may have gone.
            read.answer.send(index).ok();
        }
    }

    /// Drops the reads whose time is up, or whose callers have gone.
    pub(in crate::replica) fn expire(&mut self, now: Duration) {
        let mut failed = 0;
        let mut waits = |read: &Read| {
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

    /// Rounds that were slow and reads that failed since the last time.
    pub(in crate::replica) fn take_counts(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.slow), std::mem::take(&mut self.failed))
    }

    /// Drops all reads: the member stops.
    pub(in crate::replica) fn abandon(&mut self) {
        self.forming.clear();
        self.in_flight = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    fn ask(reads: &mut Reads, now: Duration) -> oneshot::Receiver<LogIndex> {
        let (tx, rx) = oneshot::channel();
        reads.ask(tx, now);
        rx
    }

    #[test]
    fn one_round_is_in_flight_and_one_is_forming() {
        let mut reads = Reads::new(PATIENCE);
        let mut first = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.next_round(Duration::ZERO), Some(1));
        let mut second = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.next_round(Duration::ZERO), None);
        reads.on_ready(1, LogIndex(7));
        assert_eq!(first.try_recv(), Ok(LogIndex(7)));
        assert!(second.try_recv().is_err(), "it came after the round had left");
        assert_eq!(reads.next_round(Duration::ZERO), Some(2));
        reads.on_ready(1, LogIndex(7));
        assert!(second.try_recv().is_err(), "an old answer says nothing of it");
        reads.on_ready(2, LogIndex(8));
        assert_eq!(second.try_recv(), Ok(LogIndex(8)));
    }

    #[test]
    fn a_round_that_raft_dropped_is_asked_for_again() {
        let mut reads = Reads::new(PATIENCE);
        let mut read = ask(&mut reads, Duration::ZERO);
        assert_eq!(reads.next_round(Duration::ZERO), Some(1));
        assert_eq!(reads.next_round(RETRY_AFTER - Duration::from_millis(1)), None);
        assert_eq!(reads.next_round(RETRY_AFTER), Some(2));
        // The first may have been on its way all the time.
        reads.on_ready(1, LogIndex(3));
        assert_eq!(read.try_recv(), Ok(LogIndex(3)));
        assert_eq!(reads.next_round(RETRY_AFTER * 3), None);
        assert_eq!(reads.take_counts(), (1, 0));
    }

    #[test]
    fn a_probe_is_neither_slow_nor_failed() {
        let (mut reads, (answer, _index)) = (Reads::new(PATIENCE), oneshot::channel());
        reads.probe(answer, Duration::ZERO);
        reads.next_round(Duration::ZERO);
        assert_eq!(reads.next_round(RETRY_AFTER), Some(2));
        assert_eq!(reads.take_counts(), (0, 0));
        let _waiting = ask(&mut reads, RETRY_AFTER);
        reads.next_round(RETRY_AFTER * 2);
        reads.expire(PATIENCE);
        assert_eq!(reads.take_counts(), (1, 0), "the read of a client has waited for it");
    }

    #[test]
    fn a_read_whose_time_is_up_is_dropped() {
        let mut reads = Reads::new(PATIENCE);
        let mut in_flight = ask(&mut reads, Duration::ZERO);
        reads.next_round(Duration::ZERO);
        let mut forming = ask(&mut reads, Duration::from_secs(1));
        reads.expire(PATIENCE);
        assert_eq!(in_flight.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(forming.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(reads.next_round(PATIENCE), Some(2));
        assert_eq!(reads.take_counts(), (0, 1));
    }
}
