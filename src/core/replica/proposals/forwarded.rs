//! [`Forwarded`]: proposals that other members have passed on to a member that takes none.
//!
//! A raft leader takes no proposals while it hands over leadership, and other members pass
//! theirs on to it until they hear of its successor. raft would drop them, and their callers
//! would wait in vain. So they wait here until there is a raft leader that takes them: this
//! member again, or the successor, to which this member passes them on.

use std::collections::VecDeque;
use std::time::Duration;

use prost::Message as _;

use crate::budget;
use kat_proto::kat::peer::Message;

/// Bytes that wait; a proposal beyond is lost, and its caller times out.
const BYTES_MAX: usize = 64 << 20;

/// Proposals that wait, the oldest first.
#[derive(Default)]
pub(in crate::replica) struct Forwarded {
    waiting: VecDeque<(Duration, Message)>,
    bytes: usize,
}

impl Forwarded {
    /// Takes a proposal that has arrived now.
    pub(in crate::replica) fn push(&mut self, message: Message, now: Duration) {
        let bytes = message.encoded_len();
        if self.bytes + bytes > budget::scaled_queue(BYTES_MAX) {
            tracing::debug!(
                from = message.from,
                "dropped a proposal: too many are waiting for a leader"
            );
            return;
        }
        self.bytes += bytes;
        self.waiting.push_back((now, message));
    }

    /// Returns those that arrived at `since` or later, and drops the others: their callers have
    /// been told that they timed out.
    pub(in crate::replica) fn take(&mut self, since: Duration) -> impl Iterator<Item = Message> {
        self.bytes = 0;
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting.filter(move |(at, _)| *at >= since).map(|(_, message)| message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_proposals_are_dropped() {
        let at = Duration::from_secs;
        let mut forwarded = Forwarded::default();
        for second in 1..=3 {
            let message = Message { from: second, ..Message::default() };
            forwarded.push(message, at(second));
        }
        assert!(forwarded.take(at(2)).map(|message| message.from).eq([2, 3]));
        assert_eq!((forwarded.take(at(0)).count(), forwarded.bytes), (0, 0));
    }
}
